"""Finds training prompts that duplicate each other or overlap a test set, and can write the data set without them.

There are three kinds of match:

- `exact`: two prompts are equal after normalization.
- `near`: two prompts have similar word n-grams. The similarity is computed exactly, not estimated as in MinHash.
- `ngram`: a training prompt shares 13 consecutive words with a test prompt (arXiv 2005.14165, appendix C). A test
  prompt of 8 to 12 words must be contained in full. Shorter test prompts are not checked for this kind of match.
"""

from __future__ import annotations

import heapq
import re
import unicodedata
from array import array
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass
from functools import lru_cache
from pathlib import Path
from typing import Any, Literal

from .similarity_index import SimilarityIndex
from .write import Example, PreparedSet, read_prepared, write_prepared

Kind = Literal["exact", "near", "ngram"]
KINDS: tuple[Kind, ...] = ("exact", "near", "ngram")
MIN_NGRAM = 8
"""Minimum length in words of a test prompt for the n-gram contamination check."""
# Matches words and single symbols. Symbols count because changing one gives a different math problem.
_WORDS = re.compile(r"\w+|[^\w\s]")
_PLAIN_WORDS = re.compile(r"\w+")


@dataclass(frozen=True, slots=True, kw_only=True)
class OverlapOptions:
    """Criteria for treating two prompts as duplicates."""

    kinds: tuple[Kind, ...] = KINDS
    """Kinds of match to look for: `exact` (equal text), `near` (similar text) and `ngram` (a long shared passage).

    For prompts made from one template, use only `exact`, because different prompts then share most of their words.
    """
    shingle: int = 3
    """Length, in words and symbols, of the n-grams used to find near-duplicates."""
    threshold: float = 0.9
    """Minimum Jaccard similarity between the n-gram sets of two near-duplicates."""
    ngram: int = 13
    """Number of consecutive words, ignoring symbols, that counts as contamination if shared with a test prompt."""


@dataclass(frozen=True, slots=True)
class Match:
    """A training prompt and another prompt that it duplicates or overlaps."""

    kind: Kind
    key: str
    """The row key of the training prompt. With `--drop`, this is the prompt that is removed."""
    other_key: str
    other_set: str
    """Name of the data set in which the duplicate of the training prompt was found."""
    similarity: float
    """How similar the two matched prompts are, from 0 to 1.

    This is normally the Jaccard similarity of their n-grams. If they matched because they share a long passage (kind
    `ngram`), it is the fraction of the test prompt's n-grams that also occur in the training prompt.
    """
    prompt: str
    other_prompt: str


@dataclass(frozen=True, slots=True)
class OverlapReport:
    """The duplicates within one training set (`inside`) and its matches with test sets (`between`)."""

    train: PreparedSet
    inside: tuple[Match, ...]
    between: dict[str, tuple[Match, ...]]
    """Matches with each test set, keyed by the test set's name."""
    options: OverlapOptions

    @property
    def dropped(self) -> set[str]:
        """Keys of the prompts that duplicate an earlier prompt or match a test prompt."""
        return {match.key for matches in (self.inside, *self.between.values()) for match in matches}

    def counts(self) -> dict[str, dict[str, int]]:
        """Count the matches of each kind, as in `{"inside": {"exact": 3}, "math500": {"near": 1}}`.

        The key "inside" counts duplicates within the training set. The other keys are the names of the test sets.
        """
        groups = {"inside": self.inside, **self.between}
        return {name: dict(sorted(Counter(one.kind for one in matches).items())) for name, matches in groups.items()}

    def as_json(self) -> dict[str, Any]:
        """Return the report as JSON-compatible values. It includes prompt texts but never answers."""

        def plain(matches: Sequence[Match]) -> list[dict[str, Any]]:
            return [asdict(one) | {"similarity": round(one.similarity, 4)} for one in matches]

        return {
            "train": self.train.name,
            "num_prompts": len(self.train.examples),
            "options": asdict(self.options),
            "counts": self.counts(),
            "num_dropped": len(self.dropped),
            "inside": plain(self.inside),
            "between": {name: plain(matches) for name, matches in self.between.items()},
        }


def make_report(train: Path, against: Sequence[Path], options: OverlapOptions) -> OverlapReport:
    """Find the prompts in `train` that duplicate each other or overlap the test sets in `against`.

    Raises DataError if a file was not written by `quorum data`.
    """
    ours = read_prepared(train)
    between: dict[str, tuple[Match, ...]] = {}
    names = Counter(path.name for path in against)
    for path in against:
        name = path.name if names[path.name] == 1 else str(path)
        between[name] = tuple(overlaps(ours.examples, name, read_prepared(path).examples, options))
    return OverlapReport(ours, tuple(duplicates(ours.name, ours.examples, options)), between, options)


def write_clean(report: OverlapReport, out: Path) -> dict[str, Any]:
    """Write the training set to `out` without the duplicates and test-set overlaps that `report` found.

    The remaining prompts keep their IDs. The result is the manifest (metadata) of the new data set.
    """
    dropped = report.dropped
    provenance = {
        "cleaned_from": {"name": report.train.name, "prompts_hash": report.train.manifest.get("prompts_hash")},
        "options": asdict(report.options),
        "against": sorted(report.between),
        "counts": report.counts(),
    }
    kept = [one for one in report.train.examples if one.key not in dropped]
    return write_prepared(out, kept, provenance, name=report.train.name)


