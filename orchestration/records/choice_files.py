"""Reads and writes the files in which a run stores its automatic choices."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from pydantic_core import to_jsonable_python

from quorum.configs.choices import Choice
from quorum.configs.schema import RunConfig
from quorum.errors import DataError
from quorum.migration import migrated_choice
from quorum.utils.storage import write_atomic

from .jsonl import append_rows, read_rows
from .origins import read_origins

CHOICES = "choices.jsonl"
"""The record of which values Quorum chose, and of each choice's kind. `config.yaml` holds the values in force."""
LEARNED_BUDGETS = "learned_budgets.json"
"""The file with the smaller micro-batch size that a run uses after an out-of-memory error."""


def append_choices(run_path: Path, choices: Iterable[Choice]) -> None:
    """Add choices to the run's record of choices."""
    if rows := [to_jsonable_python(choice) for choice in choices]:
        append_rows(run_path / CHOICES, rows)


def logged_choices(run_path: Path, config: RunConfig) -> list[Choice]:
    """Return the latest logged choice of each setting, unless the user has set it or `config` has another value.

    Raises:
        DataError: a row does not describe a setting.
    """
    latest = {choice.setting: choice for choice in read_choices(run_path)}
    own = read_origins(run_path).own or ()
    automatic = [choice for choice in latest.values() if choice.kind == "fallback" or choice.setting not in own]
    return [choice for choice in automatic if choice.holds_in(config)]


def read_choices(run_path: Path) -> list[Choice]:
    """Return all logged choices, oldest first. Raise DataError if a row does not describe a setting."""
    path = run_path / CHOICES
    try:
        return list(map(_choice_of, read_rows(path)))
    except (KeyError, TypeError, AttributeError) as exc:
        raise DataError(
            f"Cannot read {path} ({exc}). Restore the file, or correct the damaged row. Each row needs the fields "
            "setting, value and reason."
        ) from exc


def _choice_of(row: Mapping[str, Any]) -> Choice:
    row = migrated_choice(row)
    return Choice(row["setting"], row["value"], row["reason"], row["kind"])


def write_learned_budget(run_path: Path, configured: int, reduced: int) -> None:
    """Store that the run uses `reduced` tokens per micro-batch for as long as its setting is `configured`."""
    fields = {"configured": configured, "max_tokens_per_micro_batch": reduced}
    write_atomic(run_path / LEARNED_BUDGETS, json.dumps(fields) + "\n")


def read_learned_budgets(run_path: Path) -> dict[int, int]:
    """Map the configured tokens per micro-batch to the reduced number. The result is empty without a reduction.

    Raises:
        DataError: the file cannot be read.
    """
    path = run_path / LEARNED_BUDGETS
    if not path.exists():
        return {}
    try:
        fields = json.loads(path.read_text(encoding="utf-8"))
        return {int(fields["configured"]): int(fields["max_tokens_per_micro_batch"])}
    except (OSError, ValueError, TypeError, KeyError) as exc:
        raise DataError(f"Cannot read {path} ({exc}). Delete it to use the configured micro-batch budget.") from exc
