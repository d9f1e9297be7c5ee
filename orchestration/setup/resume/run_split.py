"""Fixes which prompts a new or resumed run holds out of its training data."""

from __future__ import annotations

from pathlib import Path

from quorum.configs.data_sections import HeldOutPrompts
from quorum.configs.schema import DataSource, RunConfig
from quorum.configs.sections import changed
from quorum.data.sources.identity import resolved, source_identities
from quorum.data.sources.rows import split_of
from quorum.types import Role, prompt_id_of

from ...records.group_table import closed_files
from ...records.split_record import held_out_parts, read_split_record, with_held_out, with_recorded_split
from ...records.stored_split import may_split_differently, with_evaluated_split
from .same_data import has_stored_hash


def with_split_ids(config: RunConfig) -> RunConfig:
    """Return a configuration whose sources carry the IDs of their held-out prompts, which the run then stores."""
    if config.run.mode == "train_only":
        return config
    train_names, evaluation_names = source_identities(config.data.train), source_identities(config.evaluation.data)
    held_out = []
    for given, train_name in zip(config.data.train, train_names, strict=True):
        prompts = given.held_out
        if given.part == "train" and not prompts.prompt_ids:
            source, parts = resolved(given), held_out_parts(config, given)
            name = evaluation_names[parts[0]] if parts else train_name
            prompt_ids = tuple(prompt_id_of(name, key) for key in split_of(source).keys)
            prompts = HeldOutPrompts(name, source.columns.id, prompt_ids, prompts.excluded_ids)
        held_out.append(prompts)
    return with_held_out(config, held_out)


def with_resumed_split(config: RunConfig, stored: RunConfig, run_path: Path) -> RunConfig:
    """Return the configuration of a resume, with its data divided as in the run. `stored` is the run's configuration.

    A run that has not stored its split keeps today's, if that gives the training prompts that it started with.
    Otherwise it holds out the prompts that it has evaluated.
    """
    if record := read_split_record(run_path):
        return with_recorded_split(config, record)
    todays = with_held_out(config, [HeldOutPrompts()] * len(config.data.train))
    if config.run.mode == "train_only" or not may_split_differently(stored, run_path):
        return todays
    if has_stored_hash(todays, stored, run_path):
        return todays
    # The resume may evaluate other data, so the stored sources say which prompts were held out.
    evaluated = with_evaluated_split(_with_paths_of(config, stored), closed_files(run_path, Role.EVAL).values())
    return with_held_out(config, [source.held_out for source in evaluated.data.train])


def _with_paths_of(config: RunConfig, stored: RunConfig) -> RunConfig:
    """Return the stored configuration with the paths at which the resume finds the training data."""
    moved = {before.path: after.path for before, after in zip(stored.data.train, config.data.train, strict=True)}

    def follow(source: DataSource) -> DataSource:
        return changed(source, {"path": moved.get(source.path, source.path)}).with_id_path(source.id_path)

    return stored.with_sources(follow)
