"""Rebuilds the configuration of a stored run from its log of settings."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from quorum.configs.load import load_stored, put_value, read_places, read_view
from quorum.configs.schema import RunConfig
from quorum.configs.secrets import HIDDEN, find_secrets
from quorum.configs.trust import SETTINGS_FILE
from quorum.errors import ConfigError, DataError
from quorum.migration import with_added_settings
from quorum.registry import Registry
from quorum.utils.trees import flattened, value_at

from .input_record import with_recorded_commit
from .settings_log import read_log
from .stored_split import with_stored_split


def stored_config(
    path: Path, overrides: Sequence[str] = (), registries: Mapping[str, Registry] | None = None
) -> RunConfig:
    """Return the configuration of a run's latest attempt. An edit of its `config.yaml` counts only after a resume.

    Args:
        path: the run's directory.
        overrides: settings in the form `section.field=value`.
        registries: the plug-in registries, if the caller will run the plug-ins. These then need the user's approval.

    Raises:
        DataError: the directory holds no settings.
        ConfigError: a setting is invalid or needs approval.
    """
    config = load_stored(path, saved_settings(path), overrides, registries, allows_conflicts=not overrides)
    return with_records(config, path)


def with_records(config: RunConfig, path: Path) -> RunConfig:
    """Return `config` with the model's commit, the prompt IDs and the split that the run in `path` has recorded."""
    config = read_places(path).with_prompt_ids(with_recorded_commit(config, path))
    return with_stored_split(config, path)


def saved_settings(path: Path) -> dict[str, Any]:
    """Return the nested JSON values of a run's latest settings. Raise DataError if the directory holds none."""
    tree = read_log(path).tree()
    if not tree:
        raise DataError(f"Run directory {path} has no {SETTINGS_FILE}. Give a directory that `quorum train` created.")
    if any(value == HIDDEN for _, value in flattened(tree)):
        _restore_secrets(tree, path)
    return with_added_settings(tree)


def _restore_secrets(tree: dict[str, Any], path: Path) -> None:
    """Fill in the secrets that an earlier release accepted. Only `config.yaml`, which can be edited, has them."""
    with suppress(ConfigError):
        view = read_view(path)
        for keys in (name.split(".") for name in find_secrets(view)):
            with suppress(LookupError):
                if value_at(tree, keys) == HIDDEN:
                    put_value(tree, keys, value_at(view, keys))
