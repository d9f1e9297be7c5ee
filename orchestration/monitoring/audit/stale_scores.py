"""Finds the scores that were computed from other answers or by other rules than now, and sets them aside."""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path

from quorum.data.ground_truth.references import References
from quorum.types import Role
from quorum.utils.storage import replacing, storage_errors

from ...records.evaluation_identity import attempts_with_prompts
from ...records.group_table import GroupFile, closed_files
from ...records.jsonl import Row, append_rows, stream_rows
from ...records.stretches import first_graded_attempt
from .protocol import ANSWERS_HASH, FILES, GRADING, PROMPTS_FILE, THRESHOLDS_FILE


def stale_files(run_dir: Path, role: Role, references: References, held_out_hash: str) -> list[GroupFile]:
    """Return the group files whose stored scores were computed from other answers than `references`, or by other rules.

    Only evaluations on the prompts with `held_out_hash` count, because other prompts may share their IDs. Those of
    other rules do not count either, because the driver extracts their answers again and stores them as new files.
    """
    files, grading = list(closed_files(run_dir, role).values()), first_graded_attempt(run_dir)
    if role is Role.EVAL:
        attempts = attempts_with_prompts(run_dir, held_out_hash)
        files = [file for file in files if file.incarnation in attempts and file.incarnation >= grading]
    rows = stream_rows(run_dir / "audit" / FILES[role])
    scored_with = {_place(row): (row.get(ANSWERS_HASH), row.get(GRADING, 0)) for row in rows}
    current = references.content_hash, grading
    return [file for file in files if scored_with.get(_place(file._asdict()), current) != current]


def remove_scores(run_dir: Path, role: Role, files: Collection[GroupFile]) -> None:
    """Move the rows of these group files to `audit/superseded/`, so that the audit scores them again."""
    places = {_place(file._asdict()) for file in files}
    archive = run_dir / "audit" / "superseded"
    with storage_errors(archive):
        archive.mkdir(exist_ok=True)
    # The file that marks a step as scored comes last, so that the next resume completes an interrupted removal.
    for name in (PROMPTS_FILE, THRESHOLDS_FILE, FILES[role]):
        path = run_dir / "audit" / name
        kept, stale = list[Row](), list[Row]()
        for row in stream_rows(path):
            is_stale = row.get("role", role.value) == role.value and _place(row) in places
            (stale if is_stale else kept).append(row)
        append_rows(archive / name, stale)
        with replacing(path) as temporary:
            append_rows(temporary, kept)


def _place(row: Row) -> tuple[int, ...]:
    return row["step"], row["branch"], row["incarnation"]
