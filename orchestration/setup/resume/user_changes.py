"""Finds what the user has changed in a stored run's settings, and which settings are the user's own.

A change counts the same whether it was typed, or edited into the user's file or the run's `config.yaml`.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from operator import attrgetter
from pathlib import Path

from quorum.configs.choices import Choice, latest_choices, with_choices
from quorum.configs.load import given_value, is_preset, load_stored, own_tree
from quorum.configs.saved_values import named_settings
from quorum.configs.schema import RunConfig
from quorum.configs.sections import changed, given_settings, without_settings
from quorum.configs.setting_names import (
    all_settings,
    as_unset,
    default_of,
    differing_settings,
    names_in,
    settings_of,
)
from quorum.utils.ray_job import is_ray_job

from ...config_loader import registries
from ...records.fork_record import origin_step
from ...records.run_config import stored_config
from ...records.setting_rows import OF_COMMANDS, PRESET, TYPED, Origin, SettingsLog
from ...records.settings_log import Authorship
from .edited_settings import edited_settings, origin_of_file
from .presets import check_preset

EVALUATION_DATA = "evaluation.data"
_ADDRESS = "cluster.address"
_PLACES = frozenset({"run.dir", "run.copy_to", _ADDRESS})
"""Settings that only say where a run is. Changing them chooses nothing again."""


@dataclass(frozen=True, slots=True)
class UserChanges:
    """A stored run's settings before and after the changes that the user has made since its last start."""

    path: Path
    log: SettingsLog
    last: RunConfig
    config: RunConfig
    """The run's settings with the changes. The automatic ones still have their stored values."""
    authorship: Authorship
    """The record to store with `config`."""
    words: Sequence[str] = ()
    """The new and changed values as overrides."""
    released: frozenset[str] = frozenset()
    """The settings whose lines the user has deleted. `config` has their defaults, or the `restored` values."""
    restored: Sequence[Choice] = ()
    """The pilot's values of released settings."""
    has_other_data: bool = False
    """Whether the run is a fork that takes other training prompts."""

    @property
    def own(self) -> frozenset[str]:
        """The user's own settings in `config`."""
        return frozenset(self.authorship.request)

    @property
    def last_own(self) -> frozenset[str]:
        """The user's own settings in `last`."""
        return frozenset(self.log.request)

    @property
    def settings(self) -> frozenset[str]:
        """The settings that have another value, that the user has set for the first time, or has released."""
        data = {"data.train"} if self.has_other_data else set()
        return (
            differing_settings(self.last, self.config) | (self.own - self.last_own) | self.released | data
        ) - _PLACES

    def with_origin(self, name: str, origin: Origin | None) -> UserChanges:
        """Return the changes with another origin of the setting `name`. None leaves the setting to Quorum."""
        origins = {**self.authorship.request, name: origin}
        request = {setting: one for setting, one in origins.items() if one is not None}
        return replace(self, authorship=replace(self.authorship, request=request))


def new_authorship(
    given: RunConfig, source: str | Path | RunConfig | None, overrides: Sequence[str] = ()
) -> Authorship:
    """Return the authors of a new run's settings. `given` is its configuration before any choice."""
    own = all_settings() & given_settings(given)
    origins = dict.fromkeys(own, PRESET)
    file = {}
    if source is not None and not is_preset(source):
        file = own_tree(source)
        origins |= dict.fromkeys(own & settings_of(named_settings(file)), origin_of_file(source))
    origins |= dict.fromkeys(own & settings_of(names_in(overrides)), TYPED)
    if any("part" in one.model_fields_set for one in given.data.train):  # The user has divided the data.
        origins.setdefault(EVALUATION_DATA, origins["data.train"])
    return Authorship(_request(origins, given), file)


def find_changes(path: Path, source: str | Path | RunConfig | None, overrides: Sequence[str]) -> UserChanges:
    """Load the run in `path` with the edits of its `config.yaml`, those of `source`, and `overrides`, in this order.

    Raises:
        ConfigError: a setting is invalid or needs approval, or `source` has a preset for another model or other data.
    """
    edited = edited_settings(path)
    log = edited.log
    if source is not None:
        edited.apply_file(source, overrides)
    edited.mark(overrides, TYPED)
    config = load_stored(
        path, edited.tree, overrides, registries(), source=source, edits=edited.file_edits, allows_conflicts=True
    )
    words = [*edited.view_edits, *edited.file_edits, *overrides]
    if "run.num_steps" in names_in(words) and "run.num_epochs" not in names_in(words):
        config = changed(config, {"run.num_epochs": None})
    released = frozenset(edited.released)
    origins = {name: origin for name, origin in log.request.items() if name not in released} | edited.origins
    restored = _choices_of_pilot(path, log, released)
    # The released settings must count as given, because a resume fills in unset ones from the run.
    config = changed(config, {name: attrgetter(name)(config) for name in released})
    config = with_choices(config, restored)
    if source is not None:
        replaced = {name for name, origin in origins.items() if origin in OF_COMMANDS}
        fallbacks = {choice.setting for choice in log.choices if choice.kind == "fallback"}
        check_preset(config, source, overrides, replaced | fallbacks | released)
        if is_ray_job() and _ADDRESS not in replaced and given_value(source, (), _ADDRESS) is None:
            config = without_settings(config, [_ADDRESS])  # The job's cluster replaces the saved one.
    authorship = Authorship(_request(origins, config), edited.file)
    return UserChanges(path, log, stored_config(path), config, authorship, words, released, restored)


def _request(origins: Mapping[str, Origin], config: RunConfig) -> dict[str, Origin]:
    """Return the user's settings. A number of epochs replaces the user's number of steps."""
    return {name: one for name, one in origins.items() if name != "run.num_steps" or config.run.num_epochs is None}


def _choices_of_pilot(path: Path, log: SettingsLog, names: Collection[str]) -> list[Choice]:
    """Return what the pilot has measured for the settings `names` on the run's present data."""
    rows = [row for row in log.rows if row.author == "pilot" and row.setting in names]
    return latest_choices(row.choice for row in rows if row.step >= origin_step(path))


def reopened(config: RunConfig, names: Collection[str], chosen: Collection[str]) -> RunConfig:
    """Return `config` with the settings `names` unset. Those that Quorum has `chosen` return to their defaults."""
    for name in names:
        if name in chosen:
            config = changed(config, {name: default_of(name)})
        config = as_unset(config, name)
    return config
