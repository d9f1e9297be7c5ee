"""Tests for the summary metrics and confidence intervals of experiments, on synthetic curves."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from quorum.configs.load import dump_config, load_config
from quorum.configs.schema import GuardSection, Plugin
from quorum.configs.validation import check_plugin
from quorum.experiments.figures import FIGURES, RunCurves, decide, read_run
from quorum.orchestration.guard.replay import Replay, replay_series
from quorum.orchestration.records.jsonl import append_rows

ACCURACY, AGREEMENT = "eval/average_accuracy", "eval/agreement_mean"


def run(arm: str, seed: int, accuracy: list[float], agreement: list[float] | None = None) -> RunCurves:
    series = {ACCURACY: dict(enumerate(accuracy))}
    if agreement is not None:
        series[AGREEMENT] = dict(enumerate(agreement))
    return RunCurves(arm, seed, series)


def guarded(alarm: int | None, lost: float | None, num_steps: int = 100) -> RunCurves:
    """Build a run that has only collapse detection results and no curves."""
    return RunCurves("x", 0, {}, guard=Replay(num_steps, alarm, "", {}, lost, 0))


def figure(name: str, runs: dict[str, list[RunCurves]], **options: object) -> float | None:
    return decide({"x": Plugin(name=name, options=options)}, runs)["x"]


RUNS = {
    "srt": [run("srt", 0, [0.2, 0.6, 0.5], [0.3, 0.5, 0.9]), run("srt", 1, [0.2, 0.4, 0.4], [0.3, 0.9, 0.5])],
    "gold": [run("gold", 0, [0.2, 0.6]), run("gold", 1, [0.2, 0.8])],
    "still": [run("still", 0, [0.2, 0.2])],
}


def test_a_gain_is_last_minus_first_averaged_over_seeds() -> None:
    assert figure("gain", RUNS, arm="srt") == pytest.approx((0.3 + 0.2) / 2)
    assert figure("final", RUNS, arm="srt") == pytest.approx(0.45)
    assert figure("ahead_of", RUNS, arm="gold", of="srt") == pytest.approx(0.7 - 0.45)


def costly(accuracy: dict[int, float], tokens: float, seconds: float) -> RunCurves:
    steps = range(max(accuracy))
    costs = {"rollout/num_generated_tokens": tokens, "time/step_seconds": seconds}
    return RunCurves("x", 0, {ACCURACY: accuracy} | {name: dict.fromkeys(steps, cost) for name, cost in costs.items()})


def test_times_as_cheap_compares_the_costs_until_the_final_accuracy_of_the_baseline_is_first_reached() -> None:
    runs = {
        "full": [costly({0: 0.4, 2: 0.7, 4: 0.5}, 100, 10), costly({0: 0.4, 2: 0.5, 4: 0.7}, 100, 10)],
        "cheap": [costly({0: 0.4, 2: 0.5, 4: 0.7}, 25, 5)],
        "weak": [costly({0: 0.4, 2: 0.5, 4: 0.5}, 1, 1)],
        "falling": [costly({0: 0.4, 2: 0.2, 4: 0.3}, 100, 10)],
        "unmeasured": [run("x", 0, [0.4, 0.9])],
    }

    def ratio(arm: str, than: str, cost: str = "tokens") -> float | None:
        return figure("times_as_cheap", runs, arm=arm, than=than, cost=cost)

    assert ratio("cheap", "full") == pytest.approx(200 / 75)  # The mean accuracy is 0.6 after 2 and after 3 steps.
    assert ratio("cheap", "full", "seconds") == pytest.approx(20 / 15)
    assert ratio("full", "full") == pytest.approx(1)
    assert ratio("weak", "full") is None and ratio("cheap", "falling") is None
    assert ratio("unmeasured", "full") is None and ratio("full", "unmeasured") is None


def test_times_as_cheap_treats_accuracies_that_differ_by_rounding_as_equal() -> None:
    runs = {
        "unchanged": [costly({0: 0.3, 2: 0.3, 4: 0.1 + 0.2}, 100, 10)],
        "full": [costly({0: 0.1, 4: 0.1 + 0.2}, 100, 10)],
        "cheap": [costly({0: 0.1, 4: 0.3}, 50, 10)],
    }
    assert figure("times_as_cheap", runs, arm="cheap", than="unchanged", cost="tokens") is None
    assert figure("times_as_cheap", runs, arm="cheap", than="full", cost="tokens") == pytest.approx(2)


def test_share_of_is_a_ratio_of_mean_gains_and_undefined_without_baseline_gain() -> None:
    assert figure("share_of", RUNS, arm="srt", of="gold") == pytest.approx(0.25 / 0.5)
    assert figure("share_of", RUNS, arm="srt", of="still") is None
    assert figure("share_of", RUNS, arm="absent", of="gold") is None


def test_final_over_peak_shows_a_collapse() -> None:
    assert figure("final_over_peak", RUNS, arm="srt") == pytest.approx((0.5 / 0.6 + 1) / 2)


def test_worst_option_reports_the_lowest_run() -> None:
    assert figure("final_over_peak", RUNS, arm=["srt", "gold"], worst=True) == pytest.approx(0.5 / 0.6)
    assert figure("lost_from_peak", RUNS, arm="srt") == pytest.approx((0.1 + 0.0) / 2)


def test_an_alarm_is_early_only_before_accuracy_is_lost() -> None:
    runs = {
        "early": [guarded(10, 30.0), guarded(29, 30.0)],
        "late": [guarded(30, 30.0), guarded(None, 50.0)],
        "healthy": [guarded(None, None, 400), guarded(7, None, 100)],
    }
    assert figure("early_alarms", runs, arm=["early", "late"]) == 0.5
    assert figure("early_alarms", runs, arm="healthy") is None, "nothing collapsed there"
    assert figure("collapsed", runs, arm=["early", "late", "healthy"]) == 4
    assert (
        figure("false_alarms", runs, arm=["early", "healthy"]) == 1
        and figure("healthy_steps", runs, arm=["early", "healthy"]) == 500
    )
    assert figure("alarm_lead", runs, arm=["early", "late"]) == pytest.approx((20 + 1 + 0) / 3)


def test_false_alarms_are_counted_per_thousand_steps_of_runs_that_did_not_collapse() -> None:
    runs = {"healthy": [guarded(None, None, 400), guarded(7, None, 100)], "lost": [guarded(10, 30.0)]}
    assert figure("false_alarm_rate", runs) == 2.0
    assert figure("false_alarm_rate", runs, arm="lost") is None


def test_alarm_metrics_accept_other_thresholds_and_a_perfect_estimate() -> None:
    """In one run the estimate first falls 3% and accuracy collapses at step 2.2. In the other it dips 4% harmlessly."""
    falls = {ACCURACY: [1.0, 1.0, 0.94, 0.74], "eval/health": [1.0, 1.0, 0.97, 0.74]}
    stays = {ACCURACY: [1.0, 1.0, 1.0, 1.0], "eval/health": [1.0, 1.0, 0.96, 1.0]}
    both = [{name: dict(enumerate(values)) for name, values in held.items()} for held in (falls, stays)]
    runs = {"x": [RunCurves("x", 0, series, guard=replay_series(series, GuardSection())) for series in both]}

    def judged(**options: object) -> list[float | None]:
        return [figure(name, runs, **options) for name in ("early_alarms", "false_alarms", "false_alarm_rate")]

    assert judged(detectors=["health"]) == [0, 0, 0]
    assert judged(detectors=[{"name": "health", "options": {"loss": 0.02}}]) == pytest.approx([1, 1, 1000 / 3])
    assert judged(detectors=["health"], health=ACCURACY) == [1, 0, 0]


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({"detectors": ["helth"]}, "did you mean 'health'"),
        ({"detectors": [{"name": "health", "options": {"sigmas": -1}}]}, "detectors.0.options.sigmas"),
        ({"detectors": [{"name": "health", "options": {"metric": ACCURACY}}]}, "needs reference answers"),
        ({"health": ACCURACY}, "List at least one"),
    ],
)
def test_invalid_detector_options_are_rejected_up_front(options, said) -> None:
    [problem] = check_plugin(Plugin(name="early_alarms", options=options), FIGURES, "figures.x")
    assert said in problem


def test_errors_of_an_estimate_do_not_cancel() -> None:
    runs = {"srt": [run("srt", 0, [0.5, 0.5], [0.4, 0.8])]}
    assert figure("estimate_error", runs, by=AGREEMENT) == pytest.approx(0.2)
    assert figure("estimate_error", runs) is None, "eval/health was not measured"


def test_alarm_metrics_are_undefined_when_the_guard_intervened() -> None:
    runs = {"srt": [replace(guarded(10, 30.0), interventions=("rollback after 10",)), guarded(12, 30.0)]}
    assert {figure(name, runs) for name in ("early_alarms", "false_alarms", "alarm_lead")} == {None}


def test_run_duration_ends_at_the_collapse() -> None:
    runs = {"srt": [guarded(None, 30.0), guarded(None, None, 90)], "better": [guarded(None, None, 300)] * 2}
    assert figure("times_as_long", runs, arm="better", than="srt") == pytest.approx(300 / 60)
    runs["better"].append(guarded(None, 20.0, 300))
    assert figure("times_as_long", runs, arm="better", than="srt") == pytest.approx((620 / 3) / 60)
    assert figure("times_as_long", runs, arm="better", than="absent") is None


def test_pick_gap_is_the_accuracy_lost_by_label_free_selection() -> None:
    assert figure("pick_gap", RUNS, arm="srt", by=AGREEMENT) == pytest.approx((0.1 + 0.0) / 2)
    assert figure("pick_gap", RUNS, arm="gold", by=AGREEMENT) is None, "no agreement was measured there"


def test_predicts_is_the_rank_correlation_of_predictor_and_gain() -> None:
    """The initial agreement has ranks 1, 2.5, 2.5, 4, and the gains have ranks 2, 1, 3, 4."""
    before, gained = [0.1, 0.3, 0.3, 0.9], [0.2, 0.1, 0.3, 0.4]
    runs = {
        name: [run(name, 0, [0.5, 0.6, 0.6 + gain], [agreed, agreed - gain, 0.0])]
        for name, agreed, gain in zip("abcd", before, gained, strict=True)
    }
    arms = list(runs)
    assert figure("predicts", runs, arm=arms, by=AGREEMENT) == pytest.approx(3 / 22.5**0.5)
    assert figure("predicts", runs, arm=arms, by=AGREEMENT, after=1) == pytest.approx(-1)
    assert figure("predicts", runs, arm=arms, by=AGREEMENT, minus=AGREEMENT) is None, "the predictor is constant"
    assert figure("predicts", runs, arm=arms, by=AGREEMENT, minus="eval/health") is None, "not measured"
    assert figure("predicts", runs, arm=arms, by=AGREEMENT, after=2) is None, "nothing is left to predict"
    assert figure("predicts", runs, arm=["a", "b"], by=AGREEMENT) is None, "two arms are too few"
    twice = runs | {"a": [*runs["a"], *runs["a"]]}
    assert figure("predicts", twice, arm=arms, by=AGREEMENT) == pytest.approx(3 / 22.5**0.5), "an arm counts once"


@pytest.mark.parametrize("wrong", [{"by": "eval/agreement"}, {"by": AGREEMENT, "minus": AGREEMENT, "after": 3}])
def test_invalid_predictor_options_are_rejected(wrong: dict[str, object]) -> None:
    with pytest.raises(ValueError, match="eval/agreement_mean|cannot be combined"):
        figure("predicts", RUNS, arm="srt", **wrong)


def test_an_arm_with_one_evaluation_has_no_gain_until_its_offline_model_is_measured() -> None:
    once = run("sft", 0, [0.2])
    assert figure("gain", {"sft": [once]}, arm="sft") is None
    ended = once.ending(40, {ACCURACY: 0.5, "step": 0, "sources": {}})
    assert figure("gain", {"sft": [ended]}, arm="sft") == pytest.approx(0.3) and list(ended.evaluations) == [40]


def test_a_run_is_read_with_its_superseded_rows_left_out(tmp_path: Path) -> None:
    (tmp_path / "audit").mkdir()
    (tmp_path / "config.yaml").write_text(dump_config(load_config("demo")))
    place = {"branch": 0, "incarnation": 0}
    rows = [{"step": step, **place, "vote/reward_mean": 0.1} for step in (0, 1)]
    append_rows(
        tmp_path / "metrics.jsonl", [*rows, {"step": 1, "branch": 0, "incarnation": 1, "vote/reward_mean": 0.7}]
    )
    scored = {"step": 0, **place, ACCURACY: 0.25, "sources": {"sums": {}}}
    append_rows(tmp_path / "audit" / "eval.jsonl", [scored])
    found = read_run("srt", 3, tmp_path)
    assert found.series["vote/reward_mean"] == {0: 0.1, 1: 0.7}
    assert found.series[ACCURACY] == {0: 0.25} and list(found.evaluations) == [0]
    assert found.guard is not None and found.guard.num_steps == 2


def scored(**correct: int) -> RunCurves:
    """Build a run that solves the given number of prompts in each evaluation set of 100."""
    scores = {f"{name}-{index}": float(index < count) for name, count in correct.items() for index in range(100)}
    return RunCurves("x", 0, {}, last_scores=scores, prompt_sources={name: name.split("-")[0] for name in scores})


def test_lead_is_measured_against_the_best_baseline_on_the_named_set() -> None:
    runs = {
        "vote": [scored(easy=90, hard=50), scored(easy=90, hard=70)],
        "control": [scored(easy=100, hard=30)],
        "hint": [scored(easy=60, hard=40)],
    }
    options = {"arm": "vote", "of": ["control", "hint"]}
    assert figure("lead_over_best", runs, **options) == pytest.approx(0.75 - 0.65)
    assert figure("lead_over_best", runs, **options, source="hard") == pytest.approx(0.6 - 0.4)
    assert figure("lead_over_best", runs, **options, source="unknown") is None


def test_lower_bound_of_a_lead_is_paired_by_prompt() -> None:
    runs = {"vote": [scored(test=60)], "control": [scored(test=50)], "other": [scored(other=50)]}
    wins, losses = 11 / 102, 1 / 102  # The Bonett-Price interval adds one win and one loss.
    low = wins - losses - 1.96 * ((wins + losses - (wins - losses) ** 2) / 102) ** 0.5
    assert figure("lead_over_best", runs, arm="vote", of="control", lower_bound=True) == pytest.approx(low, abs=1e-3)
    assert figure("lead_over_best", runs, arm="vote", of="other", lower_bound=True) is None
