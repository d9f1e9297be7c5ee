"""Holds out prompts, which a run needs to watch for a collapse and to select its model."""

from __future__ import annotations

from quorum.configs.schema import DataSource, RunConfig
from quorum.configs.sections import changed
from quorum.data.sources.identity import resolved
from quorum.data.sources.rows import split_of
from quorum.data.sources.stored_questions import question_hashes
from quorum.errors import QuorumError

from ...records.export_evidence import MIN_HELD_OUT
from ..self_reward import is_self_rewarded
from .selection import is_control


def with_holdout(config: RunConfig, *, assumes_data: bool = False) -> RunConfig:
    """Hold out a part of each training data set, unless the user has set `evaluation.data` or chosen a `part`.

    If that would give fewer than `MIN_HELD_OUT` prompts, the run watches its training prompts instead. With
    `assumes_data`, a data set that cannot be read here counts as large enough.
    """
    sources = config.data.train
    has_part = any("part" in source.model_fields_set for source in sources)
    if config.run.mode != "train" or has_part or "data" in config.evaluation.model_fields_set:
        return config
    counts = [_num_held_out(source, assumes_data=assumes_data) for source in sources]
    if sum(counts) < MIN_HELD_OUT:
        return _watching_training_prompts(config, may_load_functions=not assumes_data)
    trained = []
    held_out = []
    for source, count in zip(sources, counts, strict=True):
        trained.append(changed(source, {"part": "train"}) if count else source)
        if count:
            held_out.append(changed(source, {"part": "held_out", "share": None}))
    return changed(config, {"data.train": tuple(trained), "evaluation.data": tuple(held_out)})


def _watching_training_prompts(config: RunConfig, *, may_load_functions: bool) -> RunConfig:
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
    return changed(config, {"evaluation.data": watched})


def _num_held_out(source: DataSource, *, assumes_data: bool) -> int:
    try:
        return len(split_of(resolved(changed(source, {"part": "held_out"}))).keys)
    except QuorumError:  # The data has a single prompt, or a fault that the checks report.
        return MIN_HELD_OUT if assumes_data else 0
