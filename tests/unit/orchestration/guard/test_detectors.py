"""Tests of the collapse detectors and of the guard that combines them."""

from __future__ import annotations

import copy
import math
from collections.abc import Sequence

import numpy as np
import pytest
from numpy.typing import NDArray

from quorum.configs.schema import Plugin
from quorum.orchestration.guard.guard import (
    Decline,
    DeclineOptions,
    Detector,
    Drift,
    DriftOptions,
    Guard,
    PeakLoss,
    PeakLossOptions,
    Scissors,
    ScissorsOptions,
)
from quorum.orchestration.guard.probe_set import answered, probe_metrics
from quorum.types import Tally
from tests.support.kinds import others
from tests.support.run_builder import make_tally

SHARE = "eval/health"


def levels(detector: Detector, values: Sequence[float | None], metric: str = SHARE) -> list[float | None]:
    readings = [detector.update({metric: value}, step) for step, value in enumerate(values)]
    return [None if reading is None else reading.level for reading in readings]


def test_peak_loss_trips_at_the_configured_drop_and_reports_the_peak() -> None:
    detector = PeakLoss(PeakLossOptions(metric=SHARE, loss=0.1))
    assert levels(detector, [0.5, 0.8, 0.76]) == [0.0, 0.0, pytest.approx(0.5)]
    reading = detector.update({SHARE: 0.72}, 3)
    assert reading is not None and reading.level == pytest.approx(1.0) and reading.onset == 1
    assert "72.0%, compared with its best of 80.0% after step 1" in reading.reason


def test_peak_loss_ignores_a_peak_that_does_not_persist() -> None:
    detector = PeakLoss(PeakLossOptions(metric=SHARE, loss=0.1, persist=2))
    assert levels(detector, [0.5, 0.9, 0.5, 0.5, 0.5])[-1] == 0.0


def test_peak_loss_ignores_a_drop_while_the_unless_best_metric_is_at_its_best() -> None:
    detector = PeakLoss(PeakLossOptions(metric=SHARE, loss=0.1, unless_best="eval/margin_mean"))
    rows = [(1.0, 0.3), (0.8, 0.5), (0.7, 0.5), (0.7, 0.4), (0.7, None)]
    readings = [detector.update({SHARE: share, "eval/margin_mean": other}, i) for i, (share, other) in enumerate(rows)]
    assert [reading.level for reading in readings if reading is not None] == [0.0, 0.0, 0.0, 1.0, 1.0]


def test_peak_loss_ignores_a_drop_within_the_noise() -> None:
    detector = PeakLoss(PeakLossOptions(metric=SHARE, loss=0.05, noise="eval/health_noise"))
    rows = [(1.0, 0.03), (0.9, 0.05), (0.9, 0.02)]
    readings = [detector.update({SHARE: share, "eval/health_noise": noise}, i) for i, (share, noise) in enumerate(rows)]
    assert [reading is not None and reading.level >= 1 for reading in readings] == [False, False, True]


def decline(noise: float, values: Sequence[float]) -> list[float]:
    """Return the levels of a `Decline` detector for values with the given standard deviation."""
    detector = Decline(DeclineOptions(metric=SHARE, noise="eval/health_noise", loss=0.1))
    readings = [detector.update({SHARE: value, "eval/health_noise": noise}, i) for i, value in enumerate(values)]
    return [reading.level for reading in readings if reading is not None]


def test_decline_detects_a_drop_over_several_values_that_noise_hides_in_one() -> None:
    levels = decline(0.02, [0.8] * 6 + [0.69] * 6)
    assert levels[6] == pytest.approx(0.11 / (5 * 0.02 * 2**0.5)), (
        "one value is less than five standard deviations lower"
    )
    assert levels[7:] == [1.0] * 5


def test_missing_metric_gives_no_reading_and_leaves_the_detector_unchanged() -> None:
    for detector in (
        Decline(DeclineOptions(metric=SHARE, noise="eval/health_noise", loss=0.1)),
        PeakLoss(PeakLossOptions(metric=SHARE, loss=0.1)),
        Drift(DriftOptions(metric=SHARE)),
        Scissors(ScissorsOptions(agreement="eval/agreement_mean", gain=0.1, metric=SHARE, change=0.1)),
    ):
        before = copy.deepcopy(detector)
        assert levels(detector, [None, None]) == [None, None] and detector.update({}, 2) is None
        assert detector == before


