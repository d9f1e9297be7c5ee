"""Reads and writes crash-safe JSON Lines files, including `ledger.jsonl`, which records what a run trained on.

Every append is fsynced. Readers ignore a partly written last line, and the next writer truncates it.
"""

from __future__ import annotations

import io
import json
import mmap
import os
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from quorum.types import EndState, GroupKey, Role
from quorum.utils.storage import append, storage_errors

from .run_end import final_step
from .stretches import read_stretches

Row = Mapping[str, Any]
PLACE = ("step", "branch", "incarnation")
BY_SOURCE = "eval/by_source/"
"""The prefix of the metrics that give the accuracy on a single evaluation set."""
_EVALUATION_MARKER = "eval/agreement_mean"
_BLOCK_BYTES = 1 << 16
_GROUND_TRUTH_METRICS = (
    "average_accuracy",
    "majority_accuracy",
    "pass_accuracy",
    "greedy_accuracy",
    "reference_similarity",
    "generation_verification_gap",
    "num_prompts",
    "completion_tokens_mean",
)


def append_rows(path: Path, rows: Iterable[Mapping[str, Any]]) -> None:
    """Append rows to a JSON Lines file and fsync. Raises StorageError if the write fails.

    NaN and infinity are written as null, because JSON cannot represent them.
    """
    data = "".join(map(_line, rows)).encode()
    with storage_errors(path), open(path, "ab+", buffering=0) as file:
        file.truncate(_complete_lines_length(file.fileno()))
        append(file, data)


def read_rows(path: Path) -> list[dict[str, Any]]:
    """Return all complete rows of a JSON Lines file, or an empty list if the file does not exist."""
    return list(stream_rows(path))


def stream_rows(path: Path, mark: str = "") -> Iterator[dict[str, Any]]:
    """Yield the complete rows of a JSON Lines file lazily. If `mark` is set, parse only the lines that contain it."""
    return (row for _, row in rows_from(path, 0, mark))


def rows_from(path: Path, start: int, mark: str = "") -> Iterator[tuple[int, dict[str, Any]]]:
    """Yield (offset of the next line, row) for each complete row, starting at byte offset `start`.

    Lines that are not JSON objects, lines without the substring `mark` and an unfinished last line are skipped.
    """
    if not path.is_file():
        return
    for end, line in _marked_lines(path, start, mark.encode()):
        try:
            row = json.loads(line)
        except ValueError:
            continue
        if isinstance(row, dict):
            yield end, row


