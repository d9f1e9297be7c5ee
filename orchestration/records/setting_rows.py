"""Defines the rows of `settings.jsonl`, and what follows from a sequence of them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from copy import deepcopy
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Literal, NamedTuple

from quorum.configs.choices import Choice, ChoiceKind
from quorum.configs.load import put_value
from quorum.configs.setting_names import all_sections

Author = Literal["user", "preset", "default", "chooser", "pilot", "fallback", "guard"]
RowKind = Literal["", "provisional", "fixed", "on_top"]
"""A `provisional` value holds until the pilot has run, and a `fixed` one until the user changes it.

A value `on_top` replaces the setting's own value in training, until that value changes.
"""
FILE, GPUS, STRETCH = "file", "gpus", "stretch"
FACTS = (FILE, GPUS, STRETCH)
"""The rows that name no setting: the content of the user's file, the run's GPUs, and the start of a stretch."""


class Origin(NamedTuple):
    """The author of a value, with the reason or the place in which the user set it."""

    author: Author
    reason: str = ""


TYPED = Origin("user", "an override")
EDITED = Origin("user", "an edit of config.yaml")
SCALED = Origin("user", "quorum scale")
NO_STORE = Origin("user", "a copy or a fork has no store")
OF_COMMANDS = (TYPED, EDITED, SCALED, NO_STORE)
"""The origins of the user's values that come from no file of theirs."""
PRESET = Origin("preset")
DEFAULT = Origin("default")


@dataclass(frozen=True, slots=True, kw_only=True)
class SettingRow:
    """One value of one setting."""

    setting: str
    value: Any
    step: int = 0
    """The number of finished steps from which the value holds."""
    incarnation: int = 0
    author: Author
    reason: str = ""
    kind: RowKind = ""

    @property
    def origin(self) -> Origin:
        return Origin(self.author, self.reason)

    @property
    def choice(self) -> Choice:
        """The row as one of Quorum's choices."""
        kind: ChoiceKind = "provisional" if self.kind == "provisional" else "planned"
        return Choice(self.setting, self.value, self.reason, "fallback" if self.author == "fallback" else kind)


@dataclass(frozen=True, slots=True, kw_only=True)
class RunGpus:
    """The GPUs for which a run's layout was chosen."""

    num_gpus: int
    """The number of GPUs that the run could use. It is 0 on CPUs."""
    gpu_name: str
    """The name of the largest GPU, or "" if it is unknown."""
    gpu_gib: int
    """The memory of that GPU, or 0 if it is unknown."""


@dataclass(frozen=True, eq=False)
class SettingsLog:
    """The history of a run's settings, oldest row first."""

    rows: tuple[SettingRow, ...] = ()

    def before(self, incarnation: int) -> SettingsLog:
        """Return the log as it was before the attempt `incarnation`."""
        return SettingsLog(tuple(row for row in self.rows if row.incarnation < incarnation))

    @cached_property
    def _setting_rows(self) -> list[SettingRow]:
        return [row for row in self.rows if row.setting not in FACTS and row.kind != "on_top"]

    @cached_property
    def latest(self) -> dict[str, SettingRow]:
        """The row that gives each setting its value."""
        return {row.setting: row for row in self._setting_rows}

    def tree(self) -> dict[str, Any]:
        """Return the nested JSON values of the settings."""
        tree: dict[str, Any] = {}
        for row in self._setting_rows:
            put_value(tree, row.setting.split("."), deepcopy(row.value))
        return tree

    @cached_property
    def request(self) -> dict[str, Origin]:
        """The settings that the user or a preset has set, even if a fallback has replaced the value."""
        origins = {row.setting: row.origin for row in self._setting_rows if row.author != "fallback"}
        return {name: origin for name, origin in origins.items() if origin.author in ("user", "preset")}

    @cached_property
    def choices(self) -> list[Choice]:
        """Quorum's choices that give a setting its value."""
        rows = (row for row in self._setting_rows if self.latest[row.setting] is row)
        return [row.choice for row in rows if row.author in ("chooser", "pilot", "fallback")]

    @cached_property
    def on_top(self) -> dict[str, SettingRow]:
        """The rows of the kind `on_top` that still hold, by setting."""
        values: dict[str, Any] = {}
        found = {}
        for row in self.rows:
            if row.kind == "on_top":
                found[row.setting] = row
                continue
            if values.get(row.setting) != row.value:
                found.pop(row.setting, None)
            values[row.setting] = row.value
        return found

    def fact(self, name: str) -> Any:
        """Return the latest value of one of the `FACTS`, or None if the run has not recorded it."""
        return next((row.value for row in reversed(self.rows) if row.setting == name), None)

    @property
    def gpus(self) -> RunGpus | None:
        fields = self.fact(GPUS)
        return None if fields is None else RunGpus(**fields)


def setting_values(tree: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the dotted name and the value of each setting in nested settings."""
    for key, value in tree.items():
        name = f"{prefix}{key}"
        if isinstance(value, Mapping) and name in all_sections():
            yield from setting_values(value, f"{name}.")
        else:
            yield name, value
