"""Loads tables of expected values, with one JSON value per line, for parametrized tests."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any


def rows(name: str) -> list[Any]:
    """The rows of `tests/data/NAME.jsonl`."""
    text = (Path(__file__).parents[1] / "data" / f"{name}.jsonl").read_text(encoding="utf-8")
    return [json.loads(line) for line in text.splitlines()]
