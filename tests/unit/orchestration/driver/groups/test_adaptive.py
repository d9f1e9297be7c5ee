"""Adaptive sampling keeps the gradient unbiased, and keeps the metrics and the collapse guard valid."""

from __future__ import annotations

import math
from collections import Counter
from copy import copy
from dataclasses import replace
from functools import partial
from itertools import product
from types import SimpleNamespace

import numpy as np
import pytest

from quorum.configs.load import load_config
from quorum.configs.schema import Plugin
from quorum.learner.batching import plan_step, token_weights
from quorum.orchestration.driver.groups.adaptive import AdaptiveSampling
from quorum.orchestration.driver.groups.batches import record_votes
from quorum.orchestration.driver.groups.group_state import Group, GroupState
from quorum.orchestration.driver.groups.votes import StepVote
from quorum.orchestration.guard.guard import Guard
from quorum.orchestration.monitoring.audit.audit_scores import PromptScore, label_metrics
from quorum.orchestration.monitoring.vote_metrics import vote_metrics
from quorum.orchestration.records.label_history import LabelHistory
from quorum.orchestration.setup.checks.adaptive_checks import adaptive_problems
from quorum.stats import fraction_standard_error
from quorum.types import GroupKey, Role, RolloutMetadata, TrainingBatch
from quorum.voting.adaptive import (
    SamplingPlan,
    expected_answer,
    plan_group,
    sampling_weight,
    unanimous_vote,
    updated_streaks,
)
from quorum.voting.decide import decide_step
from quorum.voting.equivalence import Raw
from quorum.voting.inputs import group_of_texts
from quorum.voting.resolve import StepContext, Streak, resolve
from quorum.voting.rewards.rewards import reward, summarize_scores
from quorum.voting.rules import VOTE_RULES
from quorum.voting.tally import cluster
from quorum.voting.workers.job_runner import finish

K, WAVE, SHARE = 4, 2, 0.25
POLICY = {"a": 0.6, "b": 0.3, None: 0.1}
"""The probability of each answer. None is a completion without an answer."""


def config_of(*overrides: str):
    words = [f"rollout.completions_per_prompt={K}", f"rollout.adaptive={{first_wave: {WAVE}, full_share: {SHARE}}}"]
    words += ["voting.equivalence=exact", "voting.batch.unlabeled=zero_reward", "learner.num_ranks=1"]
    return load_config("srt", [*words, *overrides])


def tally_of(answers, jury=(), group_id=0):
    return finish(cluster(group_id, [*answers, *jury], Raw(), num_own=len(answers), jury_provenance="x" * bool(jury)))


def voted(config, answers, plan, jury=(), name="p") -> tuple[Group, SamplingPlan | None]:
    """Return the record of a prompt with one-token completions, and its plan. A `plan` of None means full sampling."""
    key, request = GroupKey(0, Role.TRAIN, 0), SimpleNamespace(prompt=SimpleNamespace(prompt_id=name))
    if plan and plan.is_skipped:
        return Group(key, GroupState.ENDED, request), plan
    is_short = plan and not plan.is_full_size and expected_answer(config, plan, tally_of(answers[:WAVE], jury))
    answers = answers[:WAVE] if is_short else answers
    rollout = group_of_texts(0, [""] * len(answers), "p")
    tokens = (replace(one, token_ids=np.array([one.index], np.int32)) for one in rollout.completions)
    rollout = replace(rollout, completions=tuple(tokens))
    receipt = RolloutMetadata.of(rollout, sampler_id="", num_prefilled_tokens=0, seconds=0)

    def rewards(kept):
        return [summarize_scores(finish(reward(*one, config.voting))) for one in kept]

    group, context = Group(key, GroupState.TAKEN, request, receipt=receipt), StepContext(short=[0] if is_short else [])
    group.decide(*decide_step([rollout], [tally_of(answers, jury)], config.voting, context, None, rewards))
    return group, plan


