"""Provides the temporary folders of a fork, which vanish even if the process is killed."""

from __future__ import annotations

import fcntl
import glob
import os
import secrets
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from quorum.host.machine import copy_environment
from quorum.host.scratch import is_writable
from quorum.utils.storage import storage_errors

from .run_dir import FORK_FOLDER, is_locked

_REMOVE_AFTER_INPUT = 'read -r line; rm -rf -- "$0"'
_END_SECONDS = 10.0


@contextmanager
def folder_beside(path: Path) -> Iterator[Path]:
    """Yield an empty folder beside `path`, or in the system's temporary folder if that place is read-only."""
    parent = path.parent if is_writable(path.parent) else Path(tempfile.gettempdir())
    with _temporary_folder(parent, f".{path.name}{FORK_FOLDER}", path) as folder:
        yield folder


@contextmanager
def folder_on_disk_of(path: Path) -> Iterator[Path]:
    """Yield an empty folder whose files can be renamed into `path`. An existing `path` may be a mount point."""
    if not path.exists():
        with folder_beside(path) as folder:
            yield folder
        return
    try:
        with _temporary_folder(path / FORK_FOLDER, "files", path) as folder:
            yield folder
    finally:
        with suppress(OSError):  # Another fork may be using it.
            (path / FORK_FOLDER).rmdir()


@contextmanager
def _temporary_folder(parent: Path, prefix: str, fork: Path) -> Iterator[Path]:
    """Yield a new locked folder, after removing the unlocked ones that a failed machine has left."""
    for left in parent.glob(f"{glob.escape(prefix)}.{'[0-9a-f]' * 8}"):
        if not is_locked(left):
            shutil.rmtree(left, ignore_errors=True)
    folder = parent / f"{prefix}.{secrets.token_hex(4)}"
    with ExitStack() as cleanup:
        with storage_errors(fork):
            cleanup.enter_context(_removed_at_end(folder))
            folder.mkdir(parents=True)
            lock = cleanup.enter_context(open(folder / "lock", "wb"))
        with suppress(OSError):  # The start of the run reports a file system without locks.
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        yield folder


@contextmanager
def _removed_at_end(folder: Path) -> Iterator[None]:
    """Remove `folder` after the `with` block. A shell does it if this process dies first, which closes the pipe."""
    command = ["/bin/sh", "-c", _REMOVE_AFTER_INPUT, os.fspath(folder)]
    shell = subprocess.Popen(command, stdin=subprocess.PIPE, env=copy_environment(), start_new_session=True)
    try:
        yield
    finally:
        shutil.rmtree(folder, ignore_errors=True)
        shell.kill()
        shell.communicate(timeout=_END_SECONDS)
