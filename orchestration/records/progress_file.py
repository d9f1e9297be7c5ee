"""The file through which a live run shows its progress to other processes, such as `quorum status`."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from pydantic import BaseModel

PROGRESS_FILE = ".progress.json"
"""The leading dot keeps the file out of the copy at `run.copy_to`."""


class RunProgress(BaseModel):
    """A run's latest progress line, its number of completed steps and its estimated time left."""

    text: str = ""
    steps_done: int = 0
    seconds_left: float | None = None


def write_progress(run: Path, progress: RunProgress) -> None:
    """Replace the file if possible. It is not synced to disk, because that could wait for a whole checkpoint."""
    temporary = run / f"{PROGRESS_FILE}.tmp"
    with suppress(OSError):
        temporary.unlink(missing_ok=True)  # A leftover symlink would redirect the write.
        temporary.write_text(progress.model_dump_json(), encoding="utf-8")
        temporary.replace(run / PROGRESS_FILE)


def read_progress(run: Path) -> RunProgress:
    """Return the run's progress, which is empty if unreadable. A killed run leaves an outdated file behind."""
    try:
        return RunProgress.model_validate_json((run / PROGRESS_FILE).read_bytes())
    except (OSError, ValueError):
        return RunProgress()


def remove_progress(run: Path) -> None:
    with suppress(OSError):
        (run / PROGRESS_FILE).unlink()
