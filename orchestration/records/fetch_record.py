"""Records that a run directory was restored from its store, and which checkpoints stayed there."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from .record_file import read_record

FILE_NAME = ".fetched.json"


@dataclass(frozen=True, slots=True)
class FetchRecord:
    """The contents of `.fetched.json`."""

    run_dir: Path | None = None
    """The directory that the fetch created, or None if it only restored lost files."""
    incarnation: int = 0
    """The run's attempt number at the fetch."""
    host: str = ""
    """The machine that made the fetch."""
    steps_left_in_store: tuple[int, ...] = ()
    """The steps of the checkpoints that were not downloaded. The run prunes them like its local ones."""


def read_fetch_record(run: Path) -> FetchRecord:
    return read_record(run / FILE_NAME, FetchRecord) or FetchRecord()
