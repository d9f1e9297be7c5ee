"""Atomic and durable file writes, with failures reported as StorageError."""

from __future__ import annotations

import errno
import glob
import logging
import os
import secrets
import shutil
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from io import FileIO
from pathlib import Path

from ..errors import StorageError

_LOG = logging.getLogger(__name__)

DISK_FULL = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)


@contextmanager
def storage_errors(path: Path) -> Iterator[None]:
    """Translate a failed write into a StorageError that names the path and the fix."""
    try:
        yield
    except OSError as error:
        if error.errno in DISK_FULL:
            raise StorageError(
                f"disk full while writing {path}: free some space, then continue with `quorum train --resume RUN`; "
                "everything written before is kept"
            ) from error
        if error.errno == errno.ENOENT and not path.parent.exists():
            raise StorageError(
                f"cannot write {path}: the directory {path.parent} does not exist. Check the path, and that its "
                "volume is mounted."
            ) from error
        raise StorageError(
            f"cannot write {path}: {error.strerror or error}; everything written before is kept. Check that the "
            "directory exists and is writable."
        ) from error


@contextmanager
def replacing(path: Path) -> Iterator[Path]:
    """Yield a temporary path that atomically and durably replaces `path` on exit. Raises StorageError on failure.

    Each call gets a unique temporary path, so several processes can write the same file. The last to finish wins.

    Example:
        >>> with replacing(Path("labels.parquet")) as beside:  # doctest: +SKIP
        ...     pq.write_table(table, beside)
    """
    beside = path.with_name(f".{secrets.token_hex(8)}{path.suffix}.tmp")
    with storage_errors(path):
        try:
            yield beside
            with open(beside, "rb+") as file:
                os.fsync(file.fileno())
            os.replace(beside, path)
        finally:
            beside.unlink(missing_ok=True)
        fsync_dir(path.parent)


def write_atomic(path: Path, text: str) -> None:
    """Write a text file atomically. On failure, keep the old file and raise StorageError."""
    with replacing(path) as beside:
        beside.write_text(text, encoding="utf-8")


def append(file: FileIO, data: bytes) -> None:
    """Append to an unbuffered file and fsync it. A partial write is rolled back by truncating the file.

    Raises:
        OSError: The write failed, and the file is unchanged.
    """
    end = file.seek(0, os.SEEK_END)
    try:
        rest = memoryview(data)
        while rest:
            rest = rest[file.write(rest) :]
        os.fsync(file.fileno())
    except OSError:
        file.truncate(end)
        raise


@contextmanager
def cleaning_up(path: Path) -> Iterator[None]:
    """Turn a failure to delete `path`, which is no longer needed, into a warning."""
    try:
        yield
    except OSError as error:
        _LOG.warning(
            f"Cannot delete {path} ({error.strerror or error}), which is no longer needed. On shared storage, another "
            "program may still be reading it. If it remains after the run, delete it to free the space."
        )


def remove_directory(path: Path) -> None:
    """Delete a directory, if there is one at `path`. A partly deleted directory never keeps its name.

    NFS cannot delete a directory while one of its files is open, but can rename it. Any remains are therefore left in
    `.NAME.ID.deleted.tmp` with a warning. The next call for the same path tries to delete them again.

    Raises:
        OSError: The directory could not be renamed, and is unchanged.
    """
    hidden = f".{path.name.removeprefix('.')}"
    for remains in path.parent.glob(f"{glob.escape(hidden)}.*.deleted.tmp"):
        shutil.rmtree(remains, ignore_errors=True)
    if not path.is_dir():
        return
    remains = path.rename(path.with_name(f"{hidden}.{secrets.token_hex(4)}.deleted.tmp"))
    shutil.rmtree(remains, ignore_errors=True)  # This continues past a busy file, and frees the others.
    with cleaning_up(remains):
        if remains.is_symlink():
            remains.unlink()
        elif remains.exists():
            shutil.rmtree(remains)


@contextmanager
def staging_beside(path: Path) -> Iterator[Path]:
    """Yield a temporary directory beside `path`, and remove those that killed processes of this host have left."""
    prefix = f".{path.name}.{socket.gethostname()}."
    for left in path.parent.glob(f"{glob.escape(prefix)}*.tmp"):
        pid = left.stem.removeprefix(prefix)
        if pid.isdecimal() and not Path("/proc", pid).exists():
            shutil.rmtree(left, ignore_errors=True)
    staging = path.with_name(f"{prefix}{os.getpid()}.tmp")
    staging.mkdir(parents=True, exist_ok=True)
    try:
        yield staging
    finally:
        shutil.rmtree(staging, ignore_errors=True)


def nearest_folder(path: Path) -> Path:
    """Return `path` or its nearest existing ancestor, to find the file system on which `path` would be created."""
    return next(folder for folder in (path, *path.parents) if folder.exists())


def fsync_dir(path: Path) -> None:
    """Flush a directory to disk, so that files created or renamed in it survive a crash."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def fsync_tree(folder: Path) -> None:
    """Flush a folder with all its files and subfolders to disk."""
    for path in (*folder.rglob("*"), folder):
        if path.is_dir():
            fsync_dir(path)
        else:
            with path.open("rb") as file:
                os.fsync(file.fileno())
