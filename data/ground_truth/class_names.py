"""Reads the names that a `datasets.ClassLabel` column stores for its class numbers."""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import suppress

from quorum.configs.schema import DataSource

from ..sources.columns import fold
from ..sources.rows import arrow_schema


def class_names(source: DataSource, columns: Sequence[str]) -> tuple[str, ...]:
    """Return the class names of the first of `columns` that has them, or an empty tuple."""
    if (schema := arrow_schema(source)) is None:
        return ()
    for column in columns:
        with suppress(KeyError, TypeError, ValueError, AttributeError):  # Most files have no such metadata.
            feature = json.loads(schema.metadata[b"huggingface"])["info"]["features"]
            for part in fold(column).split("."):
                feature = {fold(name): inner for name, inner in feature.items()}[part]
            if feature["_type"] == "ClassLabel":
                return tuple(map(str, feature["names"]))
    return ()


def class_answers(number: int, names: Sequence[str]) -> tuple[str, ...]:
    """Return the answers that state a class. There are none for -1, which `datasets` writes for a missing label.

    A prompt may ask for the number, so it counts too, unless it could be confused with a name such as "2 stars".
    """
    if not 0 <= number < len(names):
        return ()
    return (names[number],) if any(name.lstrip("+-")[:1].isdigit() for name in names) else (names[number], str(number))
