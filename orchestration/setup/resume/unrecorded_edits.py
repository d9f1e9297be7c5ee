"""Finds an edit of a fixed setting in the `config.yaml` of a run that has no `origins.json`."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from quorum.configs.identity import config_identity, hash_fields, is_changeable, is_path_setting
from quorum.configs.load import MINIMAL_CONFIG, override_values
from quorum.configs.schema import RunConfig
from quorum.errors import ConfigError

from ...records.checkpoint import latest_checkpoint
from ...records.choice_files import logged_choices
from ...records.origins import read_origins
from ...records.run_dir import read_info
from ...records.stretches import config_of_attempt

_USUAL_SEEDS = range(128)
_UPDATED_BY_QUORUM = ("model.revision", "data.max_prompt_tokens")
"""The fixed settings that can get another value after the first start without an edit."""


def refuse_unrecorded_edit(path: Path, last: RunConfig) -> None:
    """Raise ConfigError if the checkpoint proves that a fixed setting of the run in `path` had another value.

    A migration can change the identity hash too, so a mismatch proves nothing. The proof is another value that
    reproduces the checkpoint's hash.
    """
    if read_origins(path).settings or (found := latest_checkpoint(path)) is None:
        return
    _, state = found
    identity = config_identity(config_of_attempt(path, last, 0))  # A new stretch keeps the first hash.
    automatic = {*_UPDATED_BY_QUORUM, *(choice.setting for choice in logged_choices(path, last))}
    fixed = {name for name in identity.keys() - automatic if not is_changeable(name) and not is_path_setting(name)}
    for name, value in _earlier_values(path):
        is_other = name in fixed and identity[name] != value
        if is_other and hash_fields(identity | {name: value}) == state.identity_hash:
            raise ConfigError(
                f"{path / 'config.yaml'} has {name}={json.dumps(identity[name])}, but the run has trained with "
                f"{json.dumps(value)}. A resume cannot change this setting. Restore that value, or start a new run."
            )


def _earlier_values(path: Path) -> Iterator[tuple[str, Any]]:
    """Yield (dotted name, value) for the defaults, the run's overrides and the usual seeds."""
    yield from config_identity(RunConfig.model_validate(MINIMAL_CONFIG)).items()
    for override in read_info(path).overrides:
        yield from override_values([override]).items()
    for seed in _USUAL_SEEDS:
        yield "run.seed", seed
