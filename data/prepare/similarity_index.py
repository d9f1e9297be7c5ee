"""Finds the most similar text by the Jaccard similarity of n-grams, without comparing all pairs or missing a match.

Two texts that are similar enough must share one of their rarest n-grams (prefix filtering, Bayardo et al. 2007). Two
additions keep this fast on templated texts, which have no rare n-grams:

- N-grams that occur in the same texts, such as those around one value of a template's slot, form one *feature*.
- If too many texts have a feature, they are filed under a *path* of it and a second one, and so on. The first k
  features that two similar texts share lie early in both texts' orders.
"""

from __future__ import annotations

import math
import random
from array import array
from bisect import bisect_right
from collections import Counter
from collections.abc import Sequence
from functools import cache
from itertools import accumulate
from typing import NamedTuple

_MAX_TEXTS = 16
"""A path with more texts is extended."""
_MAX_PATHS = 256
"""No text is filed under more paths of one length."""
_BUCKETS = 1 << 22
"""The number of hash buckets for n-grams. Collisions affect speed but not results."""
_MARK_BITS = 32

FeaturePath = tuple[int, ...]


class _Text(NamedTuple):
    sizes: dict[int, int]
    """The number of the text's n-grams in each of its features, from the rarest feature to the most common one."""
    num_spare: int
    """How many of the text's n-grams a similar text may lack."""
    max_skipped: int
    """How many of the text's features a similar text may lack."""

    def extensions(self, path: FeaturePath) -> list[FeaturePath]:
        """Return `path` with each feature that could be the next one that the text shares with a similar text."""
        found = []
        num_skipped = 0
        for feature, size in self.sizes.items():
            if num_skipped > self.num_spare:
                break
            if not path or feature > path[-1]:
                found.append((*path, feature))
            if feature not in path:
                num_skipped += size
        return found

    def can_extend(self, path: FeaturePath) -> bool:
        """Return whether every similar text shares a feature beyond `path`, and the longer paths are few enough."""
        num_others = sum(self.sizes.values()) - sum(self.sizes[feature] for feature in path)
        length = len(path) + 1
        return num_others > self.num_spare and math.comb(self.max_skipped + length, length) <= _MAX_PATHS


class SimilarityIndex:
    """An index of texts, each of which is given as the 64-bit hashes of its distinct n-grams."""

    def __init__(self, sets: Sequence[array[int]], threshold: float) -> None:
        """Create an empty index. `sets` holds the n-grams of every text that may be added later.

        `threshold` is the minimum Jaccard similarity of a match.
        """
        self.sets = sets
        self._threshold = threshold
        self._features = array("Q", [0]) * _BUCKETS
        """The sum of the marks of the texts that have an n-gram. It identifies the feature, and grows with its use."""
        generator = random.Random(0)
        for grams in sets:
            mark = (1 << _MARK_BITS) + generator.getrandbits(_MARK_BITS)
            for gram in grams:
                self._features[gram % _BUCKETS] += mark
        self._having: dict[FeaturePath, list[int]] = {}
        self._extended: set[FeaturePath] = set()
        self._refiled = cache(lambda number: self._describe(sets[number]))
        """Describes a text whose path is being extended. That happens often to a templated text."""

    def add(self, number: int) -> None:
        """Make a text searchable. `number` is its position in the list `sets` that was passed to the constructor."""
        self._file_below((), number, self._describe(self.sets[number]))

    def nearest(self, grams: array[int]) -> tuple[float, int] | None:
        """Return (Jaccard similarity, index) of the most similar text, or None if none reaches the threshold.

        Ties go to the lowest index.
        """
        own = frozenset(grams)

        def similarity(number: int) -> float:
            shared = len(own.intersection(self.sets[number]))
            return shared / (len(own) + len(self.sets[number]) - shared)

        ranked = ((similarity(number), -number) for number in self.candidates(grams))
        highest, place = max(ranked, default=(0.0, 0))
        return (highest, -place) if highest >= self._threshold else None

    def candidates(self, grams: array[int]) -> set[int]:
        """Return the indices of the texts that may be similar enough to `grams`."""
        text = self._describe(grams)
        found: set[int] = set()
        paths = text.extensions(())
        while paths:
            path = paths.pop()
            found.update(self._having.get(path, ()))
            if path in self._extended:
                paths += text.extensions(path)
        return found

    def _file_below(self, parent: FeaturePath, number: int, text: _Text) -> None:
        """File a text under each of its paths that extends `parent`, or under `parent` if that is not possible."""
        if parent and not text.can_extend(parent):
            self._having.setdefault(parent, []).append(number)
            return
        for path in text.extensions(parent):
            if path in self._extended:
                self._file_below(path, number, text)
                continue
            numbers = self._having.setdefault(path, [])
            numbers.append(number)
            if len(numbers) > _MAX_TEXTS:
                self._extended.add(path)
                for other in self._having.pop(path):
                    self._file_below(path, other, self._refiled(other))

    def _describe(self, grams: array[int]) -> _Text:
        sizes = Counter(sorted([self._features[gram % _BUCKETS] for gram in grams]))
        num_needed = math.ceil(self._threshold * len(grams) - 1e-9)  # tolerates rounding, as in 0.9 * 10
        num_spare = len(grams) - num_needed
        smallest_totals = list(accumulate(sorted(sizes.values())))
        return _Text(sizes, num_spare, bisect_right(smallest_totals, num_spare))
