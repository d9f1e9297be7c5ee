"""Stores the conclusion of a run's latest review, so that the report can repeat it without running a vote or model."""

from __future__ import annotations

import json
from contextlib import suppress
from pathlib import Path

from ...errors import StorageError
from ...utils.storage import write_atomic
from ...utils.terminal import shell_quote

JUDGEMENTS_FILE, CONCLUSION_FILE = "review/judgements.jsonl", "review/.conclusion.json"
"""The second file is only a cache, which every review rebuilds from the first."""


def store_conclusion(run: Path, text: str, count: int) -> None:
    """Store the conclusion of a review of `count` prompts. Do nothing if the run has no judgements or is read-only."""
    with suppress(OSError, StorageError):
        record = {"text": text, "count": count, "judgements_bytes": (run / JUDGEMENTS_FILE).stat().st_size}
        write_atomic(run / CONCLUSION_FILE, json.dumps(record) + "\n")


def finished_count(run: Path) -> int | None:
    """Return the number of prompts that the run's latest finished review asked for, or None if it has none."""
    with suppress(OSError, ValueError, KeyError, TypeError):
        return int(json.loads((run / CONCLUSION_FILE).read_text(encoding="utf-8"))["count"])
    return None


def describe_review(run: Path) -> list[str]:
    """Return the latest review's conclusion, or point to the review if judgements were added after it."""
    if not (run / JUDGEMENTS_FILE).is_file():
        return []
    with suppress(OSError, ValueError, KeyError, TypeError):
        record = json.loads((run / CONCLUSION_FILE).read_text(encoding="utf-8"))
        if record["judgements_bytes"] == (run / JUDGEMENTS_FILE).stat().st_size:
            return [str(record["text"])]
    return [f"This run has judgements from a review. To see their result, repeat `quorum review {shell_quote(run)}`."]
