"""Holds out prompts, which a run needs to watch for a collapse and to select its model."""

from __future__ import annotations

from quorum.configs.schema import DataSource, RunConfig
from quorum.configs.sections import changed
from quorum.data.sources.identity import resolved
from quorum.data.sources.rows import split_of
from quorum.errors import QuorumError

MIN_HELD_OUT = 10
"""The fewest prompts on which a run selects its model. They show a collapse, although not a small loss."""


def with_holdout(config: RunConfig, *, assumes_data: bool = False) -> RunConfig:
    """Hold out a part of each training data set, unless the user has set `evaluation.data` or chosen a `part`.

    Nothing is held out if that would give fewer than `MIN_HELD_OUT` prompts. With `assumes_data`, a data set that
    cannot be read here counts as large enough.
    """
    sources = config.data.train
    has_part = any("part" in source.model_fields_set for source in sources)
    if config.run.mode != "train" or has_part or "data" in config.evaluation.model_fields_set:
        return config
    counts = [_num_held_out(source, assumes_data=assumes_data) for source in sources]
    if sum(counts) < MIN_HELD_OUT:
        return config
    trained = []
    held_out = []
    for source, count in zip(sources, counts, strict=True):
        trained.append(changed(source, {"part": "train"}) if count else source)
        if count:
            held_out.append(changed(source, {"part": "held_out", "share": None}))
    return changed(config, {"data.train": tuple(trained), "evaluation.data": tuple(held_out)})


def _num_held_out(source: DataSource, *, assumes_data: bool) -> int:
    try:
        return len(split_of(resolved(changed(source, {"part": "held_out"}))).keys)
    except QuorumError:  # The data has a single prompt, or a fault that the checks report.
        return MIN_HELD_OUT if assumes_data else 0
