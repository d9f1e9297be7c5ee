"""Reads users' text files, which are UTF-8 with an optional byte order mark."""

from __future__ import annotations

import io
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO, TextIO

MAX_DEPTH = 100
"""The number of levels to which a JSON or YAML file may nest lists and mappings."""
_FIX = 'Save the file as UTF-8 (in Excel, as "CSV UTF-8"), or convert it with `iconv -f ENCODING -t UTF-8`.'


class NotUtf8Error(ValueError):
    """A file has another encoding. The message gives the fix, and the caller adds the file's name."""


@contextmanager
def decoded(stream: BinaryIO) -> Iterator[TextIO]:
    """Open a buffered stream as text with its original line endings. Reading it may raise NotUtf8Error."""
    with io.TextIOWrapper(stream, encoding="utf-8-sig", newline="") as text:
        # Without a byte order mark, UTF-16 and UTF-32 can be valid UTF-8.
        if b"\0" in stream.peek(2)[:2]:  # type: ignore[attr-defined]
            raise NotUtf8Error(f"not UTF-8 text, because it starts with a zero byte, as UTF-16 does. {_FIX}")
        try:
            yield text
        except UnicodeDecodeError as error:
            nearby = error.object[max(0, error.start - 30) : error.end + 10].decode(errors="replace")
            raise NotUtf8Error(f"not UTF-8 text, at {nearby!r}. {_FIX}") from error


def read_text(path: Path) -> str:
    """Read a whole text file. Raises OSError or NotUtf8Error."""
    with decoded(path.open("rb")) as text:
        return text.read()
