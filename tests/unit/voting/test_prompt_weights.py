"""Tests the agreement filter and the weighting of groups by prompt history against explicit expected values."""

from __future__ import annotations

import math
from typing import Any

import pytest

from quorum.configs.voting_sections import FlipSection
from quorum.types import EndState, Resolution
from quorum.voting.resolve import PromptPast, StepContext, add_past_votes, check, is_relocked, resolve
from quorum.voting.rewards.rewards import reward, summarize_scores
from quorum.voting.workers.job_runner import finish
from tests.support.builders import make_group
from tests.support.votes import decide, section_of, tally_of

BELOW, ABOVE = EndState.BELOW_THRESHOLD, EndState.ABOVE_THRESHOLD


def _decided(answers: list[str | None], past: PromptPast | None = None, step: int = 0, **fields: Any) -> Resolution:
    context = StepContext(step, () if past is None else (past,))
    return resolve([tally_of(answers)], section_of(**fields), context)[0]


def _of_ten(size: int) -> list[str | None]:
    return [*["7"] * size, *[str(100 + i) for i in range(10 - size)]]


# ---- The agreement filter (`voting.gate`)


@pytest.mark.parametrize(
    ("size", "end_state"), [(2, BELOW), (3, None), (9, None), (10, ABOVE)], ids=["ambiguous", "low", "high", "easy"]
)
def test_only_groups_of_medium_agreement_are_trained_on_and_all_keep_their_label(
    size: int, end_state: EndState | None
) -> None:
    decided = _decided(_of_ten(size), gate={"min_agreement": 0.3, "max_agreement": 0.9})
    assert (decided.end_state, decided.pseudo_label, decided.agreement) == (end_state, "7", size / 10)


def test_gate_follows_its_schedule() -> None:
    gate = {"min_agreement": {"start": 0.2, "end": 0.6, "steps": 4}}
    assert [_decided(_of_ten(4), step=step, gate=gate).end_state for step in range(5)] == [None] * 3 + [BELOW] * 2


def test_gate_applies_to_ties_under_the_soft_rule() -> None:
    tied = ["7", "7", "3", "3"]
    assert _decided(tied, rule="soft", gate={"min_agreement": 0.6}).end_state is BELOW
    assert _decided(tied, rule="soft", gate={"min_agreement": 0.5}).end_state is None
    restrained = _decided(["1", "2", "3", "4"], rule="restrain", gate={"min_agreement": 0.6})
    assert restrained.end_state is None and restrained.penalty, (
        "the penalty for lacking a majority must still be trained on"
    )


def test_gate_skips_ground_truth_labels_but_applies_to_votes() -> None:
    fields: dict[str, Any] = {
        "gate": {"max_agreement": 0.5},
        "labels": {"name": "ground_truth", "options": {"share": 0.5}},
    }
    revealed = tally_of(["7", "3"], jury=["7"], provenance="ground_truth")
    voted = tally_of(["7", "7", "7", "3"])
    one, other = resolve([revealed, voted], section_of(**fields))
    assert (one.end_state, one.agreement, one.provenance) == (None, 1.0, "ground_truth")
    assert (other.end_state, other.provenance) == (ABOVE, "majority")


# ---- Weights from the initial model's label table


def test_group_weight_follows_agreement_in_the_table() -> None:
    prompts = {"table": "labels.parquet", "sigma": 0.25}
    weights = [_decided(["7"], PromptPast(base_agreement=share), prompts=prompts).weight for share in (1.0, 0.5, 0.0)]
    assert weights == pytest.approx([1.0, math.exp(-2.0), math.exp(-8.0)])
    assert _decided(["7"], PromptPast(), prompts=prompts).weight == 1.0
    assert _decided(["7"], prompts=prompts).weight == 1.0


# ---- Label flips

FLIPS = {"window": 4, "threshold": 0.3, "discount": 0.5, "minority_share": 0.0, "skip_share": 0.0}


def test_group_weight_falls_with_the_flip_rate() -> None:
    past = PromptPast("8", flips=(True, True, False, False, True), agreements=(0.5,) * 6)
    prompts = {"flips": FLIPS}
    assert _decided(["8", "8", "7", None], past, prompts=prompts).weight == 1 - 0.5 * 1 / 4, "F F T, and no flip now"
    assert _decided(["7", "7", "8", None], past, prompts=prompts).weight == 1 - 0.5 * 2 / 4, "F F T, and a flip now"
    assert _decided(["7", "7", "8", None], PromptPast(), prompts=prompts).weight == 1.0, "the first visit"


def test_an_earlier_spelling_of_the_label_is_no_flip() -> None:
    tally = tally_of(["$7$", "7", "7."])
    past = PromptPast("7", flips=(False,) * 4, agreements=(1.0,) * 5)
    assert resolve([tally], section_of(prompts={"flips": FLIPS}), StepContext(0, (past,)))[0].weight == 1.0


