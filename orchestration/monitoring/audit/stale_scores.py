"""Finds and removes the scores that were computed from other ground-truth answers than the current ones."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from pathlib import Path

from quorum.data.ground_truth.references import References
from quorum.types import Role
from quorum.utils.storage import replacing

from ...records.evaluation_identity import attempts_with_prompts
from ...records.group_table import GroupFile, closed_files, read_file
from ...records.jsonl import Row, append_rows, read_rows, stream_rows
from .protocol import ANSWERS_HASH, FILES, PROMPTS_FILE, THRESHOLDS_FILE


def stale_files(run_dir: Path, role: Role, references: References, held_out_hash: str) -> list[GroupFile]:
    """Return the group files whose stored scores were computed from other answers than `references`.

    Only evaluations on the prompts with `held_out_hash` count, because other prompts may share their IDs.
    """
    files = list(closed_files(run_dir, role).values())
    if role is Role.EVAL:
        attempts = attempts_with_prompts(run_dir, held_out_hash)
        files = [file for file in files if file.incarnation in attempts]
    rows = {_place(row): row for row in stream_rows(run_dir / "audit" / FILES[role])}
    scored = {file: rows[_place(file._asdict())] for file in files if _place(file._asdict()) in rows}
    stale = [file for file, row in scored.items() if row.get(ANSWERS_HASH) not in (None, references.content_hash)]
    without_hash = {file: row for file, row in scored.items() if ANSWERS_HASH not in row}
    if role is Role.EVAL and without_hash:
        stale += _stale_without_hash(run_dir, without_hash, references)
    return stale


def _stale_without_hash(run_dir: Path, scored: Mapping[GroupFile, Row], references: References) -> Iterable[GroupFile]:
    """Check evaluations that an earlier release scored. It stored each prompt's first answer, but no hash."""
    answers: dict[tuple[int, ...], dict[str, str]] = {}
    for row in stream_rows(run_dir / "audit" / PROMPTS_FILE):
        if row["role"] == Role.EVAL.value:
            answers.setdefault(_place(row), {})[row["prompt_id"]] = row["reference"]
    for file, result in scored.items():
        used = answers.get(_place(result), {})
        groups = read_file(file.path, ["prompt_id", "answers"]).to_pylist()
        answered = {one["prompt_id"] for one in groups if one["answers"] and references.get(one["prompt_id"])}
        has_more = len(answered) > len(used) + result.get("num_unusable_references", 0)
        if has_more or any(references.get(prompt_id) != answer for prompt_id, answer in used.items()):
            yield file


def remove_scores(run_dir: Path, role: Role, files: Collection[GroupFile]) -> None:
    """Remove the rows of these group files from `audit/`, so that the audit scores them again."""
    places = {_place(file._asdict()) for file in files}
    # The file that marks a step as scored comes last, so that the next resume completes an interrupted removal.
    for name in (PROMPTS_FILE, THRESHOLDS_FILE, FILES[role]):
        path = run_dir / "audit" / name
        kept = [
            row for row in read_rows(path) if row.get("role", role.value) != role.value or _place(row) not in places
        ]
        with replacing(path) as temporary:
            append_rows(temporary, kept)


def _place(row: Row) -> tuple[int, ...]:
    return row["step"], row["branch"], row["incarnation"]
