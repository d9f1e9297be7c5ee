"""Chooses a few combinations of settings in which every pair of values occurs."""

from __future__ import annotations

import random
from collections.abc import Iterable, Sequence
from itertools import combinations
from typing import Any, TypeVar

Row = TypeVar("Row", bound=tuple[Any, ...])

NUM_CANDIDATES = 400
"""The number of random rows among which the next row is chosen."""


def pairs_in(rows: Iterable[tuple[Any, ...]]) -> set[Any]:
    """Return all pairs of (column, value) entries that occur together in one of the rows."""
    return {pair for row in rows for pair in combinations(enumerate(row), 2)}


def cover(rows: Sequence[Row], seed: int) -> list[Row]:
    """Choose rows greedily until they have every pair that occurs in `rows`."""
    rng, missing, chosen = random.Random(seed), pairs_in(rows), []
    while missing:
        best = max(rng.choices(rows, k=NUM_CANDIDATES), key=lambda row: len(pairs_in([row]) & missing))
        if pairs_in([best]) & missing:
            chosen.append(best)
            missing -= pairs_in([best])
    return chosen