def weighed(config, planned, history=None) -> tuple[StepVote, AdaptiveSampling]:
    """Return a step with loss weights, made from results of `voted`, and the object that weighted it."""
    plans = {copy(group): plan for group, plan in planned}
    if not any(plans.values()):
        config = config.model_copy(update={"rollout": config.rollout.model_copy(update={"adaptive": None})})
    adaptive = AdaptiveSampling(config, history)
    adaptive._plans.update(plans)  # The tests enumerate the plans, which a run chooses at random.
    for group in plans:
        adaptive.weigh(group, 0)
    vote = StepVote([one for one in plans if one.tally], skipped=[one for one in plans if not one.tally])
    adaptive.scale_weights(vote, 0)
    return vote, adaptive


def step_of(config, planned) -> StepVote:
    return weighed(config, planned)[0]


def first_gradient(config, vote: StepVote) -> np.ndarray:
    """Return the learner's gradient for the logits of the step's first prompt, including a term like a KL penalty."""
    gradient = np.zeros(len(POLICY))
    if vote.groups[0].rewards is None or vote.groups[0].tally.answers[0] == "other":
        return gradient
    [plan] = plan_step(TrainingBatch(step=0, branch=0, groups=(), receipts=tuple(vote.receipts)), config)
    weights = token_weights(plan.table, config.learner, 1, plan.updates[0])[0] * plan.table.is_trained[0]
    weights *= plan.table.loss_weights[0]
    advantages = plan.table.advantages(config.learner, plan.table.rewards)[0]
    for answer, weight, advantage in zip(vote.groups[0].tally.answers, weights, advantages, strict=True):
        score = np.array([(answer == name) - probability for name, probability in POLICY.items()])
        gradient += weight * (advantage + 0.1 * math.log(POLICY[answer])) * score
    return gradient


def outcomes():
    for answers in product(POLICY, repeat=K):
        yield answers, math.prod(POLICY[answer] for answer in answers)


def others(config, jury, *, is_adaptive: bool) -> list[tuple]:
    """Return the step's other prompts: contested ones, and unanimous ones that adaptive sampling skips."""
    plans = (SamplingPlan(False), SamplingPlan(False, Streak(0, "a", 99, 1.0), True)) if is_adaptive else (None, None)
    return 4 * [voted(config, ("other", "a", "a", None), plans[0], jury), voted(config, "a" * K, plans[1], jury)]


CASES = {
    "new prompt": ((), None, ()),
    "earlier label b": (("learner.algorithm=dr_grpo", "learner.aggregation=sequence_mean"), Streak(0, "b", 0, 1.0), ()),
    "skipped": (("learner.aggregation=sequence_constant",), Streak(0, "a", 99, 1.0), ()),
    "anchored": (("voting.labels=anchored",), None, ("a", "a", "b")),
    "order matters": (("voting.train.num_completions=3", "voting.elect.tie=first"), None, ()),
}


