"""Tests the vote weights and rewards of each rule against explicit expected values."""

from __future__ import annotations

import itertools
import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorum.configs.schema import Plugin
from quorum.configs.voting_sections import TrainSubsetSection
from quorum.learner.algorithms.advantages import GRPOOptions, grpo_advantages, mean_centered_advantages, rloo_advantages
from quorum.registry import Options
from quorum.types import EndState, GroupScores, Resolution, RolloutGroup, Tally
from quorum.voting.election import NOBODY, Ballots, count
from quorum.voting.resolve import resolve
from quorum.voting.rewards.rewards import reward
from quorum.voting.rewards.subset import choose_trained
from quorum.voting.rules import (
    RestrainOptions,
    SelectiveOptions,
    answer_weights,
    make_rule,
    negative_labels,
    similarities,
)
from quorum.voting.sources import make_source
from quorum.voting.workers.job_runner import finish
from tests.support.builders import make_completion, make_group
from tests.support.votes import decide, section_of, tally_of

ANSWERS = st.lists(st.sampled_from(["7", "8", "9", "10", None]), min_size=1, max_size=12)


def _vote_and_reward(
    tally: Tally, rule: str = "majority", options: Any = (), **fields: Any
) -> tuple[Resolution, list[float]]:
    """Return the vote result and rewards of one tally. The rewards are zeros if the group receives none."""
    section = section_of(rule={"name": rule, "options": dict(options)}, **fields)
    made, chosen = make_rule(section.rule)
    [decided] = resolve([tally], section)
    if not decided.is_paid:
        return decided, [0.0] * len(tally.cluster)
    return decided, made.pay(tally, decided, make_source(section.labels)[0].ballots(tally), chosen).tolist()


def _rewards(answers: Sequence[str | None], *rule: Any, **fields: Any) -> list[float]:
    return _vote_and_reward(tally_of(answers), *rule, **fields)[1]


def _group(*lengths_and_logprobs: tuple[int, float]) -> RolloutGroup:
    return make_group(
        [
            make_completion(i, [1] * length, logprobs=[logprob] * length)
            for i, (length, logprob) in enumerate(lengths_and_logprobs)
        ]
    )


def _weights(group: RolloutGroup, weight: str, rule: str = "majority") -> tuple[float, ...]:
    made, options = make_rule(Plugin(name=rule, options={"weight": weight}))
    return made.weigh(group, options)


@pytest.mark.parametrize("rule", ["majority", "soft"])
def test_vote_weights_match_their_formulas(rule: str) -> None:
    group = _group((2, -0.5), (4, -1.0), (0, 0.0))
    assert _weights(group, "one", rule) == ()
    assert _weights(group, "inverse_length", rule) == (0.5, 0.25, 0.0)
    assert _weights(group, "mean_logprob", rule) == pytest.approx((math.exp(-0.5), math.exp(-1.0), 0.0))
    mixed = make_group([make_completion(0, [1, 2, 3], logprobs=[-1.0, -2.0, -0.75])])
    assert _weights(mixed, "mean_logprob", rule) == pytest.approx((math.exp(-3.75 / 3),))


_COMPLETIONS = st.lists(
    st.tuples(st.sampled_from(["7", "8", "9", None]), st.integers(0, 40), st.floats(-20, 0)), min_size=1, max_size=10
)


@given(_COMPLETIONS, st.sampled_from(["mean_logprob", "inverse_length"]), st.sampled_from(["majority", "soft"]))
def test_answer_with_most_weight_wins_in_any_order(completions: Any, weight: str, rule: str) -> None:
    def vote(order: Sequence[int]) -> tuple[Resolution, dict[int, float]]:
        chosen = [completions[i] for i in order]
        weights = _weights(_group(*[(length, logprob) for _, length, logprob in chosen]), weight)
        resolution, rewards = _vote_and_reward(tally_of([answer for answer, _, _ in chosen], weights=weights), rule)
        return resolution, dict(zip(order, rewards, strict=True))

    by_hand: dict[str, float] = {}
    for answer, length, logprob in completions:
        if answer is not None and length:
            one = 1 / length if weight == "inverse_length" else math.exp(np.float32(logprob))
            by_hand[answer] = by_hand.get(answer, 0.0) + one
    resolution, rewards = vote(range(len(completions)))
    heaviest = sorted(by_hand.values())[-2:]
    if len(heaviest) == 2 and heaviest[0] < heaviest[1] * (1 - 1e-6) or len(heaviest) == 1:
        assert resolution.pseudo_label == max(by_hand, key=lambda answer: by_hand[answer])
    backwards, rewards_backwards = vote(range(len(completions))[::-1])
    assert (backwards.pseudo_label, backwards.agreement) == (resolution.pseudo_label, resolution.agreement)
    assert rewards_backwards == rewards


