"""Resolves and checks a new or resumed run. Training and the dry run both begin here."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from quorum.configs.choices import Choice, latest_choices, with_choices
from quorum.configs.schema import RunConfig
from quorum.utils.machine import gc_reduced

from ..records.remote_copy import check_copy_to
from .preflight import Preflight, preflight
from .resume import config_of_run, resume_notes


@dataclass(frozen=True, slots=True)
class CheckedRun:
    """A run that has passed its checks and can start."""

    config: RunConfig
    """The configuration to store. It includes `choices`."""
    choices: list[Choice]
    """The values that were chosen for this start. Earlier choices of a resumed run are not included."""
    checked: Preflight
    resumed: Path | None
    """The directory of the resumed run, or None for a new run."""
    resume_notes: list[str]


def check_run(source: str | Path | RunConfig | None, overrides: Sequence[str], resume: str | Path | None) -> CheckedRun:
    """Load a configuration, fill in its automatic settings and check it. See `config_of_run` for the arguments."""
    choices: list[Choice] = []
    with gc_reduced():  # The checks import PyTorch and transformers.
        config, path = config_of_run(source, overrides, resume, choices)
        checked = preflight(config, new_run=path is None)
    config = with_choices(config, checked.choices)
    notes = resume_notes(path, config, checked) if path is not None else []
    check_copy_to(config, new_run=path is None)
    return CheckedRun(config, latest_choices([*choices, *checked.choices]), checked, path, notes)
