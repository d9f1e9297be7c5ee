"""Compares a resumed run with the preset that its command names."""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path, PurePosixPath
from typing import Any

from quorum.configs.identity import is_path_setting, is_under
from quorum.configs.load import preset_values
from quorum.configs.schema import RunConfig
from quorum.errors import ConfigError, join_names
from quorum.utils.trees import flattened

_LOG = logging.getLogger(__name__)


def check_preset(
    config: RunConfig, source: str | Path | RunConfig, overrides: Sequence[str], replaced: Collection[str]
) -> None:
    """Refuse a resume whose preset names another model or other training data. Warn about its other differences.

    A run does not record its preset, so another preset looks the same as one that a release has changed.
    `replaced` are the settings that the user or a fallback has changed before.
    """
    kept = dict(flattened(config.model_dump(mode="json")))
    preset = preset_values(source, overrides)
    exempt = ("run.dir", *replaced)
    different = [name for name in preset if not is_under(name, exempt) and not _is_same(name, preset[name], kept)]
    if inputs := [name for name in different if is_path_setting(name) and name.startswith(("model.", "data."))]:
        raise ConfigError(
            f"Cannot resume with different values for {', '.join(inputs)}, because they affect what the run learns. "
            f"Start a new run, or omit {source} to use the run's saved settings."
        )
    if different:
        _LOG.warning(
            f"The run keeps its saved values for {join_names(different)}, although the preset has other values. To "
            "change a setting, give it as an override or in your own file."
        )


def _is_same(name: str, value: Any, kept: Mapping[str, Any]) -> bool:
    """Return whether the setting `name` has this value in `kept`. Paths are compared by their last two parts."""
    if name not in kept:
        return not value and any(other.startswith(f"{name}.") for other in kept)  # The run added to an empty mapping.
    if not is_path_setting(name):
        return bool(value == kept[name])
    ends = [reversed(PurePosixPath(str(path)).parts[-2:]) for path in (value, kept[name])]
    return all(ours == theirs for ours, theirs in zip(*ends, strict=False))
