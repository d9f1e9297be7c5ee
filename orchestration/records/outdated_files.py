"""Empties a run directory whose run has continued elsewhere. Its files are kept, because they may hold other steps."""

from __future__ import annotations

import os
from itertools import count
from pathlib import Path

from quorum.utils.storage import storage_errors

from .run_dir import IN_EMPTY_DIRECTORY, OUTDATED_FOLDER

_UNFINISHED = f"{OUTDATED_FOLDER}/unfinished"


def set_aside(run: Path) -> Path:
    """Move the run's files into a new subfolder, and return it. The directory stays, as it may be a mount point."""
    folder = run / _UNFINISHED
    with storage_errors(run):
        folder.mkdir(parents=True, exist_ok=True)
        names = set(os.listdir(run)) - IN_EMPTY_DIRECTORY
        for name in sorted(names, key=lambda name: name != "run.json"):  # A part of the files must not count as a run.
            (run / name).rename(folder / name)
        numbered = (folder.with_name(str(number)) for number in count(1))
        return folder.rename(next(path for path in numbered if not path.exists()))


def is_partly_set_aside(run: Path) -> bool:
    """Return whether a call of `set_aside` was interrupted. Another call completes it."""
    return (run / _UNFINISHED / "run.json").exists()