def test_flips_at_high_agreement_lower_the_weight_further() -> None:
    past = PromptPast("8", flips=(True, True, True), agreements=(0.5,) * 4)
    prompts = {"flips": FLIPS | {"confident": 0.6, "confident_discount": 0.3}}
    assert _decided(["7", "7", "7", "8"], past, prompts=prompts).weight == pytest.approx(0.5 * 0.7)
    assert _decided(["7", "7", "8", None], past, prompts=prompts).weight == pytest.approx(0.5)


def test_minority_answers_of_a_flipping_prompt_share_part_of_the_reward() -> None:
    answers = ["7"] * 4 + ["8"] * 3 + ["9"] * 2 + ["10"] + [None] * 2
    prompts = {"flips": FLIPS | {"minority_share": 0.3, "minority_votes": 0.15}}
    tally = tally_of(answers)
    for past, expected in (
        (PromptPast("8", (True, True, False), (0.5,) * 4), [0.7] * 4 + [0.18] * 3 + [0.12] * 2 + [0.0] * 3),
        (PromptPast("7", (False, False, False), (0.5,) * 4), [1.0] * 4 + [0.0] * 8),
    ):
        section = section_of(prompts=prompts)
        [decided] = resolve([tally], section, StepContext(0, (past,)))
        group = make_group([[1]] * len(answers))
        scored = finish(reward(group, tally, decided, section))
        assert scored.rewards.tolist() == pytest.approx(expected, abs=1e-7)
        assert summarize_scores(scored).weight == scored.weight == decided.weight


def test_relocked_needs_a_past_flip_then_a_stable_window_with_high_agreement() -> None:
    section = FlipSection(window=3, threshold=0.3, locked=0.7)
    still = (False,) * 3
    assert is_relocked(PromptPast("7", (True, *still), (0.4, 0.4, 0.7, 0.8, 0.9)), section)
    assert not is_relocked(PromptPast("7", (False, *still), (0.4, 0.4, 0.7, 0.8, 0.9)), section), "never changed"
    assert not is_relocked(PromptPast("7", (True, False), (0.9,) * 3), section), "no full window yet"
    assert not is_relocked(PromptPast("7", (True, False, True, False), (0.9,) * 5), section), "still flipping"
    assert not is_relocked(PromptPast("7", (True, *still), (0.9, 0.9, 0.7, 0.7, 0.7)), section), "not above 0.7"


def _locked(num: int, **flips: Any) -> list[Resolution]:
    tallies = [tally_of(["7", "7"], group_id=i) for i in range(num)]
    pasts = (PromptPast("7", (True, False, False, False, False), (1.0,) * 6),) * num
    section = section_of(prompts={"flips": {"window": 4, **flips}})
    return resolve(tallies, section, StepContext(0, pasts))


def test_relocked_prompts_are_skipped_randomly_up_to_the_limit() -> None:
    gone = [one.group_id for one in _locked(8, skip_share=1.0) if one.end_state is EndState.RELOCKED]
    assert gone == [0, 1], "a quarter of eight"
    assert sum(one.end_state is not None for one in _locked(2, skip_share=1.0)) == 1
    drawn = [one.group_id for one in _locked(400, skip_share=0.7, skip_at_most=1.0) if one.end_state is not None]
    assert 0.6 < len(drawn) / 400 < 0.8
    again = [
        one.group_id for one in _locked(400, skip_share=0.7, skip_at_most=1.0, seed=1) if one.end_state is not None
    ]
    assert drawn != again
    assert not any(one.end_state for one in _locked(8, skip_share=0.0))


def test_wrong_number_of_prompt_histories_is_rejected() -> None:
    with pytest.raises(ValueError, match="2 tallies"):
        resolve([tally_of(["7"])] * 2, section_of(), StepContext(0, (PromptPast(),)))


# ---- Votes from earlier steps


def test_past_answers_count_as_external_votes() -> None:
    tally, past = tally_of(["9", "9", "9", "7", None]), PromptPast(votes={"7": 4, "8": 1})
    made = add_past_votes(tally, past)
    assert made == tally_of(["9", "9", "9", "7", None], jury=["7"] * 4 + ["8"], provenance="remembered")
    decided = decide(made, labels="remembered")
    assert (decided.pseudo_label, decided.agreement, decided.provenance) == ("7", 0.5, "remembered")
    assert add_past_votes(made, past) == made, "recalling must not add the past votes twice"
    assert decide(add_past_votes(tally, PromptPast()), labels="remembered").provenance == "majority"


def test_past_answer_can_win_without_rewarding_any_completion() -> None:
    group = make_group([[1]] * 3)
    tally = add_past_votes(tally_of(["9", "9", "8"]), PromptPast(votes={"7": 3}))
    decided = decide(tally, labels="remembered", batch={"no_signal": "keep"})
    assert decided.pseudo_label == "7" and decided.label_cluster == 2
    assert not finish(reward(group, tally, decided, section_of(labels="remembered"))).rewards.any()


def test_remembered_labels_require_a_text_based_equivalence() -> None:
    assert check(section_of(labels="remembered", equivalence="exact")) == []
    assert "Set voting.equivalence to exact or raw" in check(section_of(labels="remembered", equivalence="numeric"))[0]
