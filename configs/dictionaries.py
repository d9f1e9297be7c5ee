"""Converts settings that are given as Python dictionaries to overrides of the form `section.field=value`."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from pydantic import BaseModel

from quorum.errors import ConfigError

from .aliases import canonical_name
from .schema import RunConfig
from .sections import Plugin
from .validation import section_at
from .yaml_text import write_yaml_value

Source = str | Path | RunConfig | None
"""A preset name, a YAML file or a loaded configuration."""
Overrides = Sequence[str] | Mapping[str, Any]
Setting = str | tuple[str, Any]
"""An override, either as text or as (dotted name, Python value)."""


def split_settings(config: Source | Mapping[str, Any], overrides: Overrides) -> tuple[Source, list[Setting]]:
    """Return (the preset or file to start from, the settings to apply to it in order).

    A dictionary names its preset or file under the key `extends`.
    """
    settings: list[Setting] = []
    if isinstance(config, Mapping):
        settings += _dotted({name: value for name, value in config.items() if name != "extends"})
        config = config.get("extends")
    if not isinstance(config, str | os.PathLike | RunConfig | None):
        raise ConfigError(
            f"The configuration has the type {type(config).__name__}. Give a preset name, a YAML file or a dictionary "
            "of Quorum's settings. docs/how-to/migrate.md translates the settings of other trainers."
        )
    if isinstance(overrides, Mapping):
        return config, [*settings, *_dotted(overrides)]
    return config, [*settings, *([overrides] if isinstance(overrides, str) else overrides)]


def _dotted(settings: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield (dotted name, value) for each setting, so that a nested dictionary changes only the fields that it has."""
    for key, value in settings.items():
        name = canonical_name(f"{prefix}{key}")
        section = section_at(name.split("."))
        if section and isinstance(value, Mapping) and value and not (section is Plugin and "name" in value):
            yield from _dotted(value, f"{name}.")
        else:
            yield name, value


def as_override(setting: Setting) -> str:
    """Return a setting as `name=value`. Raise ConfigError if a configuration file could not hold the value."""
    if isinstance(setting, str):
        return setting
    name, value = setting

    def plain(item: Any) -> Any:
        if isinstance(item, os.PathLike):
            return os.fspath(item)
        if isinstance(item, BaseModel):
            return item.model_dump(mode="json", exclude_unset=True)
        if hasattr(item, "tolist"):  # a NumPy number or array
            return item.tolist()
        raise ConfigError(
            f"{name} cannot hold a value of the type {type(item).__name__}. Use text, numbers, lists and dictionaries. "
            "Pass data sets and functions to quorum.train as train_dataset, eval_dataset, rewards and tools."
        )

    return f"{name}={write_yaml_value(json.loads(json.dumps(value, default=plain)))}"
