"""Converts the options `--model` and `--data` of `quorum train` to overrides."""

from __future__ import annotations

import re
import time
from collections.abc import Sequence

from quorum.configs.dictionaries import as_override
from quorum.configs.load import find_file, given_value, preset_names, read_tree, source_like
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
    if not _names_run_dir(config, overrides):
        name = re.sub(r"[^\w-]", "", path_name(data or config or "")) or "run"
        words.append(as_override(("run.dir", f"runs/{name}-{time.strftime('%Y%m%d-%H%M%S')}")))
    if data is not None:
        words.insert(0, f"data.train=[{source_like(config, data) if config else {}}]")
        words += _holdout(config, words)
    return words


def _names_run_dir(config: str | None, overrides: Sequence[str]) -> bool:
    """Return whether the user's own file or overrides set run.dir. A preset's directory does not count."""
    section = read_tree(find_file(config))[0].get("run") if config and config not in preset_names() else None
    return (isinstance(section, dict) and "dir" in section) or given_value(None, overrides, "run.dir") is not None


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
            return ["data.train.0.part=train", as_override(("evaluation.data", [held_out]))]
    return []  # Loading the configuration reports the invalid data.train.
