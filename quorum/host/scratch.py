"""Provides private folders for temporary files, and keeps the paths of Unix sockets short enough."""

from __future__ import annotations

import hashlib
import os
import stat
import tempfile
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

SHORT_FOLDERS = ("/tmp", "/var/tmp", "/dev/shm")
"""The places for files that need a short path, in order of preference."""
MAX_TEMPORARY_BYTES = 39
"""The longest usable path of a temporary directory.

Linux limits a socket's path to 107 bytes. Ray appends up to 68 bytes, and a sampler's vLLM engine appends 61.
"""


def is_writable(path: Path) -> bool:
    """Return whether this user can write into the folder `path`, or can create it."""
    existing = next(folder for folder in (path, *path.absolute().parents) if os.path.lexists(folder))
    return os.path.isdir(existing) and os.access(existing, os.W_OK | os.X_OK)


def private_folder(parents: Iterable[str]) -> Path:
    """Return the folder `quorum-UID` in the first of `parents` that can hold it. Only this user can enter the folder.

    Its name is predictable, so a folder or link that another user has put there is skipped.

    Raises:
        OSError: none of `parents` can hold the folder.
    """
    tried = []
    for parent in parents:
        folder = Path(parent, f"quorum-{os.getuid()}")
        tried.append(parent)
        with suppress(OSError):
            folder.mkdir(mode=0o700, exist_ok=True)
            status = folder.lstat()
            if stat.S_ISDIR(status.st_mode) and status.st_uid == os.getuid():
                folder.chmod(0o700)
                return folder
    raise OSError(f"no private folder can be created in {', '.join(tried)}")


def repair_temporary_directories() -> None:
    """Make TMPDIR and RAY_TMPDIR usable for sockets, in this process and its children.

    A long path is replaced with a short link to the same folder. The files thus stay where the scheduler wants them.
    A path that cannot be repaired stays unchanged, and the checks before a run report it.
    """
    named = os.environ.get("TMPDIR")
    if named is not None and not (os.path.isdir(named) and is_writable(Path(named))):
        with suppress(OSError):  # Python skips an unusable TMPDIR, but Ray and vLLM would fail.
            os.environ["TMPDIR"] = tempfile.gettempdir()
    for variable in ("TMPDIR", "RAY_TMPDIR"):
        folder = os.environ.get(variable, "")
        if len(os.fsencode(folder)) > MAX_TEMPORARY_BYTES:
            with suppress(OSError):
                os.environ[variable] = str(_short_link(Path(folder).absolute()))
                tempfile.tempdir = None if tempfile.tempdir == folder else tempfile.tempdir


def _short_link(target: Path) -> Path:
    """Return a link to the folder `target` that has a short path. The same target always gets the same link."""
    target.mkdir(parents=True, exist_ok=True)
    digest = hashlib.sha256(os.fsencode(target)).hexdigest()
    link = private_folder(SHORT_FOLDERS) / digest[:10]
    if link.is_symlink():
        return link
    for earlier in link.parent.iterdir():
        if earlier.is_symlink() and not os.path.exists(earlier):  # The scheduler has removed that job's folder.
            earlier.unlink(missing_ok=True)
    with suppress(FileExistsError):  # Another process of the same job was faster.
        link.symlink_to(target)
    return link
