"""Decides which rows of its evaluation data a run reads, and keeps their questions out of its training data."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import chain
from pathlib import Path

from quorum.configs.schema import DataSource, RunConfig
from quorum.configs.sections import changed, without_settings
from quorum.data.sources.splits import FOR_SELECTION, refuse_mixed_splits, with_evaluated_split
from quorum.data.sources.stored_questions import question_hashes
from quorum.errors import DataError

from ..records.split_record import held_out_parts


def with_evaluated_splits(config: RunConfig, kinds: Sequence[str] = FOR_SELECTION) -> RunConfig:
    """Choose the split of each evaluation source that names none. `check_splits` reports data that has no choice."""
    for index, source in enumerate(config.evaluation.data):
        if source.part == "all":  # A part divides the split that the run trains on.
            with suppress(DataError):
                config = changed(config, {f"evaluation.data.{index}": with_evaluated_split(source, kinds)})
    return config


def check_splits(config: RunConfig, *, with_training: bool) -> None:
    """Raise DataError if it is unclear which split a source means."""
    for source in config.data.train if with_training else ():
        refuse_mixed_splits(source, is_trained=True)
    for source in config.evaluation.data:
        if source.part == "all":
            refuse_mixed_splits(with_evaluated_split(source, FOR_SELECTION), is_trained=False)


def with_splits_of_run(config: RunConfig, run: RunConfig) -> RunConfig:
    """Give each evaluation source without a `split` the one that the existing run `run` reads from the same data."""
    for index, (source, stored) in enumerate(zip(config.evaluation.data, run.evaluation.data, strict=False)):
        if "split" not in source.model_fields_set and Path(source.path).name == Path(stored.path).name:
            config = changed(config, {f"evaluation.data.{index}.split": stored.split})
    return with_evaluated_splits(config)


def with_replaced_files(config: RunConfig, stored: RunConfig, overrides: Sequence[str]) -> RunConfig:
    """Unset the `part` and `split` that an evaluation source has inherited from the stored run's other data set."""
    typed = {word.partition("=")[0].strip() for word in overrides}
    trained = {Path(source.path).resolve() for source in config.data.train}
    for index, (source, before) in enumerate(zip(config.evaluation.data, stored.evaluation.data, strict=False)):
        place, path = f"evaluation.data.{index}", Path(source.path)
        has_moved = path.name == Path(before.path).name
        if f"{place}.path" not in typed or path.resolve() in trained or (has_moved and before.part == "all"):
            continue
        if has_moved and any(path.name == one.name and not Path(before.path).exists() for one in trained):
            continue
        inherited = [name for name in ("part", "split") if f"{place}.{name}" not in typed]
        config = changed(config, {place: without_settings(source, inherited)})
    return config


def with_moved_evaluation_data(new: RunConfig, old: RunConfig, overrides: Sequence[str]) -> RunConfig:
    """Return a resume's configuration, in which an evaluation set that shares a training file follows that file.

    `old` is the run's saved configuration. A path that `overrides` sets is kept.
    """
    moved = {before.path: after.path for before, after in zip(old.data.train, new.data.train, strict=False)}
    named = tuple(word.partition("=")[0].strip() + "." for word in overrides)
    sources = list(new.evaluation.data)
    for index, (before, after) in enumerate(zip(old.evaluation.data, new.evaluation.data, strict=False)):
        # A resume that names a preset starts again from the path that the run had before its first move.
        is_same = after.path == before.path or (after.part, Path(after.path).name) == (
            "held_out",
            Path(before.path).name,
        )
        if is_same and before.path in moved and not f"evaluation.data.{index}.path.".startswith(named):
            sources[index] = changed(after, {"path": moved[before.path]})
    return new if tuple(sources) == new.evaluation.data else changed(new, {"evaluation.data": tuple(sources)})


def without_evaluated_questions(config: RunConfig) -> RunConfig:
    """Keep the questions that a new run evaluates out of all its training sources.

    If most training questions are evaluated, the user means test-time training, and the sets that mostly consist of
    them are exempt. A run that only generates is included, because others train on its groups.
    """
    train, evaluated = config.data.train, config.evaluation.data
    is_one_divided_set = len(train) == len(evaluated) == len(held_out_parts(config, train[0])) == 1
    if config.run.mode == "train_only" or not evaluated or is_one_divided_set:
        return config
    suffixes = prompt_suffixes(config)
    try:
        asked = [set(own.values()) for own in question_hashes(evaluated, suffixes)]
        questions = question_hashes(train, suffixes)
    except DataError:  # The checks report unreadable data.
        return config
    trained = {question for own in questions for question in own.values()}
    whole = [own for source, own in zip(evaluated, asked, strict=True) if source.part != "held_out"]
    is_test_time = 2 * len(trained.intersection(chain.from_iterable(whole))) > len(trained)
    held_out: set[str] = set()
    for source, own_questions in zip(evaluated, asked, strict=True):
        if not (is_test_time and _is_test_time_set(source, own_questions, trained)):
            held_out |= own_questions
    for index, (source, own) in enumerate(zip(train, questions, strict=True)):
        excluded = tuple(prompt_id for prompt_id, question in own.items() if question in held_out)
        prompts = replace(source.held_out, excluded_ids=excluded)
        config = changed(config, {f"data.train.{index}": source.with_held_out(prompts)})
    return config


def prompt_suffixes(config: RunConfig) -> list[str]:
    """Return every suffix that the run appends to a question."""
    sources = (*config.data.train, *config.evaluation.data)
    return [config.data.prompt_suffix, *(source.prompt_suffix or "" for source in sources)]


def _is_test_time_set(source: DataSource, questions: set[str], trained: set[str]) -> bool:
    is_mostly_shared = 2 * len(questions & trained) > min(len(questions), len(trained))
    return is_mostly_shared and source.part != "held_out"
