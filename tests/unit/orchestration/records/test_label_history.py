"""Tests for detecting label flips and for saving the label history in checkpoints."""

from __future__ import annotations

import json
from dataclasses import replace

from quorum.orchestration.records.label_history import LabelHistory
from quorum.types import EndState
from quorum.voting.resolve import PromptPast
from tests.support.run_builder import make_tally
from tests.support.votes import decide


def test_flip_is_reported_only_when_the_label_changes() -> None:
    history = LabelHistory()
    flips = [history.visit("p", [label], label) for label in ("7", "7", "8", "7", "7")]
    assert flips == [None, False, True, True, False]
    assert history.visit("p", {"7.0", "7"}, "7.0") is False, (
        "an equivalent spelling in the winning cluster is not a flip"
    )
    assert history.visit("p", {"7"}, "7") is True


def test_history_records_groups_in_order_with_all_answers_of_the_winning_cluster() -> None:
    tally = make_tally(0, ("0.5", "3", "0.5:a half", None))
    first = decide(tally)
    second = replace(first, label_cluster=1, pseudo_label="3")
    nobody = replace(first, label_cluster=-1, pseudo_label=None, end_state=EndState.NO_LABEL)
    history = LabelHistory.from_state({"p": "0.5:a half", "q": "0.5:a half"})
    visits = history.visit_groups(["p", "q", "r", "p"], [tally] * 4, [first, second, first, nobody])
    assert [visit.has_flipped for visit in visits] == [False, True, None, None]
    assert {name: held[0] for name, held in history.state().items()} == {"p": "0.5", "q": "3", "r": "0.5"}


def test_majority_is_supported_if_it_appeared_in_the_first_mostly_answered_group() -> None:
    """The first group has only one answer in four completions, so the second group supplies the initial answers."""
    history, found = LabelHistory(), []
    for answers in ((None, None, None, "9"), ("7", "7", "8", None), ("8", "8"), ("9", "9"), ("8", "9"), ("7", None)):
        tally = make_tally(0, answers)
        found += [visit.is_supported for visit in history.visit_groups(["p"], [tally], [decide(tally)])]
        history = LabelHistory.from_state(json.loads(json.dumps(history.state())))
    assert found == [None, None, True, False, None, True]


def test_recent_history_survives_a_json_round_trip() -> None:
    history = LabelHistory(memory=3)
    for label, agreement in (("7", 0.25), ("8", 0.5), ("8", 0.75), (None, 0.9), ("7", 1.0), ("7", 0.5)):
        history.visit("p", (), label, agreement)
    past = history.past("p")
    assert (past.label, past.flips, past.agreements) == ("7", (False, True, False), (0.75, 1.0, 0.5))
    state = json.loads(json.dumps(history.state()))
    assert state == {"p": ["7", "010", [0.75, 1.0, 0.5], {}, []]}
    assert LabelHistory.from_state(state, memory=3).past("p") == past
    assert LabelHistory.from_state(state).past("p") == PromptPast("7"), "without memory only the label is kept"
    for earlier in ("7", ["7", "", []], ["7", "", [], {"7": 2}]):  # These are the formats of older releases.
        assert LabelHistory.from_state({"p": earlier}, memory=3).past("p") == PromptPast("7")
    assert history.past("q").label is None


def test_vote_counts_accumulate_across_occurrences_with_or_without_a_label() -> None:
    history = LabelHistory(keeps_votes=True)
    for answers in (("7", "8"), ("8", "8", None)):
        tally = make_tally(0, answers)
        history.visit_groups(["p"], [tally], [decide(tally)])
        history = LabelHistory.from_state(json.loads(json.dumps(history.state())), keeps_votes=True)
    assert (history.past("p").label, history.past("p").votes) == ("8", {"8": 3, "7": 1})
    assert not LabelHistory.from_state(history.state()).past("p").votes
