"""Stores the conclusion of a run's latest review, which the report and the model card repeat."""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from quorum.errors import StorageError
from quorum.utils.storage import write_atomic

JUDGEMENTS_FILE, CONCLUSION_FILE = "review/judgements.jsonl", "review/.conclusion.json"
"""The second file is only a cache, which every review rebuilds from the first."""
OPENING = "The latest review judged"
"""The first words of every conclusion."""


def store_conclusion(run: Path, text: str, count: int, verified_steps: Sequence[int] = (), baseline: int = 0) -> None:
    """Store the conclusion of a review of `count` prompts. Do nothing if the run has no judgements or is read-only.

    `verified_steps` names the models whose answers to enough held-out prompts were judged. `baseline` is the step of
    the model with which the others were compared.
    """
    with suppress(OSError, StorageError):
        record = {"text": text, "count": count, "judgements_bytes": (run / JUDGEMENTS_FILE).stat().st_size}
        record |= {"verified_steps": list(verified_steps), "baseline_step": baseline}
        write_atomic(run / CONCLUSION_FILE, json.dumps(record) + "\n")


def current_conclusion(run: Path) -> dict[str, Any]:
    """Return the stored conclusion, or {} if there is none or judgements were added after it."""
    with suppress(OSError, ValueError, KeyError, TypeError):
        record = dict(json.loads((run / CONCLUSION_FILE).read_bytes()))
        if record["judgements_bytes"] == (run / JUDGEMENTS_FILE).stat().st_size:
            return record
    return {}


def is_reviewed(run: Path, step: int) -> bool:
    """Return whether the latest review is finished, and has judged the model after `step` steps on held-out prompts."""
    return step in current_conclusion(run).get("verified_steps", ())
