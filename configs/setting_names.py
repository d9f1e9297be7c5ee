"""Names the single settings of a configuration, and unsets them so that Quorum can choose them again."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import cache
from operator import attrgetter
from typing import Any, NamedTuple

from .aliases import canonical_name
from .load import MINIMAL_CONFIG, override_values
from .saved_values import named_settings
from .schema import RunConfig
from .sections import AnySection, Plugin, Ramp, Section


@cache
def _defaults() -> RunConfig:
    return RunConfig.model_validate(MINIMAL_CONFIG)


def default_of(name: str) -> Any:
    """Return the default of the setting with this dotted name."""
    return attrgetter(name)(_defaults())


def default_values() -> dict[str, Any]:
    """Return the nested JSON values of all defaults."""
    return _defaults().model_dump(mode="json")


@cache
def all_settings() -> frozenset[str]:
    """Return the dotted names of all settings. A list, a plug-in or an optional section counts as one."""
    equivalence = {"voting.equivalence.name", "voting.equivalence.options"}  # Quorum chooses only the name.
    return frozenset(_names_in(_defaults())) - {"voting.equivalence"} | equivalence


@cache
def all_sections() -> frozenset[str]:
    """Return the dotted names under which settings lie, such as `learner` and `learner.kl`."""
    return frozenset(name[:end] for name in all_settings() for end, mark in enumerate(name) if mark == ".")


def _names_in(section: Section, prefix: str = "") -> Iterator[str]:
    for name, value in section:
        if isinstance(value, Section) and not isinstance(value, Plugin | Ramp):
            yield from _names_in(value, f"{prefix}{name}.")
        else:
            yield prefix + name


def differing_settings(old: RunConfig, new: RunConfig) -> frozenset[str]:
    """Return the names of the settings whose values differ."""
    return frozenset(name for name in all_settings() if attrgetter(name)(old) != attrgetter(name)(new))


class SettingChange(NamedTuple):
    """A setting that differs between a run's saved configuration and the configuration of a resume."""

    name: str
    old: Any
    new: Any


def setting_changes(old: Section, new: Section, prefix: str = "") -> Iterator[SettingChange]:
    """Yield the settings that differ between two sections. A list or a plug-in counts as one setting."""
    for name, before in old:
        after = getattr(new, name)
        if isinstance(before, Section) and isinstance(after, Section) and not isinstance(before, Plugin):
            yield from setting_changes(before, after, f"{prefix}{name}.")
        elif before != after:
            yield SettingChange(prefix + name, before, after)


def overlaps(name: str, other: str) -> bool:
    """Return whether two dotted names are equal, or one is a part of the other."""
    return f"{name}.".startswith(f"{other}.") or f"{other}.".startswith(f"{name}.")


def names_in(overrides: Iterable[str]) -> set[str]:
    """Return the dotted name of each value in `overrides`, including the values inside a mapping."""
    values = (override_values([override]) for override in overrides)
    return {canonical_name(name) for one in values for name in named_settings(one)}


def settings_of(names: Iterable[str]) -> frozenset[str]:
    """Return the settings that these dotted names set, entirely or in part."""
    return frozenset(setting for name in names for setting in all_settings() if overlaps(name, setting))


def as_unset(section: AnySection, name: str) -> AnySection:
    """Return a copy of `section` in which a setting keeps its value, but no longer counts as given."""
    field, _, rest = name.partition(".")
    if rest:
        return section.model_copy(update={field: as_unset(getattr(section, field), rest)})
    copy = section.model_copy()
    copy.model_fields_set.discard(field)
    return copy