def test_learner_scores_set_vote_weights_when_present() -> None:
    group = make_group([[5, 6], [7], []])
    scores = GroupScores(entropies=(0.0, 1.0, 0.0), self_certainties=(2.0, 0.5, 0.0))
    for weight, expected in (("self_certainty", (2.0, 0.5, 0.0)), ("low_entropy", (1.0, math.exp(-1.0), 0.0))):
        rule, options = make_rule(Plugin(name="majority", options={"weight": weight}))
        assert rule.needs_scores(options)
        assert rule.weigh(replace(group, scores=scores), options) == pytest.approx(expected)
        assert rule.weigh(group, options) == ()
    rule, options = make_rule(Plugin(name="majority", options={"weight": "mean_logprob"}))
    assert not rule.needs_scores(options)


def test_label_that_no_completion_gave_rewards_none() -> None:
    made = tally_of(["7", "7", "3"], jury=["9", "9", "9", "3"], provenance="teacher")
    resolution, rewards = _vote_and_reward(made, labels="teacher")
    assert (resolution.pseudo_label, resolution.provenance, resolution.is_paid) == ("9", "teacher", True)
    assert made.sizes[resolution.label_cluster] == 0
    assert rewards == [0, 0, 0]


def test_soft_reward_is_the_vote_fraction_of_the_answer() -> None:
    answers = ["7", "7", "7", "3", None]
    assert _rewards(answers, "soft") == pytest.approx([0.75, 0.75, 0.75, 0.25, 0])
    assert _rewards(answers, "soft", {"denominator": "all"}) == pytest.approx([0.6, 0.6, 0.6, 0.2, 0])


@pytest.mark.parametrize("answers", ["aaabb-", "aabbccdd", "aaaaa", "ab", "a", "abc--", "aaaabbbcc---"])
@pytest.mark.parametrize("share", [0.2, 0.5, 0.75, 1.0])
def test_resampled_rewards_match_enumeration_of_all_subsets(answers: str, share: float) -> None:
    size = max(1, round(share * len(answers)))
    parts = list(itertools.combinations(range(len(answers)), size))

    def wins(part: tuple[int, ...], answer: str) -> bool:
        votes = Counter(answers[i] for i in part if answers[i] != "-")
        return all(votes[answer] > number for other, number in votes.items() if other != answer)

    expected = []
    for index, answer in enumerate(answers):
        own = [part for part in parts if index in part]
        expected.append(0.0 if answer == "-" else sum(wins(part, answer) for part in own) / len(own))
    given = [None if answer == "-" else answer for answer in answers]
    assert _rewards(given, "resampled", {"share": share}) == pytest.approx(expected)


def test_tie_gives_soft_rewards_without_a_label() -> None:
    resolution, rewards = _vote_and_reward(tally_of(["7", "3", "7", "3"]), "soft")
    assert (resolution.pseudo_label, resolution.end_state, resolution.is_paid) == (None, None, True)
    assert (resolution.agreement, resolution.margin) == (0.5, 0.0)
    assert rewards == [0.5] * 4
    for threshold in ({"min_agreement": 0.6}, {"min_margin": 0.1}):
        below, nothing = _vote_and_reward(tally_of(["7", "3", "7", "3"]), "soft", elect=threshold)
        assert (below.end_state, nothing) == (EndState.BELOW_THRESHOLD, [0] * 4)


def test_soft_rewards_use_the_fractions_of_external_votes() -> None:
    made = tally_of(["7", "3", "5", None], jury=["3", "3", "7", None], provenance="cross_view")
    resolution, rewards = _vote_and_reward(made, "soft", labels="cross_view")
    assert (resolution.pseudo_label, resolution.agreement) == ("3", 0.5)
    assert rewards == pytest.approx([1 / 3, 2 / 3, 0, 0])


