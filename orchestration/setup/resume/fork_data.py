"""Gives a fork other training prompts than its parent's, and divides them as in a new run.

No question that an ancestor has held out is trained on, and none that an ancestor has trained on is held out.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from operator import attrgetter
from pathlib import Path

from quorum.configs.data_sections import HeldOutPrompts
from quorum.configs.identity import identity_differences, is_changeable, is_under
from quorum.configs.schema import DataSource, RunConfig
from quorum.configs.sections import changed, without_settings
from quorum.configs.setting_names import as_unset, names_in
from quorum.data.sources.identity import resolved, source_identities
from quorum.data.sources.reasoning_gym_source import PREFIX
from quorum.data.sources.rows import content_fingerprint
from quorum.data.sources.stored_questions import question_hashes
from quorum.errors import DataError
from quorum.migration import lists_question
from quorum.types import Role, prompt_id_of

from ...records.export_evidence import MIN_HELD_OUT
from ...records.fork_record import is_unstarted_fork, read_fork
from ...records.run_reader import RunReader
from ...records.trained_questions import inherited_questions
from ..choosers.holdout import held_out_keys, needs_evaluation_data, watching_training_prompts, with_held_out_parts
from ..choosers.selection import EXPORT
from ..evaluation_data import prompt_suffixes, without_evaluated_questions
from .user_changes import EVALUATION_DATA, UserChanges

DATA_SETTINGS = ("data.train", "data.max_prompt_tokens")
"""The settings that a fork with other prompts may change, although a resume may not."""
_OF_ONE_FILE = ("part", "split", "references", "format", "size")


def may_take_other_data(path: Path, config: RunConfig) -> bool:
    """Return whether the run in `path` is a fork that has not started, and reads its prompts from `data.train`."""
    return is_unstarted_fork(path) and config.run.mode != "train_only"


def names_other_data(old: RunConfig, new: RunConfig) -> bool:
    """Return whether `data.train` has changed.

    A file of the same name has only moved if the old one is gone, or has the same content.
    """
    if any(is_under(name, ("data.train",)) and not is_changeable(name) for name in identity_differences(old, new)):
        return True
    pairs = zip(old.data.train, new.data.train, strict=True)
    moved = [(one, other) for one, other in pairs if os.path.exists(one.path) and not _is_same_data(one, other)]
    return any(content_fingerprint(one) != content_fingerprint(other) for one, other in moved)


def _is_same_data(one: DataSource, other: DataSource) -> bool:
    return Path(one.path).resolve() == Path(other.path).resolve()


def with_other_data(changes: UserChanges) -> RunConfig:
    """Divide the data of a fork whose prompts differ from its parent's."""
    old, new = changes.last, changes.config
    typed = names_in(changes.words)
    has_own_part = False
    for index, source in enumerate(new.data.train):
        place = f"data.train.{index}"
        is_replaced = not typed.isdisjoint({"data.train", place})
        own = {name for name in _OF_ONE_FILE if f"{place}.{name}" in typed}
        inherited = old.data.train[index] if index < len(old.data.train) else None
        if is_replaced:  # Only the `part` of a new entry may have been filled in from the run.
            own |= {name for name in _OF_ONE_FILE if name != "part" or not inherited or source.part != inherited.part}
        has_own_part |= "part" in own and source.part != "all"
        new = changed(new, {place: _divided_source(source, old, own)})
    for index, source in enumerate(new.evaluation.data):
        earlier = next(
            (one for one in old.evaluation.data if one.path == source.path and one.part == source.part), None
        )
        if earlier is not None:
            new = changed(new, {f"evaluation.data.{index}": source.with_held_out(earlier.held_out)})
    held_out = held_out_questions(old, changes.path)
    undivided = _as_in_new_run(replace(changes, config=new))
    if not has_own_part and new.run.mode == "train" and needs_evaluation_data(undivided):
        new = _with_own_holdout(undivided, held_out, inherited_questions(changes.path))
    new = without_evaluated_questions(new)
    for index, source in enumerate(new.data.train):
        shared = _ids_of_questions(new, new.data.train, index, held_out)
        prompts = replace(source.held_out, excluded_ids=tuple(sorted({*source.held_out.excluded_ids, *shared})))
        new = changed(new, {f"data.train.{index}": source.with_held_out(prompts)})
    return new


