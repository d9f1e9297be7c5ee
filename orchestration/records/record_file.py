"""Reads and writes a dataclass as a JSON file of a run."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

from pydantic import TypeAdapter

from quorum.errors import DataError, first_line
from quorum.utils.storage import write_atomic

Record = TypeVar("Record")


def write_record(path: Path, record: object) -> None:
    write_atomic(path, TypeAdapter(type(record)).dump_json(record, indent=2).decode() + "\n")


def read_record(path: Path, kind: type[Record], migrate: Callable[[Any], Any] | None = None) -> Record | None:
    """Return the record in `path`, or None if there is no such file. Raise DataError for a damaged file."""
    try:
        content = path.read_bytes()
        return TypeAdapter(kind).validate_json(json.dumps(migrate(json.loads(content))) if migrate else content)
    except FileNotFoundError:
        return None
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise DataError(f"{path} is not readable ({first_line(error)}). Restore or delete the file.") from error