def test_random_rewards_depend_only_on_seed_group_and_index() -> None:
    def pay(answers: list[str | None], group_id: int = 0, **options: Any) -> list[float]:
        return _vote_and_reward(tally_of(answers, group_id=group_id), "random", options)[1]

    assert pay(["7", "7", "3", None]) == pay([None, "3", "1", "2"])
    k = 500
    assert pay([None] * k, probability=0.0) == [0] * k
    assert pay([None] * k, probability=1.0) == [1] * k
    assert 0.2 < np.mean(pay([None] * k, probability=0.3)) < 0.4
    others = [pay([None] * k), pay([None] * k, group_id=1), pay([None] * k, seed=1)]
    assert len({tuple(rewards) for rewards in others}) == 3


def test_random_rewards_are_independent_of_the_trained_subset() -> None:
    rewards = []
    for group_id in range(100):
        tally = tally_of([None] * 64, group_id=group_id)
        chosen = choose_trained(tally, TrainSubsetSection(num_completions=16, choose="random"))
        rewards += np.array(_vote_and_reward(tally, "random")[1])[chosen].tolist()
    assert 0.45 < np.mean(rewards) < 0.55


@pytest.mark.parametrize(
    ("rule", "answers", "paid"),
    [
        ("format_only", ["7", "3", None, "3"], [1, 1, 0, 1]),
        ("format_only", ["7", "3"], [1, 1]),
        ("format_only", [None, None], [0, 0]),
        ("inverted", ["7", "3", None, "3"], [1, 0, 0, 0]),
        ("inverted", ["7", "3"], [0, 0]),
    ],
)
def test_format_only_and_inverted_controls_give_expected_rewards(
    rule: str, answers: list[Any], paid: list[int]
) -> None:
    assert _rewards(answers, rule) == paid


@given(ANSWERS)
def test_controls_still_record_the_vote_result(answers: list[Any]) -> None:
    voted = decide(tally_of(answers))
    for name in ("random", "format_only", "inverted"):
        made = decide(tally_of(answers), rule=name)
        assert (made.pseudo_label, made.agreement, made.margin) == (voted.pseudo_label, voted.agreement, voted.margin)


SEVERAL_ANSWERS = st.lists(st.sampled_from(["7", "8", "9", "10", None]), min_size=2, max_size=12)


def _scored(answers: Sequence[str | None], entropies: Sequence[float], **fields: Any) -> Tally:
    return replace(tally_of(answers, **fields), entropies=tuple(entropies))


def test_restrain_rewards_each_answer_with_its_gaussian_weight() -> None:
    decided, rewards = _vote_and_reward(tally_of(["7", "7", "7", "8", None]), "restrain", {"sigma": 0.5, "kappa": 3})
    seven, eight = math.exp(-(0.4**2) / 0.5), math.exp(-(0.8**2) / 0.5)
    assert (decided.pseudo_label, decided.penalty, decided.end_state) == ("7", 0.0, None)
    expected = [seven / (seven + eight)] * 3 + [eight / (seven + eight), 0.0]
    assert rewards == pytest.approx(expected, abs=1e-7)


def test_restrain_penalizes_a_group_below_kappa() -> None:
    decided, rewards = _vote_and_reward(tally_of(["7", "7", "8", "9"]), "restrain", {"kappa": 3, "delta": 0.25})
    assert (decided.pseudo_label, decided.agreement, decided.penalty) == (None, 0.5, 0.25)
    assert (decided.end_state, decided.is_paid, rewards) == (None, True, [0.0] * 4)
    kept, _ = _vote_and_reward(tally_of(["7", "7", "8", "9"]), "restrain", {"kappa": 3}, batch={"no_signal": "drop"})
    assert kept.end_state is None
    unpenalised, _ = _vote_and_reward(
        tally_of(["7", "7", "8", "9"]), "restrain", {"kappa": 3, "delta": 0}, batch={"no_signal": "drop"}
    )
    assert unpenalised.end_state is EndState.NO_SIGNAL


