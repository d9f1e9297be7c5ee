"""Tells whether a checkpoint has all its files, and whether another command or run uses them."""

from __future__ import annotations

import fcntl
import json
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from quorum.learner.checkpoint import DIRECTORY, MANIFEST

STATE_FILE = "state.json"
UPLOAD_LINKS = ".copying"
"""The folder of a run that holds hard links to the files being uploaded, in case the run deletes the originals."""


def has_all_files(checkpoint: Path) -> bool:
    """Return whether every file that a checkpoint's manifests list exists. The contents are not checked."""
    manifest, learner = checkpoint / MANIFEST, checkpoint / DIRECTORY
    files = [checkpoint / STATE_FILE]
    try:
        if manifest.exists():
            files += [checkpoint / name for name in json.loads(manifest.read_bytes())]
        if learner.exists():
            files += [learner / name for name in json.loads((learner / MANIFEST).read_bytes())["files"]]
    except (OSError, ValueError, TypeError, KeyError):
        return False
    return all(file.is_file() for file in files)


def is_shared(checkpoint: Path) -> bool:
    """Return whether another run has hard links to a checkpoint, so that pruning it frees no space."""
    in_upload = checkpoint.parents[1] / UPLOAD_LINKS / checkpoint.name / STATE_FILE
    try:
        return (checkpoint / STATE_FILE).stat().st_nlink > 1 + in_upload.exists()
    except OSError:
        return False


@contextmanager
def being_read(checkpoint: Path) -> Iterator[None]:
    """Keep a live run from pruning `checkpoint` during the `with` block."""
    with ExitStack() as opened:
        with suppress(OSError):  # No run can be live on a file system without locks.
            file = opened.enter_context(open(checkpoint / STATE_FILE, "rb"))
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        yield


def is_being_read(checkpoint: Path) -> bool:
    """Return whether a command holds `checkpoint` with `being_read`."""
    try:
        with open(checkpoint / STATE_FILE, "rb+") as file:  # NFS locks a file exclusively only if it is writable.
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False
