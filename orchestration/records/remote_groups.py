"""Finds and opens the group files that a run's remote copy holds but its directory lacks.

A resume downloads no training step from before its checkpoint. The run directory lists the stored files instead, and
readers get the columns that they need from the store.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import lru_cache
from pathlib import Path
from typing import IO

from quorum.configs import trust
from quorum.errors import DataError, one_line
from quorum.utils.storage import write_atomic
from quorum.utils.terminal import shell_quote

from .store import Store, store_errors

FILE_NAME = "remote_groups.json"
Index = Mapping[str, str]
"""The URL of the store that holds each Parquet file of `groups/`, by file name."""

_named_urls: set[str] = set()


def encode_index(index: Index) -> str:
    by_url: dict[str, list[str]] = {}
    for name, url in sorted(index.items()):
        by_url.setdefault(url, []).append(name)
    return json.dumps(by_url, indent=1) + "\n"


def decode_index(text: bytes | None) -> dict[str, str]:
    """Parse the content of `remote_groups.json`. Raise DataError if it is damaged."""
    try:
        by_url = json.loads(text or b"{}")
        return {Path(name).name: url for url, names in by_url.items() for name in names}
    except (ValueError, TypeError, AttributeError) as error:
        raise DataError(
            f"The run's {FILE_NAME} is damaged ({one_line(error)}). Delete it, and resume the run from its copy's URL."
        ) from error


def read_index(run: Path) -> dict[str, str]:
    path = run / FILE_NAME
    return decode_index(path.read_bytes()) if path.is_file() else {}


def write_index(run: Path, index: Index) -> None:
    if index != read_index(run):
        write_atomic(run / FILE_NAME, encode_index(index))


def group_file_names(run: Path) -> set[str]:
    """Return the names of the files in a run's `groups/`, on this disk or in a remote copy."""
    folder = run / "groups"
    return {*(os.listdir(folder) if folder.is_dir() else ()), *read_index(run)}


def has_group_file(path: Path) -> bool:
    """Return whether a group file exists, on this disk or in its run's remote copy."""
    return path.is_file() or _url_of(path) is not None


@contextmanager
def open_group_file(path: Path) -> Iterator[Path | IO[bytes]]:
    """Yield `path`, or the opened remote file if only the run's remote copy holds it.

    Raises:
        DataError: the user has not approved the store.
        ResourceError: the store cannot be reached, or has lost the file.
    """
    url = None if path.is_file() else _url_of(path)
    if url is None:
        yield path
        return
    store = approved_store(url, path.absolute().parents[1])
    with store_errors(store), store.open(f"groups/{path.name}") as file:
        yield file


def _url_of(path: Path) -> str | None:
    folder = path.absolute().parent
    file = folder.parent / FILE_NAME
    if folder.name != "groups" or not file.is_file():
        return None
    status = file.stat()
    return _cached_index(folder.parent, (status.st_ino, status.st_size, status.st_mtime_ns)).get(path.name)


@lru_cache(maxsize=8)
def _cached_index(run: Path, version: tuple[int, ...]) -> Index:
    """Parse the index once for each `version` of its file, instead of once for each step that is read."""
    return read_index(run)


# ---- A run directory may come from someone else, so it must not choose the servers that Quorum contacts.


def approved_store(url: str, run: Path) -> Store:
    """Open a store that `run` lists. Raise DataError unless the user has named or approved it."""
    if url not in _named_urls and trust.missing([reading_approval(url)]):
        raise DataError(
            f"Some steps of {run} are stored only at {url}. If you trust the run's author, allow Quorum to read them "
            f"with `quorum trust {shell_quote(run)}`."
        )
    return Store(url)


def allow_reading(url: str) -> None:
    """Let this process read from a store that the user has named, without saving an approval."""
    _named_urls.add(url)


def reading_approval(url: str) -> trust.ApprovalRequest:
    return trust.ApprovalRequest(url, f"reads its completions from {url}")


def reading_approvals(run: Path) -> list[trust.ApprovalRequest]:
    """List the approvals that are needed to read all of a run's steps."""
    return [reading_approval(url) for url in sorted(set(read_index(run).values()))]
