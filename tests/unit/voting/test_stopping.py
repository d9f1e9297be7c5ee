"""Tests that vote-only completions stop as soon as the label is certain, and that stopping changes no reward."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from itertools import combinations_with_replacement, product
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorum.configs.schema import VotingSection
from quorum.configs.voting_sections import TrainSubsetSection
from quorum.registry import Entry
from quorum.types import Outcome, RolloutGroup
from quorum.voting.election import majority_decided
from quorum.voting.equivalence import EQUIVALENCES, pairwise
from quorum.voting.resolve import resolve
from quorum.voting.rewards.subset import choose_trained, is_decided, stop_problems, vote_only_indices
from quorum.voting.rules import VOTE_RULES
from quorum.voting.service import Voter
from quorum.voting.tally import Finished, tally
from quorum.voting.workers.job_runner import finish
from tests.support.builders import make_completion, make_group
from tests.support.same_value import same_value
from tests.support.votes import BOXED, CATASTROPHE, EXACT, boxed, section_of, tally_of, vote_on

ANSWERS = st.sampled_from(["7", "8", "9", None])
TIES = st.sampled_from(["nobody", "first", "seeded"])
ABLE = ["format_only", "inverted", "majority", "random", "srt_compat", "ttrl_compat"]


def _label(answers: Sequence[str | None], **elect: Any) -> str | None:
    return resolve([tally_of(answers)], section_of(elect=elect))[0].pseudo_label


def _group(answers: Sequence[str | None], stopped: Sequence[int] = ()) -> RolloutGroup:
    """Build a group in which the completions at the indices `stopped` were aborted after writing a box."""
    return make_group(
        [
            make_completion(i, [1], text=r"\boxed{9}", finish_reason="abort")
            if i in stopped
            else make_completion(i, [1, 2], text=boxed(answer))
            for i, answer in enumerate(answers)
        ],
        group_id=3,
    )


def _is_decided(answers: Sequence[str | None], k: int, section: VotingSection) -> bool:
    return finish(is_decided([Finished(boxed(answer), "stop") for answer in answers], k, section, BOXED, EXACT))


@pytest.mark.slow
def test_majority_is_decided_exactly_when_remaining_votes_cannot_change_it() -> None:
    for num_finished, remaining in product(range(6), range(4)):
        new = [f"new {i}" for i in range(remaining)]
        for answers in combinations_with_replacement(["7", "8", "9", None], num_finished):
            counts = list(Counter(answer for answer in answers if answer is not None).values())
            ends = combinations_with_replacement(["7", "8", "9", None, *new], remaining)
            labels = {_label([*answers, *end]) if answers or end else None for end in ends}
            assert majority_decided(counts, remaining) is (len(labels) == 1), (answers, remaining, labels)


@pytest.mark.parametrize("name", ABLE)
@given(
    finished=st.lists(ANSWERS, min_size=1, max_size=7),
    one=st.lists(st.sampled_from(["7", "8", "9", "10", "11", None]), max_size=3),
    random=st.randoms(use_true_random=False),
    tie=TIES,
    denominator=st.sampled_from(["all", "parsed"]),
)
def test_stopping_a_decided_vote_changes_neither_label_nor_finished_rewards(
    name: str, finished: list[Any], one: list[Any], random: Any, tie: str, denominator: str
) -> None:
    """Insert the remaining completions at random positions, and compare finishing them with stopping them."""
    k = len(finished) + len(one)
    section = section_of(rule=name, elect={"tie": tie, "denominator": denominator})
    if not _is_decided(finished, k, section):
        return
    late = sorted(random.sample(range(k), len(one)))
    answers: list[Any] = list(finished)
    for index, answer in zip(late, one, strict=True):
        answers.insert(index, answer)
    whole, paid = vote_on(_group(answers), section)
    cut, paid_cut = vote_on(_group(answers, stopped=late), section)
    assert (cut.pseudo_label, cut.end_state, cut.is_paid) == (whole.pseudo_label, whole.end_state, whole.is_paid)
    kept = np.isin(np.arange(k), late, invert=True)
    assert paid_cut.rewards[kept].tolist() == paid.rewards[kept].tolist()
    assert not paid_cut.rewards[~kept].any()
    assert not paid_cut.train_mask[~kept].any()
    assert 0 <= cut.margin <= whole.margin + 1e-12
    assert cut.agreement <= whole.agreement + 1e-12


@given(st.lists(ANSWERS, min_size=1, max_size=10), TIES)
def test_every_vote_is_decided_in_the_end_and_stays_decided(answers: list[Any], tie: str) -> None:
    section = section_of(elect={"tie": tie})
    verdicts = [_is_decided(answers[:n], len(answers), section) for n in range(len(answers) + 1)]
    assert verdicts == sorted(verdicts)
    assert verdicts[-1]


def test_stopped_completions_count_as_unknown_votes() -> None:
    finished = [Finished(boxed("7"), "stop")] * 3 + [Finished(boxed("7"), "abort")] * 3
    assert finish(is_decided(finished, 6, VotingSection(), BOXED, EXACT)) is False
    assert finish(is_decided([*finished, Finished(boxed("7"), "stop")], 7, VotingSection(), BOXED, EXACT)) is True


def test_completions_cut_at_the_limit_abstain_or_vote_by_setting() -> None:
    finished = [Finished(boxed("7"), "length")] * 3
    assert finish(is_decided(finished, 4, section_of(truncated="vote"), BOXED, EXACT)) is True
    assert finish(is_decided(finished, 4, VotingSection(), BOXED, EXACT)) is False


def test_stopped_completions_count_as_disagreeing_in_agreement_and_margin() -> None:
    group = _group(["7"] * 5 + ["8"] + [None] * 2 + ["-"] * 2, stopped=[8, 9])
    made = finish(tally(group, BOXED, EXACT, truncated="vote"))
    assert made.num_stopped == 2
    assert made.outcomes[-3:] == (Outcome.UNPARSED, Outcome.STOPPED, Outcome.STOPPED)
    decided = resolve([made], VotingSection())[0]
    assert (decided.agreement, decided.margin) == (0.5, 0.2)
    parsed = resolve([made], section_of(elect={"denominator": "parsed"}))[0]
    assert (parsed.agreement, parsed.margin) == (5 / 8, 2 / 8)


@pytest.mark.parametrize(
    ("fields", "words"),
    [
        ({"rule": "soft"}, ["voting.rule=soft", "majority"]),
        ({"rule": {"name": "majority", "options": {"weight": "mean_logprob"}}}, ["weight=mean_logprob"]),
        ({"rule": {"name": "majority", "options": {"weight": "low_entropy"}}}, ["weight=low_entropy"]),
        ({"rule": {"name": "srt_compat", "options": {"soft": True}}}, ["srt_compat with soft=True"]),
        ({"equivalence": "math_verify"}, ["voting.equivalence=math_verify", "exact or raw"]),
        ({"equivalence": "numeric"}, ["voting.equivalence=numeric"]),
    ],
)
def test_rules_and_equivalences_without_early_stopping_are_rejected(fields: Any, words: list[str]) -> None:
    [problem] = stop_problems(section_of(**{"equivalence": "exact"} | fields))
    assert problem.startswith("rollout.stop_decided: voting.")
    assert all(word in problem for word in [*words, "stop_decided=false"])


def test_early_stopping_supports_only_listed_rules_and_no_custom_equivalence(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert sorted(name for name in VOTE_RULES if not stop_problems(section_of(rule=name, equivalence="exact"))) == ABLE
    monkeypatch.setitem(EQUIVALENCES, "same_value", pairwise(same_value))  # type: ignore[arg-type]
    assert "same_value" in stop_problems(section_of(equivalence="same_value"))[0]


def test_custom_rule_can_define_when_a_vote_is_decided(monkeypatch: pytest.MonkeyPatch) -> None:
    rule = replace(VOTE_RULES["majority"].target, decided=lambda options: lambda counts, remaining: max(counts) >= 3)
    monkeypatch.setitem(VOTE_RULES, "first_to_three", Entry(rule))
    section = section_of(rule="first_to_three")
    # More than half of the group must have finished.
    assert [_is_decided(["7"] * 3, k, section) for k in (5, 6)] == [True, False]
    assert not _is_decided(["7", "7", "8", "8"], 5, section)


@given(
    st.integers(1, 12),
    st.one_of(st.none(), st.integers(1, 12)),
    st.sampled_from(["first", "random"]),
    st.integers(0, 9),
    st.randoms(use_true_random=False),
)
def test_vote_only_indices_complement_the_train_mask(
    k: int, num: int | None, choose: Any, seed: int, random: Any
) -> None:
    section = TrainSubsetSection(num_completions=num, choose=choose, seed=seed)
    vote_only = vote_only_indices(3, k, section)
    assert len(vote_only) == k - min(k, num or k)
    stopped = [index for index in vote_only if random.random() < 0.5]
    made = finish(tally(_group(["7"] * k, stopped), BOXED, EXACT))
    assert tuple(np.flatnonzero(~choose_trained(made, section)).tolist()) == vote_only


def test_vote_only_indices_rejects_stratified_choice() -> None:
    with pytest.raises(ValueError, match="stratified"):
        vote_only_indices(0, 8, TrainSubsetSection(num_completions=4, choose="stratified"))


def test_stopped_completions_are_never_chosen_for_training() -> None:
    made = finish(tally(_group(["7"] * 8, stopped=[1, 2, 6]), BOXED, EXACT))
    for choose in ("first", "random", "stratified"):
        for num in (None, 3, 5, 8):
            chosen = choose_trained(made, section_of(train={"num_completions": num, "choose": choose}).train)
            assert (chosen[[1, 2, 6]].any(), chosen.sum()) == (False, min(num or 8, 5))


def test_voter_reports_when_a_group_is_decided() -> None:
    voter = Voter(VotingSection())
    seven = [(i, boxed("7"), "stop") for i in (5, 0, 3)]
    assert asyncio.run(voter.decided(seven, 7)) is False
    assert asyncio.run(voter.decided([*seven, (1, boxed("7"), "stop")], 7)) is True
    assert asyncio.run(voter.decided([*seven, (1, "it is 7", "stop")], 7)) is True
    assert asyncio.run(voter.decided([*seven, (1, "it is 7", "stop")], 7, "boxed")) is False


@pytest.mark.slow
def test_extraction_timeout_prevents_early_stopping() -> None:
    hanging = CATASTROPHE[1]
    section = section_of(
        extractor={"name": "regex", "options": {"pattern": r"(?:a+)+$|\d"}}, service={"cpu_seconds": 0.3}
    )
    voter = Voter(section)
    texts = [*((i, "7", "stop") for i in range(4)), (4, hanging, "stop")]
    try:
        assert asyncio.run(voter.decided(texts[:4], 6)) is True
        assert asyncio.run(voter.decided(texts, 6)) is False
        assert asyncio.run(voter.decided([*texts, (5, "8", "stop")], 6)) is True
    finally:
        voter.stop()
