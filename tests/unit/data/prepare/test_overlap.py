"""Tests for duplicate and contamination detection, on examples and against a brute-force comparison."""

from __future__ import annotations

import random
from array import array

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorum.data.prepare.overlap import OverlapOptions, duplicates, overlaps
from quorum.data.prepare.similarity_index import SimilarityIndex
from quorum.data.prepare.write import Example

SENTENCE = "a train leaves the old station at nine and drives forty miles an hour to the sea"


def examples(*texts):
    return [Example(f"k{index}", text, "unit", None) for index, text in enumerate(texts)]


def found(matches):
    return [(one.kind, one.key, one.other_key) for one in matches]


def test_near_duplicates_are_distinguished_from_texts_with_a_changed_symbol():
    long = f"{SENTENCE} where it meets a boat that left at ten and waits for an hour before it turns back"
    matches = duplicates("set", examples(long, long + " again"), OverlapOptions())
    assert found(matches) == [("near", "k1", "k0")] and 0.9 <= matches[0].similarity < 1
    assert duplicates("set", examples("what is 2 + 3 ?", "what is 2 - 3 ?"), OverlapOptions()) == []


def test_a_shared_run_of_13_words_is_contamination_and_12_are_not():
    words = SENTENCE.split()
    assert len(words) == 17
    test = examples(SENTENCE)
    own = "why do people say that it " + " ".join(words[:13]) + " or not"
    assert found(overlaps(examples(own), "test", test, OverlapOptions())) == [("ngram", "k0", "k0")]
    assert overlaps(examples(own.replace("drives", "runs")), "test", test, OverlapOptions()) == []


def test_short_test_prompt_must_match_in_full_and_very_short_ones_are_ignored():
    eight = "how many primes lie below one hundred twenty"
    own = examples(f"Think first. {eight}? Then answer.", "what is two plus three in base seven, dear reader?")
    assert found(overlaps(own, "test", examples(eight, "what is two plus three"), OverlapOptions())) == [
        ("ngram", "k0", "k0")
    ]


def test_each_training_prompt_is_reported_once_by_the_strongest_reason():
    matches = overlaps(examples(SENTENCE, SENTENCE + " now"), "test", examples(SENTENCE), OverlapOptions(threshold=0.8))
    assert found(matches) == [("exact", "k0", "k0"), ("near", "k1", "k0")]


def test_kinds_limit_what_is_looked_for():
    options = OverlapOptions(kinds=("exact",))
    assert found(overlaps(examples(SENTENCE + " now", SENTENCE), "test", examples(SENTENCE), options)) == [
        ("exact", "k1", "k0")
    ]
    assert found(duplicates("set", examples("a b", "a b"), OverlapOptions(kinds=("near",)))) == [("near", "k1", "k0")]
    assert duplicates("set", examples("a b", "a b"), OverlapOptions(kinds=("ngram",))) == []


_SETS = st.lists(st.frozensets(st.integers(0, 7), min_size=1).map(lambda grams: array("q", grams)), max_size=8)


@given(sets=_SETS, threshold=st.sampled_from([0.5, 0.6, 0.75, 0.9, 1.0]))
def test_the_index_finds_the_most_similar_earlier_set(sets, threshold):
    index = SimilarityIndex(sets, threshold)
    for number, grams in enumerate(sets):
        every = [(len({*grams, *one}), len({*grams} & {*one}), -place) for place, one in enumerate(sets[:number])]
        highest, place = max(((shared / union, place) for union, shared, place in every), default=(0.0, 0))
        assert index.nearest(grams) == ((highest, -place) if highest >= threshold else None)
        index.add(number)


@pytest.mark.parametrize("threshold", [0.3, 0.6, 0.9, 1.0])
def test_the_index_misses_no_match_among_texts_without_rare_n_grams(threshold):
    rng = random.Random(0)
    sets = [frozenset(rng.sample(range(14), rng.randint(1, 12))) for _ in range(400)]
    index = SimilarityIndex([array("q", one) for one in sets], threshold)
    for number, own in enumerate(sets):
        scores = [(len(own & other) / len(own | other), -place) for place, other in enumerate(sets[:number])]
        best, place = max(scores, default=(0, 0))
        assert index.nearest(index.sets[number]) == ((best, -place) if best >= threshold else None)
        index.add(number)


def templated(rng, num_slots, num_values):
    """Return the n-grams of a text in which each slot has three that depend on its value, and five fixed ones."""
    values = [rng.randrange(1, num_values + 1) for _ in range(num_slots)]
    grams = [(slot, place, value if place < 3 else 0) for slot, value in enumerate(values) for place in range(8)]
    return array("q", map(hash, grams))


def test_the_index_misses_no_match_of_a_text_that_has_only_parts_of_a_slot():
    rng = random.Random(0)
    sets = [templated(rng, 6, 3) for _ in range(300)]
    index = SimilarityIndex(sets, 0.75)
    for number in range(len(sets)):
        index.add(number)
    for _ in range(100):
        own = set(rng.sample(templated(rng, 6, 4), 45))
        best, place = max((len(own & {*one}) / len(own | {*one}), -place) for place, one in enumerate(sets))
        assert index.nearest(array("q", own)) == ((best, -place) if best >= 0.75 else None)


def test_a_long_template_leaves_few_texts_to_compare():
    rng = random.Random(0)
    sets = [templated(rng, 16, 20) for _ in range(1600)]
    index = SimilarityIndex(sets, 0.9)
    for number in range(len(sets)):
        index.add(number)
    assert len(index.candidates(sets[0])) < 50
