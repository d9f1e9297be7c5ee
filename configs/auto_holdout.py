"""Gives a run with `run.auto` held-out prompts, which it needs to watch for a collapse and to select its model."""

from __future__ import annotations

from .schema import RunConfig
from .sections import changed


def with_auto_holdout(config: RunConfig) -> RunConfig:
    """Hold out a part of each training data set, unless the user has set `evaluation.data` or chosen a `part`."""
    sources = config.data.train
    is_chosen = "data" in config.evaluation.model_fields_set or any("part" in one.model_fields_set for one in sources)
    if not config.run.auto or config.run.mode != "train" or is_chosen:
        return config
    trained = tuple(changed(source, {"part": "train"}) for source in sources)
    held_out = tuple(changed(source, {"part": "held_out", "share": None}) for source in sources)
    return changed(config, {"data.train": trained, "evaluation.data": held_out})
