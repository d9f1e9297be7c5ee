"""Stores which model a run with `checkpoint.export=best` has written to `model/`, and why."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from quorum.utils.storage import storage_errors

from .record_file import read_record, write_record
from .retired import reinstate, retire

FILE_NAME = "selection.json"
ACCURACY = "accuracy"
"""The basis of a selection that combines the scores against ground truth."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Selection:
    """The best of a run's evaluated models."""

    step: int
    """The number of steps that trained the model. 0 is the base model."""
    basis: str
    """The measure that ranked the candidates: `ACCURACY`, or the name of one metric."""
    candidates: list[int]
    """The steps of all compared models, in ascending order. The first is the baseline."""
    ruled_out: dict[int, str]
    """The reason for excluding a candidate, by step."""
    stop_reason: str = ""
    """The sign of collapse that ended training early, if any."""


def write_selection(run_path: Path, selection: Selection | None) -> None:
    """Record the selection that `model/` holds. None records that it holds the last weights."""
    path = run_path / FILE_NAME
    if selection is None:
        if path.exists():
            retire(run_path, [path])
            with storage_errors(path):
                path.unlink()
    else:
        reinstate(run_path, [path])
        write_record(path, selection)


def read_selection(run_path: Path) -> Selection | None:
    """Return the selection that `model/` holds, or None if the run made none. Raise DataError for a damaged file."""
    return read_record(run_path / FILE_NAME, Selection)
