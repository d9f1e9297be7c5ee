"""Holds the answers that a voting worker has read before their groups were complete."""

from __future__ import annotations

import hashlib
from collections import OrderedDict
from collections.abc import Iterable
from dataclasses import replace

from .extract import BoundExtractor, Reading

MAX_READINGS = 65_536
"""The most readings that are held. The oldest are dropped first, because their groups may never be voted on here."""


class EarlyReadings:
    """A cache of the results of `BoundExtractor.read`, for the extractors of one voting section."""

    def __init__(self) -> None:
        self._readings: OrderedDict[tuple[str, bytes], Reading] = OrderedDict()

    def add(self, extract: BoundExtractor, text: str) -> None:
        """Read `text` and keep the result."""
        self._readings[_key(extract, text)] = extract.read(text)
        if len(self._readings) > MAX_READINGS:
            self._readings.popitem(last=False)

    def attach(self, extract: BoundExtractor, texts: Iterable[str]) -> BoundExtractor:
        """Return an extractor that does not read those of `texts` again that `add` has read."""
        if not self._readings:
            return extract
        found = {text: self._readings.get(_key(extract, text)) for text in texts}
        return replace(extract, known={text: reading for text, reading in found.items() if reading is not None})


def _key(extract: BoundExtractor, text: str) -> tuple[str, bytes]:
    return extract.name, hashlib.blake2b(text.encode(errors="surrogatepass"), digest_size=16).digest()
