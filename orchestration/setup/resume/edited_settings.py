"""Applies to a run's settings what the user has edited in its `config.yaml` and in their own file.

The view is compared with the log, and the user's file with the file that the run was last given. A deleted line returns
its setting to the file's preset, or else to Quorum.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from quorum.configs.dictionaries import as_override
from quorum.configs.edits import deleted_between, edits_between
from quorum.configs.identity import STEERABLE, is_under
from quorum.configs.load import is_preset, own_tree, put_value, read_view, whole_tree
from quorum.configs.saved_values import named_settings
from quorum.configs.schema import RunConfig
from quorum.configs.secrets import hide_secrets
from quorum.configs.setting_names import names_in, settings_of
from quorum.configs.trust import VIEW_FILE
from quorum.errors import ConfigError
from quorum.utils.trees import value_at

from ...records.run_config import saved_settings
from ...records.setting_rows import EDITED, FILE, NO_STORE, OF_COMMANDS, PRESET, TYPED, Origin
from ...records.settings_log import read_log

_LOG = logging.getLogger(__name__)
_REQUIRED = ("run.dir", "model.path", "data.train")
"""The settings without a default. A file that omits them leaves them as they are."""
_LENGTH = ("run.num_steps", "run.num_epochs")
"""Each of these replaces the other."""


class EditedSettings:
    """The nested settings of a stored run, with the user's edits."""

    def __init__(self, path: Path) -> None:
        self.path, self.log = path, read_log(path)
        self.tree = saved_settings(path)
        """The settings with the edits of the view, and without the lines that were deleted from either file."""
        self.view_edits: list[str] = []
        self.file_edits: list[str] = []
        """Like `view_edits`, the new and changed values as overrides. `tree` does not have these yet."""
        self.origins: dict[str, Origin] = {}
        """The origin of each setting that an edit has set."""
        self.released: set[str] = set()
        """The settings that a deleted line has returned to Quorum."""
        self.file: dict[str, Any] | None = None
        """The user's settings in their file."""

    def apply_view(self) -> None:
        view = read_view(self.path) if (self.path / VIEW_FILE).is_file() else {}
        if not view:  # The file was lost, for example on a full disk.
            return
        logged = self.log.tree()
        fallbacks = {choice.setting for choice in self.log.choices if choice.kind == "fallback"}
        for keys in deleted_between(logged, view):
            if not settings_of([_dotted(keys)]).isdisjoint({*self.log.request, *fallbacks}):  # Quorum's values stay.
                self._delete(keys, {}, EDITED)
        for name, value in _changed_values(logged, view):
            try:
                put_value(self.tree, name.split("."), value)
            except LookupError as error:
                raise ConfigError(f"{self.path / VIEW_FILE}: {error.args[0]}") from error
            self.view_edits.append(as_override((name, value)))
        self.mark(self.view_edits, EDITED)

    def apply_file(self, source: str | Path | RunConfig, overrides: Sequence[str]) -> None:
        """Apply the differences between `source` and the file that the run was last given. A preset has none."""
        if is_preset(source):
            return
        whole = whole_tree(source)
        self.file = own_tree(source)
        origin = origin_of_file(source)
        if (last := self.log.fact(FILE)) is None:
            self._apply_first_file(source, self.file, overrides)
            return
        in_force = [keys for keys in deleted_between(last, self.file) if self._is_in_force(keys, last)]
        for keys in in_force:
            self._delete(keys, whole, origin)
        self.file_edits = list(map(as_override, _changed_values(last, self.file)))
        self.mark(self.file_edits, origin)

    def _apply_first_file(self, source: str | Path | RunConfig, file: dict[str, Any], overrides: Sequence[str]) -> None:
        """Apply a file to a run that has no record of one. Its values may be older than the run's overrides."""
        kept = {name for name, origin in self.log.request.items() if origin in (TYPED, NO_STORE)}
        retyped = settings_of(names_in(overrides))
        for name, value in _changed_values(hide_secrets(self.tree), file):
            settings = settings_of([name])
            if settings.isdisjoint(kept):
                self.file_edits.append(as_override((name, value)))
            elif is_under(name, STEERABLE) and settings.isdisjoint(retyped):
                _LOG.warning(
                    f"An earlier command's override of {name} still replaces the value in {source}. To change it, pass "
                    f"{name}=VALUE."
                )
        self._set_origins(settings_of(named_settings(file)) - kept, origin_of_file(source))

    def mark(self, overrides: Sequence[str], origin: Origin) -> None:
        """Record that `overrides` come from `origin`."""
        self._set_origins(settings_of(names_in(overrides)), origin)

    def _set_origins(self, settings: frozenset[str], origin: Origin) -> None:
        self.origins |= dict.fromkeys(settings, origin)
        self.released -= settings

    def _is_in_force(self, keys: Sequence[str], file: Mapping[str, Any]) -> bool:
        """Return whether a line of `file` gives its setting the value. Warn if a command has replaced it."""
        name = _dotted(keys)
        request = self.log.request | self.origins
        origins = {request[setting] for setting in settings_of([name]) - self.released if setting in request}
        if origins.isdisjoint(OF_COMMANDS):
            return bool(origins)
        with suppress(LookupError):
            if any(edits_between(value_at(self.tree, keys), value_at(file, keys))):
                _LOG.warning(
                    f"Deleting {name} from your file changes nothing, because an override or an edit has replaced that "
                    f"value. To return the setting to Quorum, delete it from {self.path / VIEW_FILE}."
                )
                return False
        return True

    def _delete(self, keys: Sequence[str], inherited: Mapping[str, Any], origin: Origin) -> None:
        """Remove the value at the path `keys`, or replace it by the one in `inherited`."""
        name = _dotted(keys)
        if name not in (*_REQUIRED, *_LENGTH):
            self._replace(keys, inherited, origin)
        elif name in _LENGTH and self._sets_length(name):
            for other in _LENGTH:
                self._replace(other.split("."), inherited, origin)

    def _sets_length(self, name: str) -> bool:
        has_epochs = self.tree["run"].get("num_epochs") is not None
        return has_epochs == (name == "run.num_epochs")

    def _replace(self, keys: Sequence[str], inherited: Mapping[str, Any], origin: Origin) -> None:
        name = _dotted(keys)
        settings = settings_of([name])
        with suppress(LookupError, TypeError):  # An override may have replaced the value since.
            del value_at(self.tree, keys[:-1])[keys[-1]]
        is_part_of_setting = any(name.startswith(f"{setting}.") for setting in settings)
        if is_part_of_setting:  # The rest of it is still the user's.
            self._set_origins(settings, origin)
        else:
            self.origins = {setting: one for setting, one in self.origins.items() if setting not in settings}
            self.released |= settings
        with suppress(LookupError):
            put_value(self.tree, keys, value_at(inherited, keys))
            self._set_origins(settings & self.released, PRESET)


def edited_settings(path: Path) -> EditedSettings:
    """Return the settings of the run in `path` with the edits of its `config.yaml`."""
    edited = EditedSettings(path)
    edited.apply_view()
    return edited


def origin_of_file(source: str | Path | RunConfig) -> Origin:
    """Return the origin of a file's values. It omits the folder, which differs in every Ray job."""
    return Origin("user", "a loaded configuration" if isinstance(source, RunConfig) else Path(source).name)


def _dotted(keys: Sequence[str]) -> str:
    return ".".join(map(str, keys))


def _changed_values(recorded: Mapping[str, Any], now: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield (dotted name, value) for each new or changed value. `recorded` has placeholders for its secrets."""
    for name, _ in edits_between(recorded, hide_secrets(now)):
        yield name, value_at(now, name.split("."))
