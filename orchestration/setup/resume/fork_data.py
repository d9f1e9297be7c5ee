"""Gives a fork other training prompts than its parent's, and keeps the parent's held-out questions out of them."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from quorum.configs.data_sections import HeldOutPrompts
from quorum.configs.identity import identity_differences, is_changeable, is_under
from quorum.configs.schema import DataSource, RunConfig
from quorum.configs.sections import changed, without_settings
from quorum.configs.setting_names import names_in
from quorum.data.sources.stored_questions import question_hashes
from quorum.errors import ConfigError, DataError
from quorum.types import Role

from ...records.export_evidence import is_trained_on
from ...records.fork_record import read_fork
from ...records.run_dir import read_info
from ...records.run_reader import RunReader
from ..evaluation_data import prompt_suffixes, without_evaluated_questions

DATA_SETTINGS = ("data.train", "data.max_prompt_tokens")
"""The settings that a fork with other prompts may change, although a resume may not."""
_OF_ONE_FILE = ("part", "split", "references", "format", "size")


def may_take_other_data(path: Path, config: RunConfig) -> bool:
    """Return whether the run in `path` is a fork that has not started, and reads its prompts from `data.train`."""
    fork = read_fork(path)
    return fork is not None and fork.incarnation == read_info(path).incarnation and config.run.mode != "train_only"


def names_other_data(old: RunConfig, new: RunConfig) -> bool:
    """Return whether `data.train` has changed. A file of the same name has only moved if the old one is gone."""
    if any(is_under(name, ("data.train",)) and not is_changeable(name) for name in identity_differences(old, new)):
        return True
    pairs = zip(old.data.train, new.data.train, strict=True)
    return any(os.path.exists(one.path) and not _is_same_data(one, other) for one, other in pairs)


def _is_same_data(one: DataSource, other: DataSource) -> bool:
    return Path(one.path).resolve() == Path(other.path).resolve()


def with_other_data(new: RunConfig, old: RunConfig, path: Path, words: Sequence[str]) -> RunConfig:
    """Divide the data of a fork whose prompts differ from those in `old`. `words` holds the user's changes.

    Raises:
        ConfigError: The fork would take its parent's training prompts for held-out ones.
    """
    typed = names_in(words)
    for index, source in enumerate(new.data.train):
        place = f"data.train.{index}"
        is_replaced = not typed.isdisjoint({"data.train", place})
        own = {name for name in _OF_ONE_FILE if f"{place}.{name}" in typed}
        inherited = old.data.train[index] if index < len(old.data.train) else None
        if is_replaced:  # Only the `part` of a new entry may have been filled in from the run.
            own |= {name for name in _OF_ONE_FILE if name != "part" or not inherited or source.part != inherited.part}
        new = changed(new, {place: _divided_source(source, old, own)})
    for index, source in enumerate(new.evaluation.data):
        earlier = next(
            (one for one in old.evaluation.data if one.path == source.path and one.part == source.part), None
        )
        if earlier is not None:
            new = changed(new, {f"evaluation.data.{index}": source.with_held_out(earlier.held_out)})
        if is_trained_on(source, old) and not is_trained_on(source, new):
            raise ConfigError(
                f"The parent has trained on {source.path}, so a fork with other prompts cannot hold it out. Set "
                "evaluation.data=[{path: FILE}] to evaluate another file, or evaluation.data=[]."
            )
    new = without_evaluated_questions(new)
    questions = held_out_questions(old, path)
    for index, own_questions in enumerate(question_hashes(new.data.train, prompt_suffixes(new))):
        source = new.data.train[index]
        shared = (prompt_id for prompt_id, question in own_questions.items() if question in questions)
        prompts = replace(source.held_out, excluded_ids=tuple(sorted({*source.held_out.excluded_ids, *shared})))
        new = changed(new, {f"data.train.{index}": source.with_held_out(prompts)})
    return new


def _divided_source(source: DataSource, old: RunConfig, own: set[str]) -> DataSource:
    """Keep the split of a file that the parent trained on. Another file keeps only its `own` settings for rows."""
    earlier = next((one for one in old.data.train if _is_same_data(one, source)), None)
    if earlier is None:
        return without_settings(source, set(_OF_ONE_FILE) - own).with_held_out(HeldOutPrompts())
    return changed(source, {"part": earlier.part}).with_held_out(replace(earlier.held_out, excluded_ids=()))


def held_out_questions(config: RunConfig, path: Path) -> set[str]:
    """Return the hashes of the questions that the run in `path`, or an ancestor of it, has held out."""
    fork = read_fork(path)
    questions = set(fork.held_out_questions if fork else ())
    sources = [source for source in config.evaluation.data if not is_trained_on(source, config)]
    with suppress(DataError):  # The stored evaluations still name the questions that were scored.
        questions.update(*(own.values() for own in question_hashes(sources, prompt_suffixes(config))))
    if len(sources) == len(config.evaluation.data):
        for part in RunReader(path).groups(["question_hash"], Role.EVAL):
            questions.update(filter(None, part["question_hash"].to_pylist()))
    return questions