def _marked_lines(path: Path, start: int, mark: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield (offset of the next line, line) for each complete line that contains `mark`.

    The file is searched in blocks of whole lines, which is faster than searching each line.
    """
    with open(path, "rb") as file:
        file.seek(start)
        while block := file.read(_BLOCK_BYTES) + file.readline():
            end = start
            for line in io.BytesIO(block) if mark in block else ():
                end += len(line)
                if mark in line and line.endswith(b"\n"):
                    yield end, line
            if not block.endswith(b"\n"):  # The writer may finish this line before the next read.
                return
            start += len(block)


class RowTail:
    """Follows a JSON Lines file that another process appends to, like `tail -f`."""

    def __init__(self, path: Path) -> None:
        self._path, self._end = path, 0

    def new(self) -> Iterator[dict[str, Any]]:
        """Yield the complete rows that were appended since the previous call."""
        for end, row in rows_from(self._path, self._end):
            self._end = end
            yield row


def read_last_rows(path: Path, num_bytes: int) -> list[dict[str, Any]]:
    """Return the complete rows in the last `num_bytes` of a file, or an empty list if the file does not exist."""
    start = max(0, path.stat().st_size - num_bytes) if path.is_file() else 0
    return [row for _, row in rows_from(path, start)]


def supersession(row: Row) -> tuple[int, int]:
    """Return a row's (number of rollbacks, number of restarts), which shows how recently the row was written.

    A restart or rollback can write the same step again. Only the step's rows with the highest pair are then valid.
    """
    return int(row.get("branch", 0)), int(row.get("incarnation", 0))


def is_evaluation(row: Row) -> bool:
    """Return whether a metrics row comes from an evaluation, as opposed to a training step.

    In an evaluation row, `step` is the number of training steps completed before the evaluation.
    """
    return _EVALUATION_MARKER in row


def supersession_fields(row: Row) -> dict[str, Any]:
    """Return only those fields of a log row that are needed to decide whether the row is obsolete.

    These are its step, its rollback and restart counts, and the field that marks evaluation rows.
    """
    return {key: row[key] for key in (*PLACE, _EVALUATION_MARKER) if key in row}


def needs_reference(name: str) -> bool:
    """Return whether the named metric is computed from ground truth, which label-free components must not see."""
    stage, _, what = name.partition("/")
    return stage == "audit" or name.startswith(BY_SOURCE) or (stage == "eval" and what in _GROUND_TRUTH_METRICS)


def current_rows(rows: Iterable[Row]) -> dict[int, list[Row]]:
    """Drop the rows that a restart or rollback has made obsolete, and group the rest by step in ascending order.

    These rules apply:

    - If a step was written several times, only the rows from the last time are kept, in their original order. The last
      time has the highest rollback number (`branch`), and then the highest attempt number (`incarnation`).
    - A rollback to step N makes all earlier-written rows for step N and later obsolete, even before the run has
      repeated those steps.
    - Evaluation rows and training rows never replace each other. For example, a finished run of N steps has an
      evaluation row numbered N. Extending the run adds a training row numbered N, and both rows are kept.
    """
    rows = list(rows)
    begins: dict[int, int] = {}
    newest: dict[tuple[int, bool], tuple[int, int]] = {}
    for row in rows:
        held, place = supersession(row), (row["step"], is_evaluation(row))
        step: int = row["step"]
        begins[held[0]] = min(step, begins.get(held[0], step))
        newest[place] = max(newest.get(place, held), held)
    found: dict[int, list[Row]] = {}
    for row in rows:
        held, step = supersession(row), row["step"]
        is_over = any(branch > held[0] and begin <= step for branch, begin in begins.items())
        if not is_over and held == newest[step, is_evaluation(row)]:
            found.setdefault(step, []).append(row)
    return dict(sorted(found.items()))


def as_fields(row: Row) -> dict[str, Any]:
    """Convert a JSON row to dataclass keyword arguments by turning its lists into tuples."""
    return {name: tuple(value) if isinstance(value, list) else value for name, value in row.items()}


def _complete_lines_length(descriptor: int) -> int:
    """Return the length of the file in bytes, up to and including its last newline."""
    if not os.fstat(descriptor).st_size:
        return 0
    with mmap.mmap(descriptor, 0, access=mmap.ACCESS_READ) as held:
        return held.rfind(b"\n") + 1


def _line(row: Mapping[str, Any]) -> str:
    standard = json.loads(json.dumps(row), parse_constant=lambda name: None)
    return json.dumps(standard, ensure_ascii=False) + "\n"


# ---- The ledger has one row for the outcome of each training group. Two runs with equal ledgers trained on the same
# tokens and rewards.

FILE_NAME = "ledger.jsonl"


@dataclass(frozen=True, slots=True, kw_only=True)
class LedgerRow:
    """One row of `ledger.jsonl`: what happened to one prompt's completions, with hashes of their tokens and rewards.

    Sampler IDs, retry counts and times are omitted, because they may differ between otherwise identical runs.
    """

    branch: int
    group_id: int
    step: int
    end_state: EndState
    versions: tuple[int, ...]
    """The policy versions that generated the group's tokens."""
    tokens_hash: str
    """Hash of the group's tokens and log-probabilities, from `RolloutGroup.content_hash`."""
    reward_hash: str
    """A hash of the completions' rewards and training mask. It is empty if the completions were dropped."""
    prompt_id: str


class Ledger:
    """Writes `ledger.jsonl`, which records for each training prompt whether its completions were trained on.

    If a restart repeats a step, the step's rows are appended again and readers use only the newer ones.
    """

    def __init__(self, run_path: Path, incarnation: int) -> None:
        self._path = run_path / FILE_NAME
        self._incarnation = incarnation

    def append(self, rows: Sequence[LedgerRow]) -> None:
        """Append a step's rows and fsync. Raises StorageError if the write fails."""
        names = LedgerRow.__dataclass_fields__  # `asdict` would copy every value, which is slow.
        values = ({name: getattr(row, name) for name in names} for row in rows)
        append_rows(self._path, ({**one, "incarnation": self._incarnation} for one in values))


def quarantined_groups(run_path: Path, branch: int, prompts_per_step: int) -> list[GroupKey]:
    """Return the keys of the training prompts that a resumed run must skip, because samplers kept failing on them.

    Only failures since rollback number `branch` and in the current stretch count. If all `prompts_per_step` prompts of
    a step failed, the samplers were the more likely cause. Those prompts are not returned, so they are tried again.
    """
    since = max((stretch.incarnation for stretch in read_stretches(run_path)), default=0)
    rows = [row for row in stream_rows(run_path / FILE_NAME, EndState.QUARANTINED) if row["branch"] == branch]
    rows = [row for row in rows if row["incarnation"] >= since]
    counts = Counter((row["incarnation"], row["step"]) for row in rows)
    own = [row["group_id"] for row in rows if counts[row["incarnation"], row["step"]] < prompts_per_step]
    return [GroupKey(branch, Role.TRAIN, group_id) for group_id in dict.fromkeys(own)]


def read_ledger(run_path: str | Path, steps: range | None = None) -> list[LedgerRow]:
    """Read `ledger.jsonl`, which records what happened to each training prompt's completions (a "group").

    The rows are ordered by the number of rollbacks before them, and then by group ID.

    If a restart recorded a group again, the newest row is returned. A partly written last line is ignored.

    Args:
        steps: return only the groups that ended in these steps, or all groups if None.
    """
    best: dict[tuple[int, int], tuple[int, LedgerRow]] = {}
    stretches = read_stretches(run_path)
    end = final_step(run_path)
    last_branch = (
        0 if end is None else max((row["branch"] for row in stream_rows(Path(run_path) / FILE_NAME)), default=0)
    )
    for fields in stream_rows(Path(run_path) / FILE_NAME):
        incarnation = fields.pop("incarnation")
        if any(incarnation < stretch.incarnation and fields["step"] >= stretch.step for stretch in stretches):
            continue  # With another batch size, the stretch may never record this group again.
        if end is not None and fields["step"] >= end and fields["branch"] == last_branch:
            continue
        if steps is not None and fields["step"] not in steps:
            best.pop((fields["branch"], fields["group_id"]), None)
            continue
        row = LedgerRow(**as_fields(fields | {"end_state": EndState(fields["end_state"])}))
        key = (row.branch, row.group_id)
        if key not in best or best[key][0] <= incarnation:
            best[key] = (incarnation, row)
    return [best[key][1] for key in sorted(best)]