def test_drift_needs_history_and_a_change_above_both_noise_and_minimum_effect() -> None:
    options = DriftOptions(metric=SHARE, change=0.1, baseline="first", window=10, min_history=4)
    calm = [0.2, 0.21, 0.2, 0.21]
    assert levels(Drift(options), [*calm, 0.25, 0.32])[:4] == [None] * 4
    assert levels(Drift(options), [*calm, 0.25])[-1] == pytest.approx(0.45)
    assert levels(Drift(options), [*calm, 0.31])[-1] == 1.0
    noisy = [0.1, 0.3, 0.1, 0.3]
    assert levels(Drift(options), [*noisy, 0.4])[-1] == pytest.approx(0.2 / (6 * 1.4826 * 0.2 / 2**0.5))


def test_drift_detects_a_slow_trend_only_with_the_first_values_as_baseline() -> None:
    creep = [0.1 + 0.002 * step for step in range(200)]
    first = DriftOptions(metric=SHARE, change=0.15, baseline="first", window=10, min_history=5)
    past = DriftOptions(metric=SHARE, change=0.15, baseline="past", window=20, min_history=20)
    assert levels(Drift(first), creep)[-1] == 1.0
    assert max(level for level in levels(Drift(past), creep) if level is not None) < 0.2


def test_scissors_trips_only_when_agreement_rises_while_the_other_metric_falls() -> None:
    options = ScissorsOptions(agreement="eval/agreement_mean", gain=0.1, metric=SHARE, change=0.1)

    def last(agreement: list[float], anchor: list[float]) -> float:
        detector = Scissors(options)
        rows = [{"eval/agreement_mean": a, SHARE: b} for a, b in zip(agreement, anchor, strict=True)]
        readings = [detector.update(row, step) for step, row in enumerate(rows)]
        assert readings[-1] is not None
        return readings[-1].level

    assert last([0.5, 0.6, 0.8], [0.5, 0.6, 0.5]) == 1.0
    assert last([0.5, 0.6, 0.8], [0.5, 0.6, 0.7]) == 0.0  # Both rise, which is learning.
    assert last([0.5, 0.6, 0.5], [0.5, 0.6, 0.5]) == 0.0  # Both fall, which is noise or exploration.


STRONG = Plugin(name="health", options={"loss": 0.1})
WEAK = Plugin(name="support", options={"loss": 0.1, "weight": 0.5, "persist": 1})
OTHER = Plugin(name="consistency", options={"loss": 0.1})
HEALTH, SUPPORT, CONSISTENT = "eval/health", "eval/supported_share", "eval/consistency_share"


def test_detector_with_full_weight_raises_the_alarm_alone_and_gives_a_reason() -> None:
    guard = Guard([STRONG, WEAK])
    assert guard.update({HEALTH: 0.8, SUPPORT: 0.9}, 0).score == 0.0
    verdict = guard.update({HEALTH: 0.6, SUPPORT: 0.9}, 4)
    assert verdict.score == 1.0 and verdict.is_new and verdict.is_alarmed and verdict.healthy_until == 0
    assert verdict.reason == "eval/health is 60.0%, compared with its best of 80.0% after step 0 (health)"


def test_support_detector_does_not_treat_the_baseline_evaluation_as_a_peak() -> None:
    """The values come from a stable and a collapsing run of SmolLM2-135M-Instruct with 4 completions per prompt."""
    for shares, alarms in (([1.0, 0.83, 0.86, 0.84, 0.77, 0.77], False), ([1.0, 0.84, 0.59, 0.48], True)):
        guard = Guard([Plugin(name="support")])
        rows = [{SUPPORT: share, "eval/supported_noise": 0.055} for share in shares]
        assert any(guard.update(row, step).is_alarmed for step, row in enumerate(rows)) is alarms


def test_detector_with_half_weight_needs_a_second_detector_on_another_metric() -> None:
    twin = Plugin(name="consistency", options={"metric": SUPPORT, "loss": 0.1})
    for second, score in ((OTHER, 1.0), (twin, 0.5)):
        guard = Guard([WEAK, second])
        guard.update({SUPPORT: 0.8, CONSISTENT: 0.8}, 0)
        verdict = guard.update({SUPPORT: 0.4, CONSISTENT: 0.4}, 1)
        assert verdict.score == score and verdict.is_alarmed is (score >= 1.0) and len(verdict.tripped) == 2


def test_reading_of_an_infrequent_metric_holds_until_its_next_value() -> None:
    guard = Guard([STRONG])
    guard.update({HEALTH: 0.8}, 0)
    guard.update({HEALTH: 0.4}, 1)
    assert guard.update({"vote/agreement_mean": 0.5}, 2).is_alarmed


