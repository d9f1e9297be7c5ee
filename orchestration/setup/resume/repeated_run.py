"""Loads a new run that starts from the `config.yaml` of a stored run."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from operator import attrgetter
from pathlib import Path

from quorum.configs.choices import Choice
from quorum.configs.load import own_tree
from quorum.configs.schema import RunConfig
from quorum.configs.sections import changed, without_settings
from quorum.configs.setting_names import names_in
from quorum.configs.trust import VIEW_FILE

from ...records.split_record import held_out_parts
from ..evaluation_data import with_replaced_files
from .user_changes import EVALUATION_DATA, UserChanges, find_changes


def repeated_changes(home: Path, overrides: Sequence[str]) -> UserChanges:
    """Load the settings of the run in `home` with `overrides`. After any change, an automatic hold-out is unset."""
    changes = find_changes(home, None, overrides)
    config = with_replaced_files(changes.config, changes.last, changes.words)
    if changes.settings and EVALUATION_DATA not in changes.last_own:
        config = _without_automatic_holdout(config, changes)
    authorship = replace(changes.authorship, file=own_tree(home / VIEW_FILE))
    return replace(changes, config=config, authorship=authorship)


def kept_choices(changes: UserChanges) -> list[Choice]:
    """Return the stored run's choices that the user has not replaced, which the new run logs as its own."""
    config = changes.config
    kept = [choice for choice in changes.log.choices if choice.setting not in changes.own and choice.holds_in(config)]
    return [replace(choice, value=attrgetter(choice.setting)(config)) for choice in kept]  # The log holds JSON values.


def _without_automatic_holdout(config: RunConfig, changes: UserChanges) -> RunConfig:
    if EVALUATION_DATA not in changes.own:
        config = without_settings(config, [EVALUATION_DATA])
    typed = names_in(changes.words)
    for index, source in enumerate(config.data.train):
        place = f"data.train.{index}"
        is_typed = f"{place}.part" in typed or ("data.train" in typed and "part" in source.model_fields_set)
        if not is_typed and not held_out_parts(config, source):
            config = changed(config, {place: without_settings(source, ["part"])})
    return config
