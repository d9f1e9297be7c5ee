"""Builds the log of a run's settings from the files of releases up to 0.10. No other module reads those files.

Readers do so in memory. The run's next resume stores the log, and leaves the earlier files as they are.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from dataclasses import replace
from functools import lru_cache, reduce
from pathlib import Path
from typing import Any

from quorum.configs.identity import RESIZABLE
from quorum.configs.load import put_value, read_view
from quorum.configs.secrets import hide_secrets
from quorum.configs.sections import merged
from quorum.configs.setting_names import all_settings, default_values, names_in, settings_of
from quorum.configs.trust import SETTINGS_FILE, VIEW_FILE
from quorum.errors import DataError, one_line
from quorum.migration import corrected_settings, had_settings_log, migrated_choice, with_added_settings
from quorum.utils.trees import value_at

from .setting_rows import DEFAULT, FILE, GPUS, STRETCH, TYPED, Origin, SettingRow, setting_values

STRETCHES = "stretches.json"
_CHOICES = "choices.jsonl"
_RECORDS = ("run.json", "origins.json", "layout.json", "learned_budgets.json", STRETCHES, _CHOICES)
_INTERVALS = ("checkpoint.every_steps", "guard.patience_steps", "evaluation.every_steps", "evaluation.doubling_from")
"""Releases up to 0.9 promised that a longer run keeps these settings."""
_OF_TRACKERS = ("report.sinks", "report.tracked_prompts")
_UNKNOWN = Origin("user", "you or a preset, under an earlier release")
_MICRO_BATCH = "learner.max_tokens_per_micro_batch"
_EVALUATION_DATA = "evaluation.data"


def earlier_rows(run_path: Path) -> tuple[SettingRow, ...]:
    """Return the log of a run without `settings.jsonl`. Raise DataError for a damaged file."""
    files = [run_path / name for name in (VIEW_FILE, *_RECORDS)]
    return _rows_of(run_path, tuple((file.name, file.read_bytes()) for file in files if file.is_file()))


@lru_cache(maxsize=16)
def _rows_of(run_path: Path, contents: Sequence[tuple[str, bytes]]) -> tuple[SettingRow, ...]:
    records = {name: _parse(run_path / name, content) for name, content in contents if name != VIEW_FILE}
    if had_settings_log(records.get("run.json", {})) and (run_path / "checkpoints/latest").is_file():
        raise DataError(f"{run_path} has lost {SETTINGS_FILE}, the record of its settings. Restore the file.")
    if not dict(contents).keys() & {VIEW_FILE, "origins.json"}:
        return ()
    try:
        return tuple(_EarlierRun(run_path, records).rows())
    except (LookupError, TypeError, AttributeError) as error:
        raise DataError(
            f"A record of the settings in {run_path} lacks a field ({one_line(error)}). Restore the files "
            f"{', '.join(records)}."
        ) from error


def _parse(path: Path, content: bytes) -> Any:
    try:
        if path.name == _CHOICES:
            return [json.loads(line) for line in content.splitlines(keepends=True) if line.endswith(b"\n")]
        return json.loads(content)
    except ValueError as error:
        if path.name == "run.json":  # Its own reader reports it.
            return {}
        raise DataError(f"Cannot read {path} ({one_line(error)}). Restore the file.") from error


class _EarlierRun:
    """The records of one run. Every guess about them is made here."""

    def __init__(self, run_path: Path, records: Mapping[str, Any]) -> None:
        self._records = records
        self._info = records.get("run.json", {})
        self._origins = records.get("origins.json", {})
        self._tree = self._last_settings(run_path)
        self._values = dict(setting_values(self._tree))
        self._choices = [migrated_choice(row) for row in records.get(_CHOICES, ())]
        planned = {row["setting"] for row in self._choices if self._values.get(row["setting"], ...) == row["value"]}
        self._typed = settings_of(names_in(self._info.get("overrides", ()))) - planned
        recorded = self._origins.get("own")
        self._own = self._inferred_own() if recorded is None else frozenset(recorded)

    def _last_settings(self, run_path: Path) -> dict[str, Any]:
        """Return the settings of the last attempt, without the later edits of `config.yaml` that can be told."""
        if written := self._origins.get("settings"):
            return corrected_settings(written, self._info)
        tree = hide_secrets(read_view(run_path))
        for name, value in corrected_settings(self._info.get("steered", {}), {}).items():
            put_value(tree, name.split("."), value)
        return tree

    def _latest_choices(self) -> dict[str, Mapping[str, Any]]:
        """Return the last logged choice of each setting that still has the chosen value."""
        latest = {row["setting"]: row for row in self._choices}
        return {name: row for name, row in latest.items() if self._values.get(name, ...) == row["value"]}

    def _inferred_own(self) -> frozenset[str]:
        """Guess the user's settings: the typed ones, and those whose value is neither a default nor a logged choice."""
        complete = with_added_settings(self._tree)
        defaults = dict(setting_values(default_values()))
        own = {name for name, value in setting_values(complete) if value != defaults.get(name)}
        own.add(_EVALUATION_DATA)
        if _has_automatic_holdout(complete):
            own.remove(_EVALUATION_DATA)
        own = (own | self._typed) - self._latest_choices().keys()
        if layout := self._records.get("layout.json"):
            own = (own | RESIZABLE) - set(layout["automatic"])
        return frozenset(own & all_settings())

    def rows(self) -> Iterator[SettingRow]:
        """Yield the first values and the records without a date, and then what each stretch has changed."""
        stretches = self._records.get(STRETCHES, [])
        trees = _trees_of_stretches(self._tree, stretches)
        file = self._last_file()
        files = _trees_of_stretches(file or {}, stretches)
        yield from self._rows_of_values(dict(setting_values(trees[0])))
        yield from self._rows_of_machine()
        if file is not None:
            yield SettingRow(setting=FILE, value=files[0], author="user")
        for index, stretch in enumerate(stretches):
            before, after = (dict(setting_values(tree)) for tree in trees[index : index + 2])
            rows = list(self._rows_of_values({name: value for name, value in after.items() if value != before[name]}))
            if files[index + 1] != files[index]:
                rows.append(SettingRow(setting=FILE, value=files[index + 1], author="user"))
            begun = {name: value for name, value in stretch.items() if name not in ("step", "incarnation")}
            for row in (*rows, SettingRow(setting=STRETCH, value=begun, author="user")):
                yield replace(row, step=stretch["step"], incarnation=stretch["incarnation"])

    def _last_file(self) -> dict[str, Any] | None:
        """Return the user's settings in all files that the run was given, or None if it has no record of them.

        Release 0.10 forgot a deleted line, but kept its value. The trackers' settings therefore count as lines of the
        file, so that the next resume with that file stops sending prompts.
        """
        if not self._origins.get("files") and not self._origins.get("knows_all_files"):
            return None
        file: dict[str, Any] = deepcopy(reduce(merged, self._origins["files"].values(), {}))
        for name in _OF_TRACKERS:
            if file and self._origin(name) == _UNKNOWN:
                report = file.setdefault("report", {})
                report.setdefault(name.removeprefix("report."), self._values[name])
        return file

    def _rows_of_values(self, values: Mapping[str, Any]) -> Iterator[SettingRow]:
        latest = self._latest_choices()
        for name, value in values.items():
            origin = self._origin(name)
            row = SettingRow(setting=name, value=value, author=origin.author, reason=origin.reason)
            is_last = value == self._values[name]
            earlier = (one for one in reversed(self._choices) if (one["setting"], one["value"]) == (name, value))
            choice = latest.get(name) if is_last else next(earlier, None)
            if choice is not None and choice["kind"] == "fallback":
                yield row
                row = replace(row, author="fallback", reason=choice["reason"])
            elif choice is not None and (name not in self._own or not is_last):
                row = replace(row, author="chooser", reason=choice["reason"])
                row = replace(row, kind="provisional") if choice["kind"] == "provisional" else row
            is_fixed = name in _INTERVALS and not self._origins.get("knows_all_files")
            yield replace(row, kind="fixed") if is_fixed else row

    def _origin(self, name: str) -> Origin:
        if name not in self._own:
            return DEFAULT
        return TYPED if name in self._typed else _UNKNOWN

    def _rows_of_machine(self) -> Iterator[SettingRow]:
        if layout := self._records.get("layout.json"):
            gpus = {name: layout[name] for name in ("num_gpus", "gpu_name", "gpu_gib")}
            yield SettingRow(setting=GPUS, value=gpus, author="chooser")
        budget = self._records.get("learned_budgets.json")
        if budget and budget["configured"] == self._values.get(_MICRO_BATCH):
            reason = f"the learner ran out of memory with the value {budget['configured']}"
            tokens = budget["max_tokens_per_micro_batch"]
            yield SettingRow(setting=_MICRO_BATCH, value=tokens, author="fallback", reason=reason, kind="on_top")


def _has_automatic_holdout(tree: Mapping[str, Any]) -> bool:
    trained = {source["path"] for source in tree["data"]["train"]}
    evaluated = tree["evaluation"].get("data", ())
    return bool(evaluated) and all(one["part"] == "held_out" and one["path"] in trained for one in evaluated)


def _trees_of_stretches(last: dict[str, Any], stretches: Sequence[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Return the settings before the first stretch and those of each stretch, by undoing their changes."""
    trees = [last]
    for stretch in reversed(stretches):
        tree = deepcopy(trees[0])
        for name, (old, _) in stretch["changes"].items():
            with suppress(LookupError):  # The changed data source has been removed since.
                value_at(tree, name.split("."))
                put_value(tree, name.split("."), corrected_settings({name: old}, {})[name])
        trees.insert(0, tree)
    return trees
