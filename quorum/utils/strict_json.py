"""Parses JSON that a model wrote."""

from __future__ import annotations

import json
from decimal import Decimal
from typing import Any


def parse_json(text: str) -> Any:
    """Parse JSON, reading 2.0 as the integer 2. Raises ValueError for invalid JSON or a repeated key."""
    return json.loads(text, parse_float=_number, object_pairs_hook=_unique_keys)


def _number(text: str) -> int | float:
    number = float(text)
    if not number.is_integer():
        return number
    return int(number) if abs(number) < 2**53 else round(Decimal(text))  # Larger floats lose digits.


def _unique_keys(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    if len(made := dict(pairs)) < len(pairs):
        raise ValueError("A JSON object repeats a key, so its value is ambiguous.")
    return made
