"""Reads and extends `settings.jsonl`, the only record of a run's settings, and keeps `config.yaml` as its view.

The view is written first. After a kill between the two, a resume takes the new values as the user's edits.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from functools import lru_cache
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter
from pydantic_core import to_jsonable_python

from quorum.configs.choices import Choice
from quorum.configs.load import dump_config, put_value, read_view
from quorum.configs.schema import RunConfig
from quorum.configs.secrets import hide_secrets
from quorum.configs.trust import SETTINGS_FILE, VIEW_FILE
from quorum.configs.yaml_text import write_yaml
from quorum.errors import ConfigError, DataError, one_line
from quorum.utils.storage import write_atomic

from .earlier_settings import earlier_rows
from .setting_rows import DEFAULT, FILE, GPUS, Author, Origin, RunGpus, SettingRow, SettingsLog, setting_values

_LOG = logging.getLogger(__name__)
_ROWS = TypeAdapter(tuple[SettingRow, ...])


@dataclass(frozen=True, slots=True)
class Authorship:
    """Says where the settings of one start or resume come from."""

    request: Mapping[str, Origin]
    """The settings that the user or a preset has set. Quorum may choose the others."""
    file: Mapping[str, Any] | None = None
    """The user's settings in the file that the command names, or None if it names none."""
    choices: Sequence[Choice] = ()
    gpus: RunGpus | None = None


def has_settings(run_path: Path) -> bool:
    """Return whether a run has stored its settings in `run_path`."""
    return any((run_path / name).is_file() for name in (SETTINGS_FILE, VIEW_FILE))


def read_log(run_path: Path) -> SettingsLog:
    """Return the run's log, which is empty if the folder holds no run. Raise DataError for a damaged file."""
    path = run_path / SETTINGS_FILE
    try:
        return _parse(path.read_bytes())
    except (FileNotFoundError, NotADirectoryError):
        return SettingsLog(earlier_rows(run_path))
    except (OSError, ValueError) as error:
        raise DataError(f"Cannot read {path} ({one_line(error)}). Restore the file, or correct that row.") from error


@lru_cache(maxsize=16)
def _parse(content: bytes) -> SettingsLog:
    return SettingsLog(_ROWS.validate_python([json.loads(line) for line in content.splitlines()]))


def write_log(run_path: Path, rows: Iterable[SettingRow]) -> None:
    """Replace the log in one step, so that a kill never leaves a part of a change."""
    write_atomic(run_path / SETTINGS_FILE, "".join(json.dumps(asdict(row)) + "\n" for row in rows))


def record_start(
    run_path: Path,
    config: RunConfig,
    authorship: Authorship,
    step: int,
    incarnation: int,
    facts: Sequence[SettingRow] = (),
) -> None:
    """Store the settings of a start or a resume, with which the attempt `incarnation` begins at `step`."""
    log = read_log(run_path)
    if log.rows and not (run_path / SETTINGS_FILE).exists():  # The view may be an earlier release's only record.
        write_log(run_path, log.rows)
    write_atomic(run_path / VIEW_FILE, dump_config(config))
    rows = [*_changed_rows(log, config, authorship), *_changed_facts(log, authorship), *facts]
    write_log(run_path, [*log.rows, *(replace(row, step=step, incarnation=incarnation) for row in rows)])


def record_rows(run_path: Path, rows: Sequence[SettingRow]) -> None:
    """Store the changes of a live run. The user's pending edits of other settings stay in the view."""
    log = SettingsLog((*read_log(run_path).rows, *rows))
    view = log.tree()
    try:
        view = read_view(run_path) or view
    except ConfigError as error:
        _LOG.warning(f"The run writes {VIEW_FILE} anew, because it cannot be read ({one_line(error)}).")
    for row in rows:
        if row.kind != "on_top":
            put_value(view, row.setting.split("."), row.value)
    write_atomic(run_path / VIEW_FILE, write_yaml(view))
    write_log(run_path, log.rows)


def row_of_choice(choice: Choice, author: Author = "chooser") -> SettingRow:
    """Return the row that records `choice`. `author` has made it, unless it is a fallback."""
    return SettingRow(
        setting=choice.setting,
        value=to_jsonable_python(choice.value),
        author="fallback" if choice.kind == "fallback" else author,
        reason=choice.reason,
        kind="provisional" if choice.kind == "provisional" else "",
    )


def _changed_rows(log: SettingsLog, config: RunConfig, authorship: Authorship) -> Iterator[SettingRow]:
    """Yield a row for each setting that has another value or another author than in `log`."""
    values = dict(setting_values(hide_secrets(config.model_dump(mode="json"))))
    request = authorship.request
    chosen = {one.setting: one for one in authorship.choices if one.kind == "fallback" or one.setting not in request}
    for name, value in values.items():
        origin = request.get(name, DEFAULT)
        has_same_value = name in log.latest and log.latest[name].value == value
        has_same_origin = log.request.get(name, DEFAULT) == origin
        is_replaced = name in chosen and name not in request
        if not is_replaced and not (has_same_value and has_same_origin):
            yield SettingRow(setting=name, value=value, author=origin.author, reason=origin.reason)
    for name, choice in chosen.items():
        yield replace(row_of_choice(choice), value=values[name])


def _changed_facts(log: SettingsLog, authorship: Authorship) -> Iterator[SettingRow]:
    if authorship.file is not None and (content := hide_secrets(authorship.file)) != log.fact(FILE):
        yield SettingRow(setting=FILE, value=content, author="user")
    if authorship.gpus not in (None, log.gpus):
        yield SettingRow(setting=GPUS, value=to_jsonable_python(authorship.gpus), author="chooser")
