"""Stores the points at which a resume has changed a run's settings or rules, in `stretches.json`.

A stretch begins at a checkpoint and with a new attempt. A stored record therefore belongs to the last stretch that
began no later than the record's attempt (`incarnation`).
"""

from __future__ import annotations

from collections.abc import Sequence
from operator import attrgetter
from pathlib import Path
from typing import Any

from pydantic import BaseModel, TypeAdapter, ValidationError
from pydantic_core import to_jsonable_python

from quorum.configs.identity import GRADING, SAMPLING, STEERABLE, VOTING, is_under
from quorum.configs.schema import RunConfig
from quorum.configs.secrets import hide_secrets
from quorum.configs.sections import changed, parse_setting
from quorum.errors import DataError, one_line
from quorum.utils.storage import write_atomic

FILE_NAME = "stretches.json"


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


_STRETCHES = TypeAdapter(list[Stretch])


def read_stretches(run_path: str | Path, after: int = -1) -> list[Stretch]:
    """Return the stretches that began after the attempt `after`, oldest first."""
    path = Path(run_path) / FILE_NAME
    try:
        stretches = _STRETCHES.validate_json(path.read_bytes())
    except (FileNotFoundError, NotADirectoryError):
        return []
    except (OSError, ValidationError) as error:
        raise DataError(f"Cannot read {path} ({one_line(error)}). Restore the file.") from error
    return [stretch for stretch in stretches if stretch.incarnation > after]


def record_stretch(run_path: Path, incarnation: int, stretch: Stretch | None) -> None:
    """Store the stretch with which the attempt `incarnation` begins, in place of that of a resume that never began."""
    stored = read_stretches(run_path)
    stretches = [one for one in stored if one.incarnation < incarnation]
    if stretch is not None:
        stretches.append(stretch)
    if stretches != stored:
        write_stretches(run_path, stretches)


def amend_last_stretch(run_path: Path, name: str, planned: Any, value: Any) -> None:
    """Record that the latest stretch trains with this `value` of the setting `name`, in place of the `planned` one."""
    *earlier, last = read_stretches(run_path)
    changes = dict(last.changes)
    before, _ = changes.pop(name, (planned, planned))
    if before != value:
        changes[name] = before, value
    write_stretches(run_path, [*earlier, last.model_copy(update={"changes": changes})])


def write_stretches(run_path: Path, stretches: Sequence[Stretch]) -> None:
    write_atomic(run_path / FILE_NAME, _STRETCHES.dump_json(list(stretches), indent=2).decode() + "\n")


def steerable_values(config: RunConfig) -> dict[str, Any]:
    """Return the JSON values of the settings that a stretch may change, without secrets and the sources' extractors."""
    values = {name: attrgetter(name)(config) for name in STEERABLE if "*" not in name}
    return hide_secrets(to_jsonable_python(values))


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