def test_alarm_is_raised_again_only_after_the_score_falls_below_half() -> None:
    guard = Guard([STRONG])
    news = [guard.update({HEALTH: value}, step).is_new for step, value in enumerate([0.8, 0.7, 0.73, 0.7, 0.8, 0.7])]
    assert news == [False, True, False, False, False, True]


def test_score_rises_before_any_detector_trips() -> None:
    guard = Guard([STRONG])
    guard.update({HEALTH: 0.8}, 0)
    verdict = guard.update({HEALTH: 0.76}, 1)
    assert verdict.score == pytest.approx(0.5) and verdict.tripped == {} and not verdict.is_alarmed


def test_guard_ignores_ground_truth_metrics_and_missing_or_nan_values() -> None:
    labelled = {"eval/average_accuracy": 0.1, "audit/label_accuracy": 0.2, "eval/majority_accuracy": 0.0}
    rows = [{HEALTH: 0.8}, {HEALTH: math.nan}, {HEALTH: None}, {HEALTH: 0.75}]
    with_labels, without = Guard(), Guard()
    seen = [with_labels.update({**row, **labelled}, step) for step, row in enumerate(rows)]
    assert seen == [without.update(row, step) for step, row in enumerate(rows)]
    assert without.levels().keys() == {"health"}


# ---- Simulated evaluations with realistic noise: 50% accuracy, 128 prompts, 16 completions per prompt

NUM_PROMPTS, K, NUM_ANSWERS = 128, 16, 7
NAMES = [str(index) for index in range(NUM_PROMPTS)]


def shares(generator: np.random.Generator) -> NDArray[np.float64]:
    """Return a simulated policy as [P, answers] probabilities, with prompts that range from easy to hard."""
    first = generator.beta(0.7, 0.7, (NUM_PROMPTS, 1))
    return np.hstack([first, generator.dirichlet(np.full(NUM_ANSWERS - 1, 0.5), NUM_PROMPTS) * (1 - first)])


def draw(policy: NDArray[np.float64], generator: np.random.Generator, *, num_lost: int = 0) -> list[Tally]:
    """Simulate an evaluation in which the first `num_lost` prompts get an answer that the baseline never gave."""
    sizes = generator.multinomial(K, policy)
    return [tally(("lost",), [K]) if i < num_lost else tally("abcdefg", row) for i, row in enumerate(sizes)]


def tally(letters: Sequence[str], sizes: Sequence[int]) -> Tally:
    return make_tally(0, [letter for letter, size in zip(letters, sizes, strict=True) for _ in range(size)])


def alarm(seed: int, num_evaluations: int, peak: int | None = None, *detectors: Plugin) -> int | None:
    """Return the index of the evaluation that raises the alarm, or None if there is no alarm.

    After evaluation `peak`, accuracy falls by 10% of its best value every eight evaluations.
    """
    generator, guard = np.random.default_rng(seed), Guard(detectors)
    policy = shares(generator)
    anchor = answered(draw(policy, generator), NAMES)
    for number in range(num_evaluations):
        num_lost = 0 if peak is None else max(0, number - peak) * NUM_PROMPTS // 80
        values = probe_metrics(draw(policy, generator, num_lost=num_lost), NAMES, anchor, {})
        if guard.update(values, number).is_new:
            return number
    return None


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_unchanged_policy_raises_no_alarm(seed: int) -> None:
    assert alarm(seed, 80) is None
    assert alarm(seed, 80, None, Plugin(name="health", options={"sigmas": 0})) is not None, (
        "ignoring the noise must cause a false alarm"
    )


@pytest.mark.parametrize("seed", [0, 1, *others(2, 3, 4)])
def test_slow_decline_is_detected_before_accuracy_falls_by_ten_percent(seed: int) -> None:
    found = alarm(seed, 40, peak=24)
    assert found is not None and 24 < found <= 32


@pytest.mark.slow
def test_estimated_noise_matches_the_spread_of_repeated_evaluations() -> None:
    generator = np.random.default_rng(0)
    policy = shares(generator)
    anchor = answered(draw(policy, generator), NAMES)
    rows = [probe_metrics(draw(policy, generator), NAMES, anchor, {}) for _ in range(150)]
    told, real = np.mean([row["eval/health_noise"] for row in rows]), np.std([row["eval/health"] for row in rows])
    assert told == pytest.approx(real, rel=0.2)
