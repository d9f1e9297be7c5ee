"""Stores the conclusion of a run's latest review, so that the report can repeat it without running a vote or model."""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from quorum.orchestration.records.run_reader import RunReader

from ...errors import StorageError
from ...utils.storage import write_atomic
from ...utils.terminal import shell_quote

JUDGEMENTS_FILE, CONCLUSION_FILE = "review/judgements.jsonl", "review/.conclusion.json"
"""The second file is only a cache, which every review rebuilds from the first."""
REQUEST_FILE = "review/.request.json"


def store_conclusion(run: Path, text: str, count: int, verified_steps: Sequence[int] = ()) -> None:
    """Store the conclusion of a review of `count` prompts. Do nothing if the run has no judgements or is read-only.

    `verified_steps` names the models whose answers to enough held-out prompts were judged.
    """
    with suppress(OSError, StorageError):
        record = {"text": text, "count": count, "judgements_bytes": (run / JUDGEMENTS_FILE).stat().st_size}
        record["verified_steps"] = list(verified_steps)
        write_atomic(run / CONCLUSION_FILE, json.dumps(record) + "\n")


def store_request(run: Path, prompts: str | None, count: int, steps: Sequence[int]) -> None:
    """Store the options of a review, so that the command continues it without them. A read-only run stores nothing."""
    with suppress(OSError, StorageError):
        (run / REQUEST_FILE).parent.mkdir(exist_ok=True)
        record = {"prompts": prompts, "count": count, "steps": list(steps), "judged_step": RunReader(run).judged_step}
        write_atomic(run / REQUEST_FILE, json.dumps(record) + "\n")


def last_request(run: Path, prompts: str | None) -> tuple[int | None, list[int]]:
    """Return the count and the named steps of the latest review of `prompts`. The steps lapse with a new model."""
    with suppress(OSError, ValueError, KeyError, TypeError):
        record = json.loads((run / REQUEST_FILE).read_bytes())
        if record["prompts"] != prompts:
            return None, []
        is_same_model = record["judged_step"] == RunReader(run).judged_step
        return int(record["count"]), list(map(int, record["steps"])) if is_same_model else []
    with suppress(OSError, ValueError, KeyError, TypeError):
        return int(json.loads((run / CONCLUSION_FILE).read_bytes())["count"]), []
    return None, []


def is_reviewed(run: Path, step: int) -> bool:
    """Return whether the latest review is finished, and has judged the model after `step` steps on held-out prompts."""
    return step in _current_conclusion(run).get("verified_steps", ())


def _current_conclusion(run: Path) -> dict[str, Any]:
    """Return the stored conclusion, or {} if there is none or judgements were added after it."""
    with suppress(OSError, ValueError, KeyError, TypeError):
        record = dict(json.loads((run / CONCLUSION_FILE).read_bytes()))
        if record["judgements_bytes"] == (run / JUDGEMENTS_FILE).stat().st_size:
            return record
    return {}


def describe_review(run: Path) -> list[str]:
    """Return the latest review's conclusion, or point to the review if judgements were added after it."""
    if not (run / JUDGEMENTS_FILE).is_file():
        return []
    if text := _current_conclusion(run).get("text"):
        return [str(text)]
    return [f"This run has judgements from a review. To see their result, repeat `quorum review {shell_quote(run)}`."]


def describe_fork_baseline(start_step: int) -> str:
    """Say what the review of a fork compares. The fork has inherited `start_step` steps."""
    return (
        "The review compares the fork with the base model. Its result includes the parent's training, up to step "
        f"{start_step}, so it does not show what the fork added."
    )