def normalized(text: str) -> str:
    """Normalize a text for comparison: apply Unicode NFKC, fold case and collapse whitespace."""
    return " ".join(unicodedata.normalize("NFKC", text).casefold().split())


def duplicates(name: str, examples: Sequence[Example], options: OverlapOptions) -> list[Match]:
    """Find the rows that duplicate an earlier row of the same data set. Return one match for each duplicate row."""
    kind = next((kind for kind in ("exact", "near") if kind in options.kinds), None)
    if kind is None:
        return []
    found: list[Match] = []
    firsts: dict[str, Example] = {}
    for one in examples:
        if (earlier := firsts.setdefault(normalized(one.prompt), one)) is not one:
            found.append(_match(kind, one, earlier, name, 1.0))
    if "near" in options.kinds:
        unique = list(firsts.values())
        index = SimilarityIndex([_shingles(text, options.shingle) for text in firsts], options.threshold)
        for number, one in enumerate(unique):
            if (near := index.nearest(index.sets[number])) is None:
                index.add(number)
            else:
                found.append(_match("near", one, unique[near[1]], name, near[0]))
    return found


def overlaps(
    examples: Sequence[Example], name: str, against: Sequence[Example], options: OverlapOptions
) -> list[Match]:
    """Find the training `examples` that overlap a test set, and return the best match for each of them.

    `against` holds the test set's rows, and `name` is its name. Equal text is the best kind of match, followed by
    similar text and then by a shared passage.
    """
    theirs = [normalized(one.prompt) for one in against]
    exact = {text: number for number, text in reversed(list(enumerate(theirs)))}
    index = SimilarityIndex([_shingles(text, options.shingle) for text in theirs], options.threshold)
    for number in range(len(theirs)):
        index.add(number)
    contaminated = _Contamination(theirs, options.ngram)

    def strongest(text: str) -> tuple[Kind, float, int] | None:
        if "exact" in options.kinds and text in exact:
            return "exact", 1.0, exact[text]
        if "near" in options.kinds and (near := index.nearest(_shingles(text, options.shingle))) is not None:
            return "near", *near
        if "ngram" in options.kinds and (shared := contaminated.by(text)) is not None:
            return "ngram", *shared
        return None

    matches = ((one, strongest(normalized(one.prompt))) for one in examples)
    return [_match(match[0], one, against[match[2]], name, match[1]) for one, match in matches if match is not None]


class _Contamination:
    """An index of the word n-grams of test prompts. A prompt shorter than n words is indexed as one n-gram."""

    _MAX_RARE = 64  # An n-gram that more test prompts have is common.
    _CACHE_SIZE = 128

    def __init__(self, texts: Sequence[str], n: int) -> None:
        self._owners: dict[str, list[int]] = {}
        self._lengths: set[int] = set()
        for number, text in enumerate(texts):
            words = _PLAIN_WORDS.findall(text)
            length = min(n, len(words))
            if length >= min(n, MIN_NGRAM):
                self._lengths.add(length)
                for gram in _grams(words, length):
                    self._owners.setdefault(gram, []).append(number)
        self._sizes = Counter(number for numbers in self._owners.values() for number in numbers)
        # An instruction that all prompts share would otherwise be counted for every pair of prompts.
        self._cached_common_hits = lru_cache(self._CACHE_SIZE)(self._common_hits)

    def by(self, text: str) -> tuple[float, int] | None:
        """Find the test prompt that `text` overlaps most.

        Return (fraction of that prompt's n-grams found in `text`, index of that prompt), or None if there is no
        overlap.
        """
        words = _PLAIN_WORDS.findall(text)
        grams = {gram for length in self._lengths if length <= len(words) for gram in _grams(words, length)}
        matched = {gram for gram in grams if gram in self._owners}
        if not matched:
            return None
        common = frozenset(gram for gram in matched if len(self._owners[gram]) > self._MAX_RARE)
        common_hits, leader = self._cached_common_hits(common)
        rare_hits = self._hits(matched - common)
        # Among the test prompts without a rare hit, none is ahead of the leader.
        shares = (((common_hits[one] + rare_hits[one]) / self._sizes[one], -one) for one in (*leader, *rare_hits))
        share, place = max(shares)
        return share, -place

    def _hits(self, grams: Iterable[str]) -> Counter[int]:
        """Count how many of the n-grams each test prompt has."""
        return Counter(number for gram in grams for number in self._owners[gram])

    def _common_hits(self, grams: frozenset[str]) -> tuple[Counter[int], list[int]]:
        """Return the hits of the n-grams, and a list with the test prompt that they cover most, if there is one."""
        hits = self._hits(grams)
        return hits, heapq.nlargest(1, hits, key=lambda number: (hits[number] / self._sizes[number], -number))


def _match(kind: Kind, ours: Example, theirs: Example, other_set: str, similarity: float) -> Match:
    return Match(kind, ours.key, theirs.key, other_set, similarity, ours.prompt, theirs.prompt)


def _shingles(text: str, n: int) -> array[int]:
    """Hash the n-grams of words and symbols in a normalized text. A text shorter than n is a single n-gram."""
    return array("q", map(hash, _grams(_WORDS.findall(text), n)))


def _grams(words: Sequence[str], n: int) -> frozenset[str]:
    if not words:
        return frozenset()
    return frozenset(" ".join(words[start : start + n]) for start in range(max(1, len(words) - n + 1)))
