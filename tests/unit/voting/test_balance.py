"""Compares the rule `balanced` with its formula in exact fractions, and tests the settings that it interacts with."""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import replace
from fractions import Fraction
from unittest.mock import Mock

import pytest

from quorum.configs.load import load_config
from quorum.errors import ConfigError
from quorum.orchestration.driver.groups.batches import Batches
from quorum.orchestration.driver.groups.group_state import Group, GroupState
from quorum.orchestration.driver.groups.votes import StepVote
from quorum.orchestration.setup.checks.adaptive_checks import adaptive_problems
from quorum.orchestration.setup.checks.balance_checks import balance_notes, check_balance
from quorum.types import EndState, GroupKey, Role, Tally
from quorum.voting import vote
from quorum.voting.resolve import StepContext, resolve
from tests.support.votes import section_of, tally_of

BALANCED = section_of(rule="balanced")
BIASED = ["1111"] * 6 + ["1112"] * 2
"""Each group has one character per completion. A dash stands for a completion without an answer."""


def tallies(groups: Sequence[str]) -> list[Tally]:
    return [tally_of([None if answer == "-" else answer for answer in group]) for group in groups]


def plain_label(groups: Sequence[str], index: int) -> str | None:
    parsed = [group.replace("-", "") for group in groups]
    own, others = parsed[index], [group for j, group in enumerate(parsed) if group and j != index]
    scores = {
        answer: Fraction(own.count(answer), len(own))
        - sum(Fraction(other.count(answer), len(other) * len(others)) for other in others)
        for answer in set(own)
    }
    best = [answer for answer in scores if scores[answer] == max(scores.values())]
    return best[0] if len(best) == 1 else None


@pytest.mark.parametrize("rounds", [[0] * 8, [0] * 8 + [1] * 3 + [2]], ids=["one round", "refilled"])
def test_labels_and_weights_follow_the_formula(rounds: list[int]) -> None:
    rng = random.Random(0)
    for _ in range(150):
        alphabet, k = rng.choice(["12", "1112-", "1234-", "12--------"]), rng.randint(2, 6)
        groups = ["".join(rng.choices(alphabet, k=k)) for _ in rounds]
        labels = [plain_label(groups[: sum(r <= own for r in rounds)], i) for i, own in enumerate(rounds)]
        given = [label for label in labels if label]
        weights = [len(given) / (len(set(given)) * given.count(label)) for label in given]
        decided = resolve(tallies(groups), BALANCED, StepContext(rounds=rounds))
        assert [one.pseudo_label for one in decided] == labels
        assert [one.weight for one in decided if one.end_state is None] == pytest.approx(weights)
        assert all(0 <= one.margin <= one.agreement <= 1 for one in decided)
        assert resolve(tallies(groups[::-1]), BALANCED, StepContext(rounds=rounds[::-1])) == decided[::-1]


def test_identical_groups_tie_despite_rounding() -> None:
    assert {one.end_state for one in resolve(tallies(["1111223"] * 11), BALANCED)} == {EndState.NO_LABEL}


def test_api_rewards_a_minority_and_refuses_a_small_batch() -> None:
    groups = [list(group) for group in BIASED]
    last = vote(groups, rule="balanced", min_margin=0.2)[-1]
    assert (last.pseudo_label, last.agreement, last.rewards.tolist()) == ("2", 0.25, [0, 0, 0, 1])
    assert last.scored is not None and last.scored.weight == 2
    with pytest.raises(ConfigError, match="at least 8 prompts per batch, but got 7"):
        vote(groups[:7], rule="balanced")


def test_dropped_groups_correct_the_vote_but_take_no_weight() -> None:
    decided = resolve(tallies([*BIASED, "111-"]), section_of(rule="balanced", batch={"no_signal": "drop"}))
    kept = [(one.pseudo_label, one.weight) for one in decided if one.end_state is None]
    assert kept == [("2", 0.75), ("2", 0.75), ("1", 1.5)]


@pytest.mark.parametrize(("num_declined", "label"), [(2, "2"), (3, None)])
def test_ineligible_answers_must_reach_the_most_common_answer_to_block(num_declined: int, label: str | None) -> None:
    *others, last = tallies([*BIASED, "1112" + "-" * num_declined])
    last = replace(last, ineligible=(None,) * 4 + ("",) * num_declined)
    assert resolve([*others, last], BALANCED)[-1].pseudo_label == label


def test_training_needs_large_shuffled_batches_of_full_groups() -> None:
    def config(*words: str):
        return load_config("tasks/sentiment", ["voting.rule=balanced", *words])

    check_balance(config())
    for word in ("rollout.prompts_per_step=7", "data.shuffle=false"):
        with pytest.raises(ConfigError, match=word.partition("=")[0]):
            check_balance(config(word))
    assert "voting.rule=balanced" in adaptive_problems(config("rollout.adaptive.first_wave=2"))[0]
    assert balance_notes(config()) == []
    assert "min_margin" in balance_notes(config("voting.gate.min_agreement=0.5"))[0]


def test_rule_is_recommended_with_its_limit_for_classes_only() -> None:
    [note] = balance_notes(load_config("tasks/sentiment"))
    assert "voting.rule=balanced" in note and "imbalanced" in note
    assert balance_notes(load_config("tasks/records")) == []


def test_driver_compares_a_refill_with_earlier_rounds_and_reweighs_them() -> None:
    batches = Mock(_config=Mock(voting=BALANCED), _reward=lambda kept: [one.weight for _, _, one in kept])
    batches._adaptive.is_short.return_value = False
    step = StepVote()
    for answers in ([*BIASED[:7], "----"], ["1112"]):
        new = [Group(GroupKey(0, Role.TRAIN, 0), GroupState.TAKEN, Mock()) for _ in answers]
        batches.rollout.collect_tallies.return_value = tallies(answers)
        step.num_rounds += 1
        Batches._vote(batches, new, step, 0)
        step.groups += new
    assert step.receipts == pytest.approx([2 / 3] * 6 + [2, 2])
    assert [group.record().round for group in step.groups] == [0] * 8 + [1]
