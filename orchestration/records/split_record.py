"""Stores which prompts a run holds out of its training data, so that no later rule can move them into training."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from quorum.configs.data_sections import HeldOutPrompts
from quorum.configs.schema import DataSource, RunConfig
from quorum.configs.sections import changed
from quorum.data.sources.reasoning_gym_source import PREFIX
from quorum.migration import migrated_split

from .record_file import read_record, write_record

FILE_NAME = "split.json"


@dataclass(frozen=True, slots=True)
class SplitRecord:
    """The contents of `split.json`."""

    held_out: tuple[HeldOutPrompts, ...]
    """One entry for each source of `data.train`."""
    only_evaluated: dict[str, HeldOutPrompts] = field(default_factory=dict)
    """The held-out prompts of each file that a fork no longer trains on, by file name."""


def write_split_record(run_path: Path, config: RunConfig) -> None:
    """Store the held-out prompts that the training sources carry, if they have any."""
    held_out = tuple(source.held_out for source in config.data.train)
    paired = {index for source in config.data.train for index in held_out_parts(config, source)}
    others = [source for index, source in enumerate(config.evaluation.data) if index not in paired]
    only_evaluated = {Path(source.path).name: source.held_out for source in others if source.held_out.prompt_ids}
    has_prompts = only_evaluated or any(one.prompt_ids or one.excluded_ids for one in held_out)
    if has_prompts or (run_path / FILE_NAME).exists():
        write_record(run_path / FILE_NAME, SplitRecord(held_out, only_evaluated))


def read_split_record(run_path: Path) -> SplitRecord | None:
    """Return the run's record, or None if it has none. Raise DataError for a damaged file."""
    return read_record(run_path / FILE_NAME, SplitRecord, migrated_split)


def with_recorded_split(config: RunConfig, record: SplitRecord) -> RunConfig:
    """Return a configuration whose sources are divided as `record` says."""
    for index, source in enumerate(config.evaluation.data):
        if source.part == "held_out" and (prompts := record.only_evaluated.get(Path(source.path).name)):
            config = changed(config, {f"evaluation.data.{index}": source.with_held_out(prompts)})
    return with_held_out(config, record.held_out)


def with_held_out(config: RunConfig, held_out: Sequence[HeldOutPrompts]) -> RunConfig:
    """Return a configuration in which both parts of each training source are divided by its entry in `held_out`."""
    train, evaluation = list(config.data.train), list(config.evaluation.data)
    for index, (source, prompts) in enumerate(zip(config.data.train, held_out, strict=False)):
        train[index] = source.with_held_out(prompts)
        for other in held_out_parts(config, source):
            evaluation[other] = evaluation[other].with_held_out(replace(prompts, excluded_ids=()))
    config = changed(config, {"data.train": tuple(train)})
    return changed(config, {"evaluation.data": tuple(evaluation)}) if evaluation else config


def held_out_parts(config: RunConfig, trained: DataSource) -> list[int]:
    """Return the indices of the evaluation sources that consist of the rows that a training source leaves out."""
    if trained.part != "train":
        return []
    return [
        index
        for index, source in enumerate(config.evaluation.data)
        if source.part == "held_out" and _split_settings(source) == _split_settings(trained)
    ]


def _split_settings(source: DataSource) -> tuple[object, ...]:
    """Return the settings in which two sources must agree to be divided in the same way."""
    rows = (Path(source.path), source.split, source.task_options)
    num_generated = source.size if source.path.startswith(PREFIX) else None
    return rows, num_generated, source.seed, source.columns.prompt, source.prompt_template
