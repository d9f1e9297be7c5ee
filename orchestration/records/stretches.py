"""Derives from a run's log of settings where a resume has changed the settings or the rules.

A stretch begins at a checkpoint and with a new attempt. A stored record therefore belongs to the last stretch that
began no later than the record's attempt (`incarnation`).
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any

from pydantic import BaseModel
from pydantic_core import to_jsonable_python

from quorum.configs.identity import GRADING, SAMPLING, STEERABLE, VOTING, identity_differences, is_under
from quorum.configs.schema import ALLOWS_CONFLICTS, RunConfig
from quorum.configs.secrets import hide_secrets
from quorum.configs.sections import changed, parse_setting
from quorum.configs.setting_names import setting_changes
from quorum.configs.trust import SETTINGS_FILE
from quorum.migration import with_added_settings

from .earlier_settings import STRETCHES
from .setting_rows import STRETCH, SettingRow, SettingsLog
from .settings_log import read_log


class Stretch(BaseModel, frozen=True):
    """Records the settings, code and rules that one resume has changed."""

    incarnation: int
    """The first attempt of the stretch."""
    step: int
    """The number of steps in the checkpoint at which the stretch began."""
    changes: dict[str, tuple[Any, Any]] = {}
    """The old and the new JSON value of each changed setting, by dotted name."""
    code: tuple[str, ...] = ()
    """The titles of the edited code that reads or compares answers, such as "plug-in module mine"."""
    earlier_rules: int | None = None
    """The version of Quorum's rules before the stretch, or None if it has not changed."""
    has_other_prompts: bool = False
    """Whether the training prompts are rendered differently, or come from other data."""
    has_other_data: bool = False
    """Whether a fork has replaced the training data."""

    @property
    def has_changes(self) -> bool:
        """Whether anything has changed. If not, the run has only gone back behind the start of another stretch."""
        return bool(self.changes) or self.regrades or self.resamples

    @property
    def only_changes_rules(self) -> bool:
        """Whether a newer release continues the run with the same settings, code and prompts."""
        return self.earlier_rules is not None and not (self.changes or self.code or self.has_other_prompts)

    @property
    def resamples(self) -> bool:
        """Whether earlier training groups were generated with other settings or prompts."""
        return self.has_other_prompts or self._changes_any(SAMPLING)

    @property
    def recounts(self) -> bool:
        """Whether earlier groups need a new vote."""
        return self.regrades or self._changes_any(VOTING)

    @property
    def regrades(self) -> bool:
        """Whether earlier evaluations were graded in another way."""
        return self.earlier_rules is not None or bool(self.code) or self._changes_any(GRADING)

    @property
    def shifts_training_metrics(self) -> bool:
        """Whether metrics such as agreement can jump at the start of the stretch."""
        return self.resamples or self.recounts or "rollout.prompts_per_step" in self.changes

    def _changes_any(self, roots: tuple[str, ...]) -> bool:
        return any(is_under(name, roots) for name in self.changes)


def read_stretches(run_path: str | Path, after: int = -1) -> list[Stretch]:
    """Return the stretches that began after the attempt `after`, oldest first."""
    path = Path(run_path)
    if not any((path / name).is_file() for name in (SETTINGS_FILE, STRETCHES)):
        return []
    return [stretch for stretch in _stretches_of(read_log(path)) if stretch.incarnation > after]


@lru_cache(maxsize=16)
def _stretches_of(log: SettingsLog) -> list[Stretch]:
    first_rows = {row.incarnation: row for row in log.rows if row.setting == STRETCH}
    return [_stretch_at(log, row) for row in first_rows.values() if row.value is not None]


def _stretch_at(log: SettingsLog, begun: SettingRow) -> Stretch:
    """Return the stretch that the row `begun` opens. A pilot at its first step is a part of it."""
    fields = {"incarnation": begun.incarnation, "step": begun.step, **begun.value}
    if "changes" in fields:  # A migrated row has them, because the rows before it are incomplete.
        return Stretch(**fields)
    piloted = [row for row in log.rows if row.author == "pilot" and row.step == begun.step]
    before = log.before(begun.incarnation)
    after = SettingsLog((*log.before(begun.incarnation + 1).rows, *(row for row in piloted if row not in before.rows)))
    return Stretch(**fields, changes=steered_settings(_config_of(before), _config_of(after)))


def _config_of(log: SettingsLog) -> RunConfig:
    return RunConfig.model_validate(with_added_settings(log.tree()), context={ALLOWS_CONFLICTS: True})


def stretch_rows(run_path: Path, incarnation: int, stretch: Stretch | None) -> list[SettingRow]:
    """Return the row with which an attempt begins `stretch`. None withdraws that of a killed resume."""
    if stretch is None and not read_stretches(run_path, after=incarnation - 1):
        return []
    value = stretch and stretch.model_dump(mode="json", exclude={"incarnation", "step", "changes"})
    return [SettingRow(setting=STRETCH, value=value, author="user")]


def steered_settings(old: RunConfig, new: RunConfig) -> dict[str, tuple[Any, Any]]:
    """Return the old and the new JSON value of each changed setting. A file that has only moved is no change."""
    different = identity_differences(old, new)
    pairs = {
        change.name: (change.old, change.new)
        for change in setting_changes(old, new)
        if is_under(change.name, STEERABLE) and any(is_under(name, (change.name,)) for name in different)
    }
    sets = {
        "data.train": (old.data.train, new.data.train),
        "evaluation.data": (old.evaluation.data, new.evaluation.data),
    }
    for name, (before, after) in sets.items():
        for index, (one, other) in enumerate(zip(before, after, strict=False)):
            if one.extractor != other.extractor:
                pairs[f"{name}.{index}.extractor"] = one.extractor, other.extractor
    shown = hide_secrets(to_jsonable_python(pairs))
    return {name: (before, after) for name, (before, after) in shown.items()}


def values_before(stretches: Sequence[Stretch]) -> dict[str, Any]:
    """Return the JSON value that each changed setting of training had before these stretches."""
    values = {name: old for stretch in reversed(stretches) for name, (old, _) in stretch.changes.items()}
    has_other_data = any(stretch.has_other_data for stretch in stretches)  # Its earlier sources are gone.
    omitted = ("evaluation.", "data.train.") if has_other_data else ("evaluation.",)
    return {name: value for name, value in values.items() if not name.startswith(omitted)}


def with_values(config: RunConfig, values: dict[str, Any]) -> RunConfig:
    """Return `config` with settings replaced by these JSON values."""
    return changed(config, {name: parse_setting(config, name, value) for name, value in values.items()})


def config_of_attempt(run_path: Path, config: RunConfig, incarnation: int) -> RunConfig:
    """Return the settings with which an attempt has trained, given the run's current `config`."""
    return with_values(config, values_before(read_stretches(run_path, after=incarnation)))


def first_graded_attempt(run_path: Path) -> int:
    """Return the first attempt that has read and graded answers as the run does now."""
    return max((stretch.incarnation for stretch in read_stretches(run_path) if stretch.regrades), default=0)
