"""The order of the prompts. It is a pure function of the seed and the position, so resuming needs only an index."""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from typing import NamedTuple

import numpy as np

from quorum.types import Prompt

TURNS = 1000
"""Length, in prompts, of the repeating pattern in which several data sets are interleaved.

A length of 1,000 means that each data set's fraction of the prompts is rounded to a multiple of 0.1%.
"""


class Part(NamedTuple):
    """The position of one data set's prompts within the list of all prompts, as a range of indices."""

    start: int
    stop: int
    share: float | None = None
    """Fraction of the training prompts to take from this data set. None means in proportion to its size."""


class PromptOrder:
    """The order in which a run trains on its prompts, repeating them for any number of epochs.

    For given prompts and a given seed, the prompt at each position is fixed. A resumed run therefore only needs to know
    its position.

    If any data source sets a `share`, the sources are interleaved according to their shares. Each source then starts
    its next epoch whenever its own prompts run out.
    """

    def __init__(
        self, prompts: Sequence[Prompt], seed: int, shuffle: bool, unit: int = 1, parts: Sequence[Part] = ()
    ) -> None:
        """Create the order. `parts` gives the index range and the share of each data source within `prompts`.

        Shuffling keeps each block of `unit` consecutive prompts together. For example, `unit=2` keeps each prompt next
        to its paraphrase. The number of prompts in each source must be a multiple of `unit`.
        """
        if not prompts or len(prompts) % unit:
            raise ValueError(
                f"there must be at least one prompt, and the number of prompts must be a multiple of {unit}, the size "
                f"of the blocks in which they are shuffled. Got {len(prompts)} prompts."
            )
        self._prompts, self._seed, self._shuffle, self._unit = prompts, seed, shuffle, unit
        is_mixed = any(part.share is not None for part in parts)
        self._parts = [part for part in parts if part.stop > part.start] if is_mixed else [Part(0, len(prompts))]
        self._mixing_schedule = _mixing_schedule(self._parts) if is_mixed else [0]

    def prompt_at(self, i: int) -> Prompt:
        """Return the prompt at position `i` (from 0). With shuffling, each epoch uses a new permutation."""
        if i < 0:
            raise ValueError(f"prompt position must be >= 0, got {i}")
        number, inside = divmod(i, self._unit)
        around, turn = divmod(number, len(self._mixing_schedule))
        index = self._mixing_schedule[turn]
        part = self._parts[index]
        turns_before = around * self._mixing_schedule.count(index) + self._mixing_schedule[:turn].count(index)
        size = (part.stop - part.start) // self._unit
        epoch, place = divmod(turns_before, size)
        if self._shuffle:
            place = int(_permutation(self._seed, epoch, index, size)[place])
        return self._prompts[part.start + place * self._unit + inside]

    def num_distinct(self, count: int) -> int:
        """Return the number of different prompts at the first `count` positions."""
        schedule = self._mixing_schedule
        around, turn = divmod(count // self._unit, len(schedule))
        turns = (around * schedule.count(index) + schedule[:turn].count(index) for index in range(len(self._parts)))
        return sum(min(one * self._unit, part.stop - part.start) for one, part in zip(turns, self._parts, strict=True))


@lru_cache(maxsize=64)  # keeps the current epoch of each source
def _permutation(seed: int, epoch: int, index: int, size: int) -> np.ndarray:
    entropy = [seed, epoch, index] if index else [seed, epoch]
    return np.random.Generator(np.random.PCG64(entropy)).permutation(size)


def _mixing_schedule(parts: Sequence[Part]) -> list[int]:
    """Return the order in which to take prompts from the data sets, as a repeating list of indices into `parts`.

    Each data set appears in proportion to its `share` and is spread evenly, so two equal shares give 0, 1, 0, 1 and so
    on. Data sets without a `share` divide the remainder in proportion to their sizes.
    """
    left = max(0.0, 1.0 - sum(part.share or 0.0 for part in parts))
    others = sum(part.stop - part.start for part in parts if part.share is None)
    shares = [left * (part.stop - part.start) / others if part.share is None else part.share for part in parts]
    exact = np.array([share / sum(shares) for share in shares]) * TURNS
    counts = np.maximum(np.floor(exact), 1).astype(int)
    for index in np.argsort(counts - exact, kind="stable")[: max(0, TURNS - counts.sum())]:
        counts[index] += 1
    due = [((turn + 0.5) / count, index) for index, count in enumerate(counts) for turn in range(count)]
    return [index for _, index in sorted(due)]
