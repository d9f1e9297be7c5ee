"""Records the evaluation prompts and settings of each run attempt, which can change on resume.

An interrupted evaluation is resumed, and scores are compared, only between attempts for which both are the same.
"""

from __future__ import annotations

import hashlib
import json
import sys
from bisect import bisect_right
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from quorum.data.prompts.loading import PromptSet
from quorum.types import Prompt, Role

from .group_table import closed_files
from .jsonl import append_rows, is_evaluation, needs_reference, read_rows, stream_rows
from .stretches import first_graded_attempt, read_stretches

EVALUATED_ON = "evaluations.jsonl"
"""File in the run directory that gets one row at each start or restart, with hashes of the evaluation setup.

The hashes cover the prompts and the settings, and show which evaluations can be compared.
"""


def record_evaluation_settings(
    run_path: Path, incarnation: int, prompts: Sequence[Prompt], how: Any, label_free: Any = None
) -> None:
    """Record hashes of the evaluation prompts and settings, so that a change after a resume can be detected.

    `how` holds the settings and must be JSON-serializable. `incarnation` is the number of the current attempt.
    `label_free` holds further settings that affect only the metrics without ground truth, such as `eval/health`.

    Raises:
        StorageError: the write failed.
    """
    asked = hash_of_prompts(prompts)
    row = {"incarnation": incarnation, "prompts": asked, "evaluation": _hash([how, asked])}
    if label_free is not None:
        row["label_free"] = _hash(label_free)
    if row not in read_rows(run_path / EVALUATED_ON):
        append_rows(run_path / EVALUATED_ON, [row])


def hash_of_prompts(prompts: Sequence[Prompt]) -> str:
    """Hash the content of the prompts, because a different file can have the same prompt IDs."""
    return PromptSet(tuple(prompts)).content_hash()


def current_prompts_hash(run_path: Path) -> str:
    """Return the hash of the latest evaluation prompts, or an empty string if the run has recorded none."""
    rows = read_rows(run_path / EVALUATED_ON)
    return str(rows[-1].get("prompts", "")) if rows else ""


def attempts_with_prompts(run_path: Path, prompts_hash: str) -> frozenset[int]:
    """Return the attempts (starts or restarts) that evaluated the prompts with this hash."""
    rows = read_rows(run_path / EVALUATED_ON)
    return frozenset(row["incarnation"] for row in rows if row.get("prompts") == prompts_hash)


def incomparable_attempts(run_path: Path) -> frozenset[int]:
    """Return the attempts (starts or restarts) whose evaluations were generated or graded in another way than now."""
    return attempts_with_other_passes(run_path).union(range(first_graded_attempt(run_path)))


def attempts_with_other_scores(run_path: Path) -> frozenset[int]:
    """Return the attempts (starts or restarts) whose accuracy was sampled in another way, or has been graded again."""
    return attempts_with_other_sampling(run_path).union(range(last_graded_attempts(run_path).start))


def last_graded_attempts(run_path: Path) -> range:
    """Return the attempts of the latest way of grading that has covered all the evaluations stored before it.

    While a resume grades them again, or after it was interrupted, the earlier scores therefore still serve.
    """
    stretches = [stretch for stretch in read_stretches(run_path) if stretch.regrades]
    end = sys.maxsize
    if not stretches:
        return range(end)
    others = attempts_with_other_passes(run_path)
    stored = [step for step, file in closed_files(run_path, Role.EVAL).items() if file.incarnation not in others]
    rows = filter(is_evaluation, stream_rows(run_path / "metrics.jsonl", '"eval/'))
    measured = [(row.get("incarnation", 0), row["step"]) for row in rows]
    for stretch in reversed(stretches):
        attempts = range(stretch.incarnation, end)
        graded = {step for attempt, step in measured if attempt in attempts}
        if graded.issuperset(step for step in stored if step <= stretch.step):
            return attempts
        end = stretch.incarnation
    return range(end)


def attempts_with_other_passes(run_path: Path) -> frozenset[int]:
    """Return the attempts (starts or restarts) whose evaluations generated other completions than they would now."""
    return attempts_with_other_sampling(run_path) | _attempts_differing_in(run_path, "label_free")


def earlier_curves(run_path: Path) -> list[frozenset[int]]:
    """Return the attempts of each earlier way to sample the held-out prompts, oldest first."""
    others = attempts_with_other_sampling(run_path)
    starts = [stretch.incarnation for stretch in read_stretches(run_path) if stretch.regrades]
    curves: dict[tuple[str, int], set[int]] = {}
    for row in read_rows(run_path / EVALUATED_ON):
        if row["incarnation"] in others:
            grading = bisect_right(starts, row["incarnation"])
            curves.setdefault((row["evaluation"], grading), set()).add(row["incarnation"])
    latest = {sampling: attempts for (sampling, _), attempts in curves.items()}  # The last grading replaces the others.
    return list(map(frozenset, latest.values()))


def attempts_with_other_sampling(run_path: Path) -> frozenset[int]:
    """Return the attempts (starts or restarts) that measured accuracy with other prompts or sampling settings.

    Unlike `attempts_with_other_passes`, this function ignores the settings that affect only label-free metrics.
    """
    return _attempts_differing_in(run_path, "evaluation")


def current_evaluation_hash(run_path: Path, metric: str = "eval/health") -> str:
    """Return a hash of the latest evaluation prompts and of the settings that affect `metric`.

    The result is an empty string if the run has recorded no evaluation settings.
    """
    rows = read_rows(run_path / EVALUATED_ON)
    if not rows:
        return ""
    return str(rows[-1]["evaluation"] + ("" if needs_reference(metric) else rows[-1].get("label_free", "")))


def _attempts_differing_in(run_path: Path, what: str) -> frozenset[int]:
    rows = read_rows(run_path / EVALUATED_ON)
    return frozenset(row["incarnation"] for row in rows if row.get(what) != rows[-1].get(what))


def _hash(value: Any) -> str:
    return hashlib.blake2b(json.dumps(value).encode(), digest_size=8).hexdigest()
