"""Holds out prompts, which a run needs to watch for a collapse and to select its model."""

from __future__ import annotations

from collections.abc import Sequence

from quorum.configs.schema import DataSource, RunConfig
from quorum.configs.sections import changed
from quorum.data.sources.identity import resolved
from quorum.data.sources.rows import split_of
from quorum.data.sources.stored_questions import question_hashes
from quorum.errors import QuorumError

from ...records.export_evidence import MIN_HELD_OUT
from ...records.split_record import held_out_parts
from ..self_reward import is_self_rewarded
from .selection import is_control


def with_holdout(config: RunConfig, *, assumes_data: bool = False) -> RunConfig:
    """Hold out a part of each training data set, unless the user has given enough evaluation data or chosen a `part`.

    If that would give fewer than `MIN_HELD_OUT` prompts, the run watches its training prompts instead. With
    `assumes_data`, a data set that cannot be read here counts as large enough.
    """
    sources = config.data.train
    has_part = any("part" in source.model_fields_set for source in sources)
    if config.run.mode != "train" or has_part or not needs_evaluation_data(config):
        return config
    counts = [len(held_out_keys(source)) or (MIN_HELD_OUT if assumes_data else 0) for source in sources]
    if sum(counts) < MIN_HELD_OUT:
        return watching_training_prompts(config, may_load_functions=not assumes_data)
    pairs = zip(sources, counts, strict=True)
    trained = tuple(changed(source, {"part": "train"}) if count else source for source, count in pairs)
    return with_held_out_parts(changed(config, {"data.train": trained}))


def needs_evaluation_data(config: RunConfig) -> bool:
    """Return whether `evaluation.data` is unset, or is too small for a guard and a selection that Quorum chooses."""
    if "data" not in config.evaluation.model_fields_set:
        return True
    if not config.evaluation.data or "export" in config.checkpoint.model_fields_set or is_control(config):
        return False
    return _count_questions(config.evaluation.data) < MIN_HELD_OUT


def with_held_out_parts(config: RunConfig) -> RunConfig:
    """Add the rows that each training source leaves out to the evaluation data."""
    divided = [one for one in config.data.train if one.part == "train" and not held_out_parts(config, one)]
    held_out = [changed(source, {"part": "held_out", "share": None}) for source in divided]
    return changed(config, {"evaluation.data": (*config.evaluation.data, *held_out)})


def _count_questions(sources: Sequence[DataSource]) -> int:
    """Count the distinct questions of evaluation sources. Unreadable data counts as enough. The checks report it."""
    try:
        return len({question for own in question_hashes(sources) for question in own.values()})
    except QuorumError:
        return MIN_HELD_OUT


def watching_training_prompts(config: RunConfig, *, may_load_functions: bool = True) -> RunConfig:
    """Evaluate the training prompts, if the label-free signs on them can stop the run and select its model."""
    exports_last = "export" in config.checkpoint.model_fields_set and not config.selects_model
    if exports_last or is_control(config):
        return config
    try:
        questions = {question for own in question_hashes(config.data.train) for question in own.values()}
        has_signs = is_self_rewarded(config, may_load_functions=may_load_functions)
    except QuorumError:  # The checks report it.
        return config
    if len(questions) < MIN_HELD_OUT or not has_signs:
        return config
    watched = tuple(changed(source, {"share": None, "split": source.split}) for source in config.data.train)
    return changed(config, {"evaluation.data": (*config.evaluation.data, *watched)})


def held_out_keys(source: DataSource) -> tuple[str, ...]:
    """Return the keys of the rows that a source holds out. There are none if the data cannot be divided."""
    try:
        return split_of(resolved(changed(source, {"part": "held_out"}))).keys
    except QuorumError:  # The data has a single prompt, or a fault that the checks report.
        return ()
