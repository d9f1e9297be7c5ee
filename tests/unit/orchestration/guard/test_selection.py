"""The selection of the best model, and the sign of collapse that protects it."""

import numpy as np
import pytest

from quorum.analysis.evaluation import Evaluation, EvaluationPair
from quorum.analysis.report.verdict import _describe_accuracy
from quorum.orchestration.guard.diversity import DIVERSITY, diversity_metrics
from quorum.orchestration.guard.guard import HEALTH
from quorum.orchestration.guard.selection import GREEDY, SAMPLED, Candidates

EVEN = "a" * 50 + "b" * 50


def answers(letters, source="set"):
    return {(source, str(index)): letter for index, letter in enumerate(letters) if letter != "-"}


def moved(before, after):
    return diversity_metrics(answers(before), answers(after))


def selected(*rows, **options):
    return Candidates(dict(enumerate(rows)), **options).select(range(1, len(rows))).step


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        pytest.param(EVEN, "a" * 100, 0.5, id="one class is left"),
        pytest.param("a" * 100, EVEN, 1, id="a bias is corrected"),
        pytest.param("aaaabbcc" * 10, "aaaabbbb" * 10, 0.75, id="the second class grows"),
        pytest.param(range(100), range(100, 200), 1, id="all open answers change"),
        pytest.param(EVEN, "a" * 50 + "-" * 50, 0.5, id="answers disappear"),
        pytest.param("--ab" * 10, "aaab" * 10, 1, id="more prompts are answered"),
    ],
)
def test_diversity_falls_only_if_common_answers_take_over(before, after, expected):
    assert moved(before, after)[DIVERSITY] == expected


def test_a_large_healthy_data_set_does_not_hide_the_collapse_of_a_small_one():
    healthy = answers(range(2000), "large")
    assert diversity_metrics(healthy | answers(EVEN), healthy | answers("a" * 100))[DIVERSITY] == 0.5


def test_without_answers_a_drift_to_one_class_is_ruled_out_despite_its_health():
    slight, clear = (moved(EVEN, "a" * count + "b" * (100 - count)) for count in (53, 56))
    assert selected({HEALTH: 0.4}, {HEALTH: 0.5} | slight, {HEALTH: 0.9} | clear) == 1
    assert selected({HEALTH: 0.4}, {HEALTH: 0.9} | clear) == 0
    assert selected({HEALTH: 0.4}, {HEALTH: 0.9} | clear, metric=HEALTH) == 0
    assert selected({HEALTH: 0.4}, {HEALTH: 0.5} | moved("aaaaabbbbb", "aaaaaaabbb")) == 1


def test_with_answers_sampled_accuracy_cannot_make_up_for_greedy_accuracy():
    base = {GREEDY: 0.83, SAMPLED: 0.35, HEALTH: 0.4}
    worse, sharper = {GREEDY: 0.78, SAMPLED: 0.75, HEALTH: 0.9}, {GREEDY: 0.83, SAMPLED: 0.5, HEALTH: 0.3}
    assert (selected(base, worse), selected(base, sharper, worse), selected(base, base)) == (0, 1, 0)
    assert selected(base, sharper, worse, may_use_answers=False) == 2
    assert selected(base, {HEALTH: 1.0}) == 0, "a model that the audit did not score is no candidate"


def test_only_a_clear_gain_overrules_a_drift():
    base, drift = {GREEDY: 0.6, SAMPLED: 0.4}, moved(EVEN, "a" * 75 + "b" * 25)
    assert [selected(base, drift | {GREEDY: value, SAMPLED: 0.6}) for value in (0.62, 0.8)] == [0, 1]


def test_a_deleted_checkpoint_is_not_selected():
    candidates = Candidates({0: {HEALTH: 0.1}, 4: {HEALTH: 0.9}, 8: {HEALTH: 0.5}})
    assert (candidates.select([4, 8]).step, candidates.select([8]).step) == (4, 8)
    assert "no checkpoint" in candidates.select([8]).ruled_out[4]


def false_gains(num_trials, num_prompts, num_candidates, is_widened=True):
    """Return the fraction of trials in which the best of several equally good models is said to have improved."""
    generator, names, count = np.random.default_rng(0), list(map(str, range(num_prompts))), 0
    for _ in range(num_trials):
        chances, shape = generator.beta(2, 2, num_prompts), (num_candidates + 1, num_prompts)
        greedy, sampled = generator.binomial(1, chances, shape), generator.binomial(4, chances, shape) / 4
        best = selected(*({GREEDY: g.mean(), SAMPLED: s.mean()} for g, s in zip(greedy, sampled, strict=True)))
        ends = [
            Evaluation(step, num_completions=4, sources=dict.fromkeys(names, "set"))
            for step in (0, best or num_candidates)
        ]
        for end in ends:
            for measure, scores in (("greedy", greedy), ("average", sampled)):
                end.values[measure] = dict(zip(names, scores[end.step].tolist(), strict=True))
        pair = EvaluationPair(*ends, num_candidates if is_widened else 1)
        count += "improved" in " ".join(_describe_accuracy(pair, pair.change("average"), by_samples=False))
    return count / num_trials


def test_the_selection_does_not_inflate_the_verdict():
    assert false_gains(200, 60, 10) <= 0.05 < false_gains(100, 60, 10, is_widened=False)


@pytest.mark.slow
@pytest.mark.parametrize(("num_prompts", "num_candidates"), [(30, 4), (100, 1), (100, 4), (200, 10)])
def test_equal_candidates_are_rarely_said_to_have_improved(num_prompts, num_candidates):
    rate = false_gains(1000, num_prompts, num_candidates)
    print(f"{num_prompts} prompts, {num_candidates} candidates: {rate:.1%}")  # noqa: T201
    assert rate <= 0.05
