"""Converts the options `--model` and `--data` of `quorum train` to overrides."""

from __future__ import annotations

import json
import re
import time
from collections.abc import Sequence

from quorum.configs.dictionaries import as_override
from quorum.configs.load import given_value, own_source_options, own_value, source_like
from quorum.configs.sections import merged
from quorum.data.sources.columns import path_name


def with_options(
    config: str | None, overrides: Sequence[str], *, model: str | None, data: str | None, is_resumed: bool
) -> list[str]:
    """Return `overrides` with the settings that the options stand for.

    A new run also gets a directory and held-out prompts, unless the user has set them.
    """
    paths = {"model.path": model, "data.train.0.path": data}
    words = [*overrides, *(as_override(one) for one in paths.items() if one[1] is not None)]
    if is_resumed or (model is None and data is None):
        return words
    if own_value(config, "run.dir") is None and given_value(None, overrides, "run.dir") is None:
        name = re.sub(r"[^\w-]", "", path_name(data or config or "")) or "run"
        words.append(as_override(("run.dir", f"runs/{name}-{time.strftime('%Y%m%d-%H%M%S')}")))
    if data is not None:
        options = own_source_options(config, "data.train") | json.loads(source_like(config, data)) if config else {}
        words.insert(0, as_override(("data.train", [options])))
        words += _holdout(config, words)
    return words


def _holdout(config: str | None, overrides: Sequence[str]) -> list[str]:
    """Return the overrides that hold out a part of the first training source, if there is no other evaluation data."""
    match given_value(config, overrides, "evaluation.data"):
        case None:
            own = dict[str, object]()
        case [dict() as own] if "path" not in own:  # The user set only an option, such as evaluation.data.0.size.
            pass
        case _:
            return []
    match given_value(config, overrides, "data.train"):
        case [dict() as source, *_]:
            held_out = merged(source | {"part": "held_out", "share": None}, own)
            trained = source | {"part": "train", "seed": held_out.get("seed", 0)}  # Both parts need the same seed.
            return [as_override(("data.train.0", trained)), as_override(("evaluation.data", [held_out]))]
    return []  # Loading the configuration reports the invalid data.train.
