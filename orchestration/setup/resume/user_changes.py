"""Finds what the user has changed in a stored run's settings, and which settings are the user's own.

A change counts the same whether it was typed, or edited into the user's file or the run's `config.yaml`.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from operator import attrgetter
from pathlib import Path

from quorum.configs.load import own_tree
from quorum.configs.saved_values import named_settings
from quorum.configs.schema import RunConfig
from quorum.configs.sections import changed, given_settings
from quorum.configs.setting_names import (
    all_settings,
    as_unset,
    default_of,
    differing_settings,
    names_in,
    settings_of,
)

from ...records.choice_files import logged_choices
from ...records.layout_record import RESIZABLE, read_layout
from ...records.origins import Origins, read_origins
from ...records.run_config import config_edits, file_edits, last_config, typed_overrides

EVALUATION_DATA = "evaluation.data"
_PLACES = frozenset({"run.dir", "run.copy_to", "cluster.address"})
"""Settings that only say where a run is. Changing them chooses nothing again."""


@dataclass(frozen=True, slots=True)
class UserChanges:
    """A stored run's settings before and after the changes that the user has made since its last start."""

    path: Path
    last: RunConfig
    last_own: frozenset[str]
    """The user's own settings in `last`."""
    config: RunConfig
    """The run's settings with the changes. The automatic ones still have their stored values."""
    origins: Origins
    """The record to store with `config`."""
    words: Sequence[str]
    """The changes as overrides."""
    has_other_data: bool = False
    """Whether the run is a fork that takes other training prompts."""

    @property
    def own(self) -> frozenset[str]:
        """The user's own settings in `config`."""
        return frozenset(self.origins.own or ())

    @property
    def settings(self) -> frozenset[str]:
        """The settings that have another value, or that the user has set for the first time."""
        data = {"data.train"} if self.has_other_data else set()
        return (differing_settings(self.last, self.config) | (self.own - self.last_own) | data) - _PLACES


def new_origins(given: RunConfig, source: str | Path | RunConfig | None) -> Origins:
    """Return the record of a new run. `given` is its configuration before any choice."""
    own = set(all_settings() & given_settings(given))
    if any("part" in one.model_fields_set for one in given.data.train):  # The user has divided the data.
        own.add(EVALUATION_DATA)
    return Origins(_stored_names(own, given), knows_all_files=True).with_file(source)


def find_changes(
    path: Path, config: RunConfig, overrides: Sequence[str], source: str | Path | RunConfig | None = None
) -> UserChanges:
    """Compare the run in `path` with `config`, which was loaded from it with `source` and `overrides`."""
    last = last_config(path)
    origins = read_origins(path)
    last_own = _inferred_own(path, last) if origins.own is None else frozenset(origins.own)
    in_file = [] if source is None else file_edits(path, source)[0]
    words = [*config_edits(path, last), *in_file, *overrides]
    named = names_in(words) | set(() if source is None else named_settings(own_tree(source)))
    if "run.num_steps" in names_in(words) and "run.num_epochs" not in names_in(words):
        config = changed(config, {"run.num_epochs": None})
    own = last_own | settings_of(named) | differing_settings(last, config)
    origins = replace(origins, own=_stored_names(own, config)).with_file(source)
    return UserChanges(path, last, last_own, config, origins, words)


def _stored_names(own: Collection[str], config: RunConfig) -> tuple[str, ...]:
    """Sort the user's settings. A number of epochs replaces the user's number of steps."""
    return tuple(sorted(name for name in own if name != "run.num_steps" or config.run.num_epochs is None))


def _inferred_own(path: Path, last: RunConfig) -> frozenset[str]:
    """Return the user's settings of a run that has no record of them.

    These are the typed ones, and those whose value is neither a default nor a logged choice.
    """
    chosen = settings_of(choice.setting for choice in logged_choices(path, last))
    own = {name for name in all_settings() if attrgetter(name)(last) != default_of(name)} | {EVALUATION_DATA}
    trained = {source.path for source in last.data.train}
    if last.evaluation.data and all(one.part == "held_out" and one.path in trained for one in last.evaluation.data):
        own.remove(EVALUATION_DATA)
    own = (own | settings_of(names_in(typed_overrides(path)))) - chosen
    if (layout := read_layout(path)) is not None:
        own = (own | RESIZABLE) - set(layout.automatic)
    return frozenset(own)


def reopened(config: RunConfig, names: Collection[str], chosen: Collection[str]) -> RunConfig:
    """Return `config` with the settings `names` unset. Those that Quorum has `chosen` return to their defaults."""
    for name in names:
        if name in chosen:
            config = changed(config, {name: default_of(name)})
        config = as_unset(config, name)
    return config
