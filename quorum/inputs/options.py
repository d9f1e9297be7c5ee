"""Converts the options `--model`, `--data` and `--gpus` of `train`, `submit`, `plan` and `bench run` to overrides."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Sequence
from pathlib import Path

from quorum.configs.dictionaries import as_override
from quorum.configs.load import given_value, own_source_options, own_value, source_like
from quorum.configs.schema import DataSource
from quorum.configs.sections import merged
from quorum.data.sources.columns import path_name
from quorum.data.sources.rows import check_source_exists, format_of_name

from ..utils.run_names import unique_name


def with_options(
    config: str | None,
    overrides: Sequence[str],
    *,
    model: str | None,
    data: str | Sequence[str] | None,
    gpus: int | None = None,
    is_resumed: bool = False,
    locate: Callable[[str], str] = str,
    run_name: str | None = None,
) -> list[str]:
    """Return `overrides` with the settings that the options stand for.

    A new run also gets a directory, unless the user has set one.

    Args:
        locate: Returns the name under which the run finds a path, which can differ inside a Ray job.
        run_name: The default directory under `runs/`. None makes a unique name from the data and the time.
    """
    files = [data] if isinstance(data, str) else list(data or ())
    paths = {"model.path": model} | {f"data.train.{index}.path": file for index, file in enumerate(files)}
    words = [*overrides, *(as_override((key, locate(path))) for key, path in paths.items() if path is not None)]
    if gpus is not None:
        words.append(f"cluster.num_gpus={gpus}")
    if is_resumed or (model is None and not files):
        return words
    if own_value(config, "run.dir") is None and given_value(None, overrides, "run.dir") is None:
        name = re.sub(r"[^\w-]", "", path_name(files[0] if files else config or "")) or "run"
        folder = run_name or unique_name(name)
        words.append(as_override(("run.dir", f"runs/{folder}")))
    if files:
        shared = own_source_options(config, "data.train")
        options: list[object] = [shared | json.loads(source_like(config, file)) if config else {} for file in files]
        words.insert(0, as_override(("data.train", options)))
        words = _with_held_out_options(config, words, len(files))
    return words


def check_data_files(files: Sequence[str]) -> None:
    """Raise DataError for a mistyped file name immediately, because the run's own checks first import PyTorch."""
    for file in files:
        if format_of_name(Path(file)):
            check_source_exists(DataSource(path=file))


def _with_held_out_options(config: str | None, overrides: Sequence[str], count: int) -> list[str]:
    """Complete each entry of `evaluation.data` that has no path with the held-out part of a training source.

    A built-in preset without evaluation data gets `count` such entries.
    """
    words = list(overrides)
    if given_value(config, words, "evaluation.data") is None and not _names_held_out_entry(words):
        return words
    is_open = own_value(config, "evaluation.data") is None and not given_value(config, (), "evaluation.data")
    if is_open:  # An option such as evaluation.data.1.size needs its entry.
        words.insert(0, as_override(("evaluation.data", [{}] * count)))
    options, sources = (given_value(config, words, name) for name in ("evaluation.data", "data.train"))
    # Loading the configuration reports an invalid value.
    if not (_are_sources(options) and _are_sources(sources)) or any("path" in one for one in options):
        return list(overrides)
    parts = []
    for index, source in enumerate(sources[:count]):
        parts.append(merged(source | {"part": "held_out", "share": None}, options[index] if options[index:] else {}))
        trained = source | {"part": "train", "seed": parts[-1].get("seed", 0)}  # Both parts need the same seed.
        words.append(as_override((f"data.train.{index}", trained)))
    return [*words, as_override(("evaluation.data", [*parts, *options[count:]]))]


def _names_held_out_entry(overrides: Sequence[str]) -> bool:
    return any(word.startswith("evaluation.data.") for word in overrides)


def _are_sources(value: object) -> bool:
    return isinstance(value, list) and bool(value) and all(isinstance(one, dict) for one in value)