@pytest.mark.slow
@pytest.mark.parametrize(("overrides", "streak", "jury"), CASES.values(), ids=CASES)
def test_gradient_has_the_expectation_of_full_sampling(overrides, streak, jury):
    """The test enumerates every outcome of one prompt, so the expectations are exact."""
    config = config_of(*overrides)
    rest, adaptive_rest = others(config, jury, is_adaptive=False), others(config, jury, is_adaptive=True)
    full, adaptive, left_out = np.zeros(3), np.zeros(3), 0.0
    for answers, probability in outcomes():
        full += probability * first_gradient(config, step_of(config, [voted(config, answers, None, jury), *rest]))
        for is_full_size, chance in ((True, SHARE), (False, 1 - SHARE)):
            group = voted(config, answers, SamplingPlan(is_full_size, streak, bool(streak and streak.length)), jury)
            vote = step_of(config, [group, *adaptive_rest])
            adaptive += probability * chance * first_gradient(config, vote)
            left_out += probability * chance * (len(vote.left_out) - len(adaptive_rest) // 2)
    assert left_out > 0.05 and np.abs(full).max() > 1e-3
    np.testing.assert_allclose(adaptive, full, rtol=1e-9)


def metrics_of(config, groups, history=None) -> dict[str, float]:
    """Return a step's vote metrics as the driver computes them, and add the step to `history`."""
    history = history or LabelHistory()
    vote, adaptive = weighed(config, groups, history)
    visits = record_votes(config, history, vote, adaptive)
    flips, supported = [one.has_flipped for one in visits], [one.is_supported for one in visits]
    values = vote_metrics(
        vote.tallies,
        vote.resolutions,
        vote.receipts,
        prompt_ids=vote.prompt_ids,
        label_flips=flips,
        supported=supported,
    )
    return adaptive.with_estimates(values, vote, visits)


@pytest.mark.parametrize("streak", [None, Streak(0, "a", 99, 1.0)], ids=["first waves", "skipped"])
def test_metrics_stay_in_range_and_average_to_those_of_full_sampling(streak):
    """Eight prompts are expected to be unanimous. The average is over the four choices of full-size groups."""
    config = config_of()
    expected = ["aaaa", "aaab", "aabc", ("a", "a", None, None), "aaab", "aaaa", "aaac", "aabb"]
    contested = [voted(config, "abcc", SamplingPlan(False))]
    names = ["vote/agreement_mean", "vote/unanimous_share", "vote/abstain_share", "vote/reward_mean"]
    names += ["vote/distinct_answers_per_prompt", "vote/no_label_share"]
    full = metrics_of(config, [voted(config, answers, None) for answers in [*expected, "abcc"]])
    steps = []
    for offset in range(4):
        plans = [SamplingPlan(n % 4 == offset, streak, bool(streak)) for n in range(8)]
        steps.append(metrics_of(config, [*map(partial(voted, config), expected, plans), *contested]))
    for name in names:
        assert np.mean([step[name] for step in steps]) == pytest.approx(full[name], rel=1e-9)
    assert all(0 <= step[name] <= 1 for step in steps for name in names[:4])


def test_mean_reward_stays_in_range_if_a_filter_drops_unanimous_groups():
    config = config_of("voting.batch={no_signal: drop, unlabeled: drop}")
    groups = [("abcc", False), ("aaab", True), *9 * [("aaaa", False)]]
    values = metrics_of(config, [voted(config, answers, SamplingPlan(is_full)) for answers, is_full in groups])
    assert values["vote/reward_mean"] == pytest.approx((0.5 + 10 * 0.75) / 11)


def test_unanimous_share_is_omitted_if_no_expected_vote_was_checked():
    config = config_of()
    values = metrics_of(config, [voted(config, answers, SamplingPlan(False)) for answers in ("aabc", "abcc")])
    assert "vote/unanimous_share" not in values and values["rollout/num_saved_completions"] == K - WAVE


def test_one_surprising_full_group_does_not_look_like_a_collapse():
    """Among 8 prompts, the majority of one control group differs from its first wave and matches another prompt's."""
    config = config_of("rollout.completions_per_prompt=8")
    groups = [("aabbbbbb", True), ("b" * 8, True), *((letter * 8, False) for letter in "cdefgh")]
    values = metrics_of(config, [voted(config, one, SamplingPlan(is_full), name=one) for one, is_full in groups])
    assert (values["vote/modal_answer_share"], values["vote/distinct_answers"]) == (2 / 8, 7)


def test_guard_raises_an_alarm_within_two_steps_if_skipped_prompts_collapse():
    config, history, guard = config_of("rollout.prompts_per_step=16"), LabelHistory(), Guard()
    alarms, num_skipped = [], []
    for step in range(22):
        groups = []
        for n in range(16):
            name, key = str(n), GroupKey(0, Role.TRAIN, 16 * (step + 2) + n)
            plan = plan_group(config, key, history.past(name).streaks)
            groups.append(voted(config, [name if step < 20 else "same"] * K, plan, name=name))
        values = metrics_of(config, groups, history)
        alarms.append(guard.update(values, step).is_alarmed)
        num_skipped.append(values["rollout/num_skipped_groups"])
    assert num_skipped[20] == 12 and alarms[-1] and not any(alarms[:20])


@pytest.mark.parametrize("rule", sorted(VOTE_RULES.keys() - {"balanced", "novelty", "random"}))
def test_every_allowed_rule_can_score_an_expected_vote(rule):
    voting = config_of().voting.model_copy(update={"rule": Plugin(name=rule)})
    assert len(set(unanimous_vote(0, "a", K, voting).receipt.rewards)) == 1


def test_weight_is_the_same_for_every_order_of_the_answers():
    config = config_of("rollout.completions_per_prompt=8", "rollout.adaptive.first_wave=3")
    for answers in ("baaaaaaa", "aaaaaaab"):
        assert sampling_weight(config, SamplingPlan(True), tally_of(answers)) == pytest.approx(1 / (1 - 0.75 * 5 / 8))


def test_agreeing_wave_continues_unless_the_label_supports_it():
    config, new = config_of("voting.labels=anchored"), SamplingPlan(False)
    assert expected_answer(config, new, tally_of("aa", "aab")) == "a"
    assert expected_answer(config, new, tally_of("bb", "aab")) is None
    assert expected_answer(config_of(), SamplingPlan(False, Streak(0, "a", 0, 1.0)), tally_of("bb")) is None
    assert expected_answer(config_of(), new, tally_of((None, None))) is None


def test_every_step_has_its_share_of_full_size_groups_at_uniform_positions():
    config = config_of("rollout.prompts_per_step=8")
    chosen = [n for n in range(8000) if plan_group(config, GroupKey(0, Role.TRAIN, n), ()).is_full_size]
    assert set(Counter(n // 8 for n in chosen).values()) == {2}
    assert all(200 < count < 300 for count in Counter(n % 8 for n in chosen).values())


def test_streak_counts_real_completions_and_recent_votes_do_not_decide():
    config, streaks = config_of("rollout.prompts_per_step=4", "rollout.adaptive.skip_after=7"), ()
    for group_id, answers in ((0, "aaaaa"), (10, "aa"), (20, "aaaab")):
        tally = tally_of(answers, group_id=group_id)
        streaks = updated_streaks(streaks, tally, resolve([tally], config.voting)[0], 1.0, 4)
    assert [(one.group_id, one.length) for one in streaks] == [(10, 7), (20, 0)]
    assert [plan_group(config, GroupKey(0, Role.TRAIN, n), streaks).is_predictable for n in (23, 24)] == [True, False]


@pytest.mark.parametrize(
    "setting",
    [
        f"rollout.adaptive.first_wave={K}",
        "voting.rewards=[vote, self_certainty]",
        "voting.rule=novelty",
        "voting.rule=random",
        "voting.labels=cross_view",
        "voting.batch.keep_fraction=0.5",
        "voting.prompts.flips={}",
        "learner.algorithm=reinforce_pp",
        "learner.covariance.mode=clip",
    ],
)
def test_invalid_combination_is_refused_by_name(setting):
    [problem] = adaptive_problems(config_of(setting, "learner.old_logprobs=recompute"))
    assert setting.partition("=")[0] in problem and problem.endswith("or set rollout.adaptive=null.")
    assert not adaptive_problems(config_of(setting, "learner.old_logprobs=recompute", "rollout.adaptive=null"))


@pytest.mark.parametrize("preset", ["adaptive", "short/sums-adaptive"])
def test_presets_are_valid(preset):
    config = load_config(preset)
    assert config.rollout.adaptive is not None and not adaptive_problems(config)


def test_guard_compares_with_the_first_full_group_and_learns_of_the_added_noise():
    config, history = config_of("rollout.completions_per_prompt=8"), LabelHistory()

    def metrics(*groups):
        return metrics_of(config, [voted(config, answers, plan) for answers, plan in groups], history)

    metrics(("aaaaaaab", SamplingPlan(False)))
    assert not history.past("p").first
    metrics(("abaaaaaa", SamplingPlan(False)))
    assert metrics(("abbbbbbb", SamplingPlan(False)))["vote/supported_share"] == 1
    skipped, generated = (SamplingPlan(is_full, Streak(0, "a", 99, 1.0), True) for is_full in (False, True))
    values = metrics(("aaaccccc", generated), ("a" * 8, generated), *6 * [("", skipped)])
    assert values["vote/supported_share"] == pytest.approx(0.5)
    assert values["vote/supported_noise"] == pytest.approx(math.hypot(fraction_standard_error(7, 8), 12**0.5 / 8))


def test_audit_weights_prompts_by_their_stored_loss_weight():
    def score(is_correct: bool, weight: float) -> PromptScore:
        return PromptScore(
            0, "p", "", "a", (is_correct,), "a", is_correct, 1.0, "a", is_correct, None, 0, 1, weight=weight
        )

    metrics = label_metrics([score(True, 3.0), score(False, 1.0), score(False, 0.0)])
    names = ("average_accuracy", "majority_accuracy", "label_accuracy", "pass_rate_share_one")
    assert {metrics[f"audit/{name}"] for name in names} == {0.75}
