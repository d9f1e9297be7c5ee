"""Remembers the options of a run's latest review, and describes that review for the report."""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from quorum.orchestration.records.review_conclusion import CONCLUSION_FILE, JUDGEMENTS_FILE, current_conclusion
from quorum.orchestration.records.run_reader import RunReader

from ...errors import StorageError
from ...utils.storage import write_atomic
from ...utils.terminal import shell_quote
from ..evaluation import model_name

REQUEST_FILE = "review/.request.json"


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


def describe_review(run: Path, start_step: int) -> list[str]:
    """Return the latest review's conclusion, or point to the review if judgements were added after it.

    `start_step` is the number of steps that the run has inherited as a fork.
    """
    if not (run / JUDGEMENTS_FILE).is_file():
        return []
    conclusion = current_conclusion(run)
    if text := conclusion.get("text"):
        return [*describe_fork_baseline(start_step, conclusion.get("baseline_step", 0)), str(text)]
    return [f"This run has judgements from a review. To see their result, repeat `quorum review {shell_quote(run)}`."]


def describe_fork_baseline(start_step: int, baseline_step: int) -> list[str]:
    """Say so if a fork's review compares with a model from before the `start_step` steps that it has inherited."""
    if baseline_step >= start_step:
        return []
    return [
        f"The review compares the fork with {model_name(baseline_step)}. Its result includes the parent's training, up "
        f"to step {start_step}, so it does not show what the fork added."
    ]
