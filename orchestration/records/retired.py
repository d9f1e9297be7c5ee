"""Records which of its checkpoints and exported files a run has deleted on purpose.

The remote copy deletes these too. It keeps any other file that is missing, because that file may have been lost.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from quorum.utils.storage import write_atomic

FILE_NAME = ".retired"


def read_retired(run: Path) -> set[str]:
    """Return the retired files and checkpoint folders, as paths relative to the run directory."""
    try:
        return set((run / FILE_NAME).read_text(encoding="utf-8").splitlines())
    except FileNotFoundError:
        return set()


def retire(run: Path, paths: Iterable[Path]) -> None:
    """Record that the run has replaced `paths`. Call this before deleting them."""
    _write(run, read_retired(run) | _names(run, paths))


def reinstate(run: Path, paths: Iterable[Path]) -> None:
    """Record that the run is about to write `paths` again."""
    _write(run, read_retired(run) - _names(run, paths))


def _names(run: Path, paths: Iterable[Path]) -> set[str]:
    return {path.relative_to(run).as_posix() for path in paths}


def _write(run: Path, names: set[str]) -> None:
    if names != read_retired(run):
        write_atomic(run / FILE_NAME, "".join(f"{name}\n" for name in sorted(names)))
