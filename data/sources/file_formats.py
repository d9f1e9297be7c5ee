"""Opens a data file. Compression and binary formats are detected from its first bytes, regardless of its name."""

from __future__ import annotations

import bz2
import gzip
import io
import lzma
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, BinaryIO, TextIO

from quorum.errors import DataError, one_line
from quorum.utils.text_files import NotUtf8Error, decoded


def _open_zstd(path: Path, mode: str) -> BinaryIO:
    import pyarrow

    return io.BufferedReader(pyarrow.input_stream(str(path), compression="zstd"))


_DECOMPRESSORS: dict[bytes, Callable[..., Any]] = {
    b"\x1f\x8b": gzip.open,
    b"BZh": bz2.open,
    b"\xfd7zXZ\x00": lzma.open,
    b"\x28\xb5\x2f\xfd": _open_zstd,
}
_TABLES = {b"PAR1": "parquet", b"ARROW1": "arrow", b"\xff\xff\xff\xff": "arrow stream"}
"""Maps a file's first bytes to its binary table format. "arrow stream" is the format that `datasets` writes."""
_REFUSED = {
    b"PK\x03\x04": "a ZIP archive or an Excel workbook; unpack it, or save the sheet as CSV (UTF-8)",
    b"\xd0\xcf\x11\xe0": "an old Excel workbook; save the sheet as CSV (UTF-8)",
    b"SQLite format 3": "an SQLite database; export the table as CSV or JSONL",
    b"\x80\x04": "a Python pickle, which could run code; save it as JSONL or Parquet",
    b"version https://git-lfs": "a Git LFS pointer, not the data; fetch it with `git lfs pull`",
    b"<!doctype html": "a web page, not data; download the file itself (on a hub by its /resolve/ address)",
    b"<html": "a web page, not data; download the file itself (on a hub by its /resolve/ address)",
}
"""Maps the first bytes of common unsupported file types, such as ZIP, to the explanation that the error gives."""
HEAD_BYTES = 512


def table_format(path: Path) -> str | None:
    """Detect a file's binary table format from its content: "parquet", "arrow", "arrow stream", or None for text.

    Raises OSError if the file cannot be read, and DataError if it is a known unsupported type.
    """
    with decompression_errors(path), unpacked(path) as file:
        head = file.read(HEAD_BYTES)
    if head[257:262] == b"ustar":
        raise DataError(f"{path}: this is an archive of files; unpack it and pass the data file inside")
    for start, what in _REFUSED.items():
        if head.startswith(start) or head.lower().startswith(start):
            raise DataError(f"{path}: {what}")
    return next((name for start, name in _TABLES.items() if head.startswith(start)), None)


def unpacked(path: Path) -> BinaryIO:
    """Open a file for binary reading, decompressing gzip, bzip2, xz or zstd. Raises OSError on failure."""
    with path.open("rb") as file:
        head = file.read(HEAD_BYTES)
    opener = next((opener for start, opener in _DECOMPRESSORS.items() if head.startswith(start)), open)
    return opener(path, "rb")


@contextmanager
def text_of(path: Path) -> Iterator[TextIO]:
    """Open a file as text, decompressing it if necessary. Line endings are not translated.

    Raises OSError if the file cannot be opened. Raises DataError, possibly while the caller is reading, if the file is
    damaged, truncated or not UTF-8.
    """
    try:
        with decompression_errors(path), decoded(unpacked(path)) as text:
            yield text
    except NotUtf8Error as error:
        raise DataError(f"{path}: {error}") from error


@contextmanager
def decompression_errors(path: Path) -> Iterator[None]:
    """Convert decompression errors into a DataError."""
    try:
        yield
    except (EOFError, zlib.error, lzma.LZMAError, gzip.BadGzipFile) as error:
        raise DataError(f"{path}: the file is damaged or truncated ({one_line(error)}). Download it again.") from error