def test_restrain_accepts_a_single_ground_truth_vote() -> None:
    tally = tally_of(["7", "7", "8", "9"], jury=["7"], provenance="ground_truth")
    decided, rewards = _vote_and_reward(tally, "restrain", {"kappa": 3}, labels="ground_truth")
    assert (decided.pseudo_label, decided.penalty, rewards) == ("7", 0.0, [1.0, 1.0, 0.0, 0.0])


def test_restrain_rewards_both_tied_answers_without_a_label() -> None:
    decided, rewards = _vote_and_reward(tally_of(["7", "7", "8", "8"]), "restrain", {"kappa": 2})
    assert (decided.pseudo_label, decided.is_paid, rewards) == (None, True, [0.5] * 4)


def test_restrain_with_small_sigma_is_majority_voting_without_division_by_zero() -> None:
    assert answer_weights(Ballots((3.0, 1.0), 100.0), RestrainOptions(sigma=0.005)) == pytest.approx((1.0, 0.0))


@given(answers=SEVERAL_ANSWERS)
def test_restrain_reward_equals_the_weighted_sum_of_per_label_advantages(answers: list[Any]) -> None:
    """Check `sum_j w_j * A(answer == j)` for the linear estimators, and for GRPO with `standardize`."""
    tally, options = tally_of(answers), RestrainOptions(kappa=0)
    everybody = np.ones(len(answers), dtype=bool)
    weights = answer_weights(count(tally, "own"), options)
    members = [np.array([float(c == j) for c in tally.cluster]) for j in range(len(weights))]
    for estimate, standardize in ((rloo_advantages, False), (mean_centered_advantages, False)):
        _, rewards = _vote_and_reward(tally, "restrain", {"kappa": 0, "standardize": standardize})
        summed = sum(w * estimate(r, everybody, Options()) for w, r in zip(weights, members, strict=True))
        assert np.asarray(estimate(np.array(rewards), everybody, Options())) == pytest.approx(summed, abs=1e-6)
    _, rewards = _vote_and_reward(tally, "restrain", {"kappa": 0, "standardize": True})
    exact = GRPOOptions(epsilon=1e-12)
    summed = sum(w * grpo_advantages(r, everybody, exact) for w, r in zip(weights, members, strict=True))
    assert np.asarray(mean_centered_advantages(np.array(rewards), everybody, Options())) == pytest.approx(
        summed, abs=1e-5
    )


OF_32 = ["7"] * 12 + ["8"] * 8 + ["9"] * 2 + ["10"] * 3 + [None] * 7
"""The four answers have vote fractions 0.375, 0.25, 0.0625 and 0.09375, so the winner's margin is exactly 0.125."""


def _entropies(of_nine: float, of_ten: float) -> list[float]:
    return [1.0] * 20 + [of_nine] * 2 + [of_ten] * 3 + [1.0] * 7


def test_scrl_rewards_the_label_and_penalizes_negative_labels_and_abstentions() -> None:
    decided, rewards = _vote_and_reward(_scored(OF_32, _entropies(2.0, 0.5)), "scrl")
    assert (decided.pseudo_label, decided.agreement, decided.margin) == ("7", 0.375, 0.125)
    assert rewards == [1.0] * 12 + [0.0] * 8 + [-1.0] * 2 + [0.0] * 3 + [-1.0] * 7


def test_scrl_applies_negative_labels_even_without_a_positive_label() -> None:
    answers = ["7"] * 11 + ["8"] * 9 + OF_32[20:]
    decided, rewards = _vote_and_reward(_scored(answers, _entropies(2.0, 2.0)), "scrl")
    assert (decided.pseudo_label, decided.is_paid, decided.end_state) == (None, True, None)
    assert rewards == [0.0] * 20 + [-1.0] * 12
    nothing, _ = _vote_and_reward(_scored(answers, _entropies(0.5, 0.5)), "scrl")
    assert (nothing.end_state, nothing.is_paid) == (EndState.BELOW_THRESHOLD, False)
    close = ["7"] * 12 + ["8"] * 9 + ["9"] * 11
    assert _vote_and_reward(_scored(close, [1.0] * 32), "scrl")[0].end_state is EndState.BELOW_THRESHOLD


