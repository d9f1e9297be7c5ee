"""Stores a growing file in parts, because an object store cannot append.

The first part has the file's own name. A later part is `log_parts/NAME/OFFSET`, where OFFSET is its position in the
file. The parts are joined when the run ends.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import IO

from .owned_store import OwnedStore
from .store import OnProgress

FOLDER = "log_parts"
MIN_PART_BYTES = 1 << 18
"""A smaller last part is uploaded again with the new bytes, so that a long run does not leave countless objects."""
MAX_PART_BYTES = 1 << 26
"""The most new bytes in one part. They are held in memory."""
_COMPARED_BYTES = 4096
"""A local file counts as continuing the stored one if this many bytes match at the stored file's end."""
_TEXT = (".jsonl", ".log")


def is_log(name: str) -> bool:
    """Return whether a run only appends to the file `name`."""
    return name.endswith((*_TEXT, ".arrow")) or ".tfevents." in name


def part_names(name: str, sizes: Mapping[str, int]) -> list[str]:
    """Return the objects that make up the file `name`, in order. `sizes` lists the store."""
    names, end = [name], sizes[name]
    while end and sizes.get(part := _part_name(name, end)):
        names.append(part)
        end += sizes[part]
    return names


def file_of(part: str) -> str:
    """Return the name of the file to which a stored object belongs."""
    return part.removeprefix(f"{FOLDER}/").rpartition("/")[0] if part.startswith(f"{FOLDER}/") else part


def _part_name(name: str, offset: int) -> str:
    return f"{FOLDER}/{name}/{offset:015d}" if offset else name


def join_parts(folder: Path, names: Iterable[str]) -> None:
    """Append the downloaded parts in `folder` to the files `names`, and delete the parts."""
    for name in filter(is_log, names):
        with open(folder / name, "ab") as whole:
            for part in sorted((folder / FOLDER / name).glob("*")):
                if part.name == f"{whole.tell():015d}":
                    whole.write(part.read_bytes())
    shutil.rmtree(folder / FOLDER, ignore_errors=True)


class RemoteLog:
    """The remote copy of one growing file."""

    def __init__(self, store: OwnedStore, name: str, sizes: Mapping[str, int], on_progress: OnProgress) -> None:
        """Continue the copy that the listing `sizes` shows, if there is one."""
        self._store, self._name, self._on_progress = store, name, on_progress
        self._is_stored = name in sizes
        # The later parts. They include any that an interrupted join has left behind.
        self._parts = sorted(part for part in sizes if part.rpartition("/")[0] == f"{FOLDER}/{name}")
        names = part_names(name, sizes) if self._is_stored else []
        self._size = sum(sizes[part] for part in names)
        self._last_size = sizes[names[-1]] if names else 0
        # The number of bytes of the local file that are stored. It differs from the size after a merge.
        self._sent = self._size
        # The end of the last part, which is all of it while it is small.
        self._tail = b""
        if names:
            with store.open(names[-1]) as last:
                last.seek(max(0, self._last_size - MIN_PART_BYTES))
                self._tail = last.read()

    def is_listed_in(self, sizes: Mapping[str, int]) -> bool:
        """Return whether the listing `sizes` shows this file as it was last uploaded."""
        return self._name in sizes and sum(sizes[part] for part in part_names(self._name, sizes)) == self._size

    def update(self, file: Path) -> None:
        """Upload the bytes that `file` has gained."""
        with open(file, "rb") as local:
            if not self._is_continued_by(local):
                self._merge(local.read())
                return
            end = os.fstat(local.fileno()).st_size
            while new := self._without_torn_line(os.pread(local.fileno(), self._next_length(end), self._sent)):
                self._append(new)
        if not self._is_stored:
            self._append(b"")

    def replace(self, file: Path) -> None:
        """Store `file` without the rows that another driver has added."""
        local = file.read_bytes()
        if self._name.endswith(_TEXT):
            local = local[: local.rfind(b"\n") + 1]
        self._store_whole(local, len(local))

    def join(self, file: Path) -> None:
        """Replace the parts with one object. `file` must have stopped growing."""
        if not self._parts:
            return
        if self._sent == self._size == file.stat().st_size:
            self._store.put(file, self._name, self._on_progress)
            self._last_size = self._size
            with open(file, "rb") as local:
                self._tail = os.pread(local.fileno(), MIN_PART_BYTES, max(0, self._size - MIN_PART_BYTES))
            self._remove_parts()
        else:
            self._merge(file.read_bytes())

    def remove(self) -> None:
        self._remove_parts()
        self._store.remove(self._name)

    def _next_length(self, end: int) -> int:
        return max(0, min(MAX_PART_BYTES, end - self._sent))

    def _without_torn_line(self, data: bytes) -> bytes:
        """Leave out an unfinished row, which the next writer may truncate."""
        if not self._name.endswith(".jsonl") or len(data) == MAX_PART_BYTES:
            return data
        return data[: data.rfind(b"\n") + 1]

    def _is_continued_by(self, local: IO[bytes]) -> bool:
        count = min(_COMPARED_BYTES, len(self._tail), self._sent)
        return os.pread(local.fileno(), count, self._sent - count) == self._tail[len(self._tail) - count :]

    def _append(self, new: bytes) -> None:
        repeated = self._tail if self._last_size < MIN_PART_BYTES else b""
        part, content = _part_name(self._name, self._size - len(repeated)), repeated + new
        self._store.put(content, part)
        if part != self._name and part not in self._parts:
            self._parts.append(part)
        self._is_stored = True
        self._size += len(new)
        self._sent += len(new)
        self._last_size, self._tail = len(content), content[-MIN_PART_BYTES:]
        self._on_progress(len(content))

    def _merge(self, local: bytes) -> None:
        """Store a local file that has been cut, rewritten or begun again. Stored lines that it lacks come first."""
        if self._name.endswith(_TEXT):
            local = local[: local.rfind(b"\n") + 1]
            local_lines = set(local.split(b"\n"))
            stored_lines = self._download().split(b"\n")[:-1]
            content = b"".join(line + b"\n" for line in stored_lines if line not in local_lines) + local
        else:
            content = local
            self._remove_parts()
        self._store_whole(content, len(local))

    def _store_whole(self, content: bytes, num_local_bytes: int) -> None:
        self._store.put(content, self._name)
        self._is_stored = True
        self._size = self._last_size = len(content)
        self._sent, self._tail = num_local_bytes, content[-MIN_PART_BYTES:]
        self._remove_parts()
        self._on_progress(len(content))

    def _download(self) -> bytes:
        content = bytearray(self._store.read(self._name) or b"")
        for part in self._parts:
            if part == _part_name(self._name, len(content)):
                content += self._store.read(part) or b""
        return bytes(content)

    def _remove_parts(self) -> None:
        while self._parts:
            self._store.remove(self._parts[-1])
            self._parts.pop()