def _as_in_new_run(changes: UserChanges) -> RunConfig:
    """Return the fork's configuration without the evaluation sources and the division that Quorum has added."""
    config = changes.config
    given = tuple(source for source in config.evaluation.data if not _is_added(source, changes))
    if EXPORT not in changes.own:
        config = as_unset(config, EXPORT)
    if EVALUATION_DATA not in changes.own:
        config = without_settings(config, [EVALUATION_DATA])
    else:
        config = changed(config, {EVALUATION_DATA: given})
    whole = (changed(source, {"part": "all"}).with_held_out(HeldOutPrompts()) for source in config.data.train)
    return changed(config, {"data.train": tuple(whole)})


def _is_added(source: DataSource, changes: UserChanges) -> bool:
    """Return whether an evaluation source is a held-out part of the training data, or the parent's training rows."""
    trained = changes.last.data.train
    if source.part == "held_out":
        return any(source.path == one.path for one in (*trained, *changes.config.data.train))
    rows = attrgetter("path", "split", "seed", "task_options", "size")
    return any(rows(source) == rows(one) for one in trained)


def _with_own_holdout(config: RunConfig, held_out: set[str], trained: set[str]) -> RunConfig:
    """Hold out the usual part of each source, and the ancestors' `held_out` questions, except for `trained` ones."""
    sources = []
    for source in config.data.train:
        every_row = source if source.path.startswith(PREFIX) else changed(source, {"size": None})
        [name] = source_identities([source])
        usual = {prompt_id_of(name, key) for key in held_out_keys(source)}
        prompt_ids = usual | _ids_of_questions(config, [every_row], 0, held_out)
        prompt_ids -= _ids_of_questions(config, [every_row], 0, trained)
        prompts = HeldOutPrompts(name, resolved(source).columns.id, tuple(sorted(prompt_ids)))
        sources.append(changed(source, {"part": "train"}).with_held_out(prompts) if prompt_ids else source)
    if sum(len(source.held_out.prompt_ids) for source in sources) < MIN_HELD_OUT:
        return watching_training_prompts(config)
    return with_held_out_parts(changed(config, {"data.train": tuple(sources)}))


def _ids_of_questions(config: RunConfig, sources: Sequence[DataSource], index: int, listed: set[str]) -> set[str]:
    """Return the IDs of the prompts in `sources[index]` whose questions are `listed`, with or without a suffix."""
    if not listed:
        return set()
    suffixes = [suffix for suffix in prompt_suffixes(config) if suffix]
    forms = [question_hashes(sources, own)[index] for own in ([[], suffixes] if suffixes else [[]])]
    return {prompt_id for form in forms for prompt_id, question in form.items() if lists_question(listed, question)}


def _divided_source(source: DataSource, old: RunConfig, own: set[str]) -> DataSource:
    """Keep the split of a file that the parent trained on. Another file keeps only its `own` settings for rows."""
    earlier = next((one for one in old.data.train if _is_same_data(one, source)), None)
    if earlier is None:
        return without_settings(source, set(_OF_ONE_FILE) - own).with_held_out(HeldOutPrompts())
    return changed(source, {"part": earlier.part}).with_held_out(replace(earlier.held_out, excluded_ids=()))


def held_out_questions(config: RunConfig, path: Path) -> set[str]:
    """Return the hashes of the questions that the run in `path`, or an ancestor of it, has held out."""
    fork, run = read_fork(path), RunReader(path)
    questions = set(fork.held_out_questions if fork else ())
    suffixes = prompt_suffixes(config)
    with suppress(DataError):  # The stored evaluations still name the questions that were scored.
        asked = [set(own.values()) for own in question_hashes(config.evaluation.data, suffixes)]
        if not run.holds_out_prompts:
            trained = {question for own in question_hashes(config.data.train, suffixes) for question in own.values()}
            asked = [own for own in asked if own.isdisjoint(trained)]
        questions.update(*asked)
    if run.holds_out_prompts:
        for part in run.groups(["question_hash"], Role.EVAL):
            questions.update(filter(None, part["question_hash"].to_pylist()))
    return questions