def test_scrl_continuous_mode_subtracts_excess_entropy() -> None:
    tally = _scored(["7", "7", "7", "8", "8", "9"], [1.0, 1.0, 1.0, 2.0, 2.0, 5.0])
    options = {"mode": "continuous", "tau_pos": 0.4, "tau_low": 0.2, "tau_margin": 0.1, "entropy_weight": 0.1}
    _, rewards = _vote_and_reward(tally, "scrl", options)
    expected = [0.5 - 0.4 + 0.1] * 3 + [0.0] * 2 + [1 / 6 - 0.2 - 0.3]
    assert rewards == pytest.approx(expected, abs=1e-7)


def test_without_entropies_there_are_no_negative_labels() -> None:
    tally = tally_of(OF_32)
    assert negative_labels(tally, count(tally, "own"), NOBODY, SelectiveOptions()) == ()


def test_scrl_requests_entropies_only_when_needed() -> None:
    for options, is_asked in (
        ({}, True),
        ({"tau_low": 0}, False),
        ({"tau_low": 0, "mode": "continuous"}, True),
        ({"tau_low": 0, "mode": "continuous", "entropy_weight": 0}, False),
    ):
        rule, made = make_rule(Plugin(name="scrl", options=options))
        assert rule.needs_scores(made) is is_asked


def _novelty_rewards(texts: list[str], answers: list[str | None], **options: Any) -> list[float]:
    tokens = [[ord(letter) for letter in text] for text in texts]
    group, made = make_group(tokens, texts=texts), tally_of(answers)
    section = section_of(rule={"name": "novelty", "options": options})
    scored = finish(reward(group, made, resolve([made], section)[0], section))
    return scored.rewards.tolist()


def _sequence(text: str) -> Any:
    return np.array([ord(letter) for letter in text], dtype=np.uint64)


def test_similarity_is_the_cosine_of_n_gram_counts() -> None:
    # The bigram counts are abab = {ab: 2, ba: 1}, abb = {ab: 1, bb: 1} and zz = {zz: 1}. "z" is one short n-gram.
    alike = similarities([_sequence(text) for text in ("abab", "abb", "zz", "", "z")], 2)
    assert alike[0].tolist() == pytest.approx([1.0, 2 / math.sqrt(5 * 2), 0.0, 0.0, 0.0])
    assert alike[3].tolist() == [0.0] * 5
    assert alike[4].tolist() == [0.0, 0.0, 0.0, 0.0, 1.0]
    assert (alike == alike.T).all()


def test_novelty_scales_rewards_within_the_majority_and_minority_ranges() -> None:
    # With n=1, the majority is aa, aa and ab, and cos(aa, ab) = s. The minority is cc and cd, also with cosine s.
    s = 1 / math.sqrt(2)
    twins, odd = 1 - (0.5 * (1 + s) / 2 + 0.5 * 1), 1 - (0.5 * s + 0.5 * s)
    assert odd > twins
    rewards = _novelty_rewards(["aa", "aa", "ab", "cc", "cd", "zz"], ["7", "7", "7", "8", "8", None], n=1)
    assert rewards == pytest.approx([0.5, 0.5, 1.0, -0.75, -0.75, -1.0])


def test_novelty_uses_max_similarity_to_all_and_mean_similarity_to_own_side() -> None:
    # In the majority, aab is similar to the minority's aaab, whereas bcd is not similar to any other text.
    texts, answers = ["aab", "bcd", "aaab"], ["7", "7", "8"]
    near, far = 6 + 1, 1
    own = 1 / math.sqrt(5 * 3)
    novelty = [
        1 - (0.5 * own + 0.5 * near / math.sqrt(5 * 10)),
        1 - (0.5 * own + 0.5 * max(own, far / math.sqrt(3 * 10))),
    ]
    assert novelty[1] > novelty[0]
    assert _novelty_rewards(texts, answers, n=1)[:2] == [0.5, 1.0]
    # If only the mean similarity counts, both are equally novel.
    assert _novelty_rewards(texts, answers, n=1, mean_share=1.0)[:2] == [0.75, 0.75]


def test_novelty_can_use_token_ngrams() -> None:
    texts, answers = ["abcd", "abce", "vwxyz"], ["7", "7", "7"]
    assert _novelty_rewards(texts, answers, unit="tokens", n=2) == _novelty_rewards(
        texts, answers, unit="characters", n=2
    )
