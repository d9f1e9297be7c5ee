"""Checks that a command's output replaces nothing but an earlier output of the same kind."""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from ..errors import ConfigError

Recognizer = Callable[[Path], bool]
"""A function that returns whether Quorum wrote a file. It may raise OSError or ValueError for a foreign file."""


def require_replaceable(path: Path, kind: str, is_own: Recognizer) -> None:
    """Raise ConfigError if the file `path` has content that `is_own` does not recognize.

    `kind` names the output, as in "a benchmark result".
    """
    if not os.path.isfile(path) or not path.stat().st_size:
        return
    with suppress(OSError, ValueError):
        if is_own(path):
            return
    raise ConfigError(f"{path} already exists and is not {kind}. Move that file, or choose another path.")


def require_empty(folder: Path) -> None:
    """Raise ConfigError if `folder` holds anything, which the files that a command generates might replace."""
    if folder.is_dir() and any(folder.iterdir()):
        raise ConfigError(f"{folder} is not empty. Choose a new or empty folder.")


def has_keys(*keys: str) -> Recognizer:
    """Return a function that recognizes a JSON object with these keys."""

    def is_own(path: Path) -> bool:
        content = json.loads(path.read_bytes())
        return isinstance(content, dict) and content.keys() >= set(keys)

    return is_own


def has_columns(*names: str) -> Recognizer:
    """Return a function that recognizes a Parquet file with these columns."""
    from pyarrow import parquet

    return lambda path: set(parquet.read_schema(path).names) >= set(names)


def has_text(text: str) -> Recognizer:
    """Return a function that recognizes a text file that contains `text`."""
    return lambda path: text in path.read_text(encoding="utf-8")
