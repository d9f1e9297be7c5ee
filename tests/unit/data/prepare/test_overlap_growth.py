"""Tests that the overlap search stays exact, and does little work per prompt, on prompts from one template."""

from __future__ import annotations

import random
from array import array
from unittest.mock import patch

import pytest

from quorum.data.prepare import overlap
from quorum.data.prepare.overlap import OverlapOptions, overlaps
from quorum.data.prepare.similarity_index import SimilarityIndex
from quorum.data.prepare.write import Example

INSTRUCTION = "think step by step and then give the final answer on a line of its own"


def full_index(sets: list[array[int]], threshold: float) -> SimilarityIndex:
    index = SimilarityIndex(sets, threshold)
    for number in range(len(sets)):
        index.add(number)
    return index


def test_shared_instruction_is_counted_once_for_all_training_prompts() -> None:
    examples = [Example(str(number), f"problem{number} {INSTRUCTION}", "made", "7") for number in range(140)]
    count = overlap._Contamination._common_hits
    with patch.object(overlap._Contamination, "_common_hits", autospec=True, side_effect=count) as counting:
        matches = overlaps(examples[100:], "test", examples[:100], OverlapOptions(kinds=("ngram",)))
    assert [match.similarity for match in matches] == [4 / 5] * 40
    counting.assert_called_once()


def test_common_and_rare_passages_add_up(monkeypatch: pytest.MonkeyPatch) -> None:
    chance = random.Random(0)
    texts = [" ".join(chance.choices("abc", weights=(6, 2, 1), k=chance.randint(4, 12))) for _ in range(200)]
    all_rare = overlap._Contamination(texts[:60], 4)
    expected = [all_rare.by(text) for text in texts[60:]]
    monkeypatch.setattr(overlap._Contamination, "_MAX_RARE", 5)
    mixed = overlap._Contamination(texts[:60], 4)
    assert [mixed.by(text) for text in texts[60:]] == expected


@pytest.mark.parametrize(("size", "expected"), [(17, None), (18, (0.9, 0)), (20, (1.0, 0))])
def test_subset_and_superset_match_exactly_from_the_threshold(size: int, expected: tuple[float, int] | None) -> None:
    whole, part = array("q", range(20)), array("q", range(size))
    assert full_index([whole], 0.9).nearest(part) == expected
    assert full_index([part], 0.9).nearest(whole) == expected


@pytest.mark.parametrize("threshold", [0.5, 0.7, 0.9])
def test_search_equals_a_comparison_of_all_pairs(threshold: float) -> None:
    chance = random.Random(0)
    grams = [chance.randrange(-(2**63), 2**63) for _ in range(14)]
    sets = [set(chance.sample(grams, chance.randint(7, 12))) for _ in range(150)]
    index = full_index([array("q", one) for one in sets[:100]], threshold)
    for query in sets[100:]:
        similarities = [len(query & one) / len(query | one) for one in sets[:100]]
        best = max(similarities)
        assert index.nearest(array("q", query)) == ((best, similarities.index(best)) if best >= threshold else None)
