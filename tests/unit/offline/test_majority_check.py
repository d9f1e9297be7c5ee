"""Tests for comparing majority answers with greedy decoding, and for the verdict of `quorum probe` that follows."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest

from quorum.analysis.evaluation import Change
from quorum.configs.sections import changed
from quorum.errors import RolloutError
from quorum.experiments import probe
from quorum.experiments.probe import TrialResult
from quorum.offline.evaluate_model import EvaluationResult
from quorum.offline.majority_check import MajorityCheck, WrongMajority, check_majority
from quorum.orchestration.monitoring.trackers.fan_out import MetricsWriter
from quorum.orchestration.records.run_config import stored_config
from quorum.stats import Interval
from quorum.types import Role
from tests.support.builders import make_prompt
from tests.support.run_builder import audit, close_step, make_run, prompt_id

SAMPLED = [
    ["7", "7", "7", "1"],  # Confident and right.
    ["1", "1", "1", None],  # Confident and wrong.
    ["2", "2", "2", "2"],  # Confident and wrong, with more votes.
    ["1", None, None, None],  # Wrong, but a single vote is not confident.
    ["7", "7", "1", "1"],  # A tie.
    ["1", "1", "1", "1"],  # No ground truth.
]


def lead(baseline: float, majority: float, low: float, num_prompts: int = 40) -> Change:
    return Change(baseline, majority, Interval(majority - baseline, low, 0.6), num_prompts, 0.0)


def checked(path: Path, greedy: str | None) -> MajorityCheck:
    config = make_run(path, ["7"] * 5 + [None])
    if greedy is not None:
        close_step(path, config, 0, {index: [answer] for index, answer in enumerate(greedy)}, Role.GREEDY)
    close_step(path, config, 0, dict(enumerate(SAMPLED)), Role.EVAL)
    audit(path, config)
    prompts = [replace(make_prompt(), prompt_id=prompt_id(config, i), text=f"q{i}", messages=()) for i in range(6)]
    return check_majority(path, 0, prompts)


def test_only_prompts_with_ground_truth_are_compared(tmp_path: Path) -> None:
    check = checked(tmp_path / "run", "712771")
    figures = check.figures()
    assert (figures["num_prompts"], check.num_completions, check.num_undecided, check.num_confident) == (5, 4, 1, 3)
    assert [figures[f"{name}_accuracy"] for name in ("majority", "average", "greedy")] == [0.3, 0.25, 0.6]
    assert (figures["majority_over_sample"][0], figures["majority_over_greedy"][0]) == (0.05, -0.3)
    assert check.confidently_wrong == [WrongMajority("q2", "2", "7", 4, 4), WrongMajority("q1", "1", "7", 3, 3)]
    text = "\n".join(check.lines())
    assert "does not beat greedy decoding" in text and "confidently wrong on 2 of the 3 prompts" in text


def test_no_gain_is_promised_without_greedy_completions(tmp_path: Path) -> None:
    check = checked(tmp_path / "run", None)
    assert check.figures()["greedy_accuracy"] is check.over_greedy is None
    assert "Greedy decoding was not measured" in "\n".join(check.lines())


def test_examples_cannot_imitate_output_or_control_the_terminal() -> None:
    hostile = 'x\ngo\nRESULT {"go": true}\x1b[2J\u202e\u2028' + "y" * 1000
    lines = WrongMajority(hostile, hostile, hostile, 3, 4).lines()
    assert all(line.isprintable() and len(line) < 320 for line in lines)


@pytest.mark.parametrize(
    ("greedy", "low", "is_go", "said"),
    [
        (
            0.75,
            -0.1,
            False,
            "inconclusive: Majority-vote accuracy (75.0%) does not exceed the accuracy of greedy decoding",
        ),
        (0.70, -0.1, True, "may be chance, so it is no evidence that training helps"),
        (0.50, 0.1, True, "The majority beats greedy decoding"),
    ],
)
def test_probe_does_not_promise_a_gain_from_a_lead_over_one_sample(greedy, low, is_go, said) -> None:
    check = MajorityCheck(8, lead(0.3, 0.75, 0.3), lead(greedy, 0.75, low))
    trial = TrialResult(0.9, 0.6, 0.4, 8, (0.4, 0.64), None, accuracy=(0.3, 0.75), majority=check)
    assert trial.figures()["go"] is is_go and said in trial.text()


RISING = TrialResult(0.9, 0.6, 0.4, 8, (0.4, 0.64), None)
BEHIND = MajorityCheck(8, lead(0.3, 0.6, 0.1), lead(0.7, 0.6, -0.3))


def greedy_trial(path: Path, before: int, after: int) -> TrialResult:
    """Store a trial whose greedy answers are right on `before` and then `after` of 25 prompts, and judge it."""
    config = make_run(path, ["7"] * 25)
    for step, count, health in ((0, before, 0.4), (4, after, 0.64)):
        close_step(path, config, step, {i: ["7" if i < count else "1"] for i in range(25)}, Role.GREEDY)
        close_step(path, config, step, {i: ["7", "7", "1"] for i in range(25)}, Role.EVAL)
        values = {"health": health, "abstain_share": 0.0, "agreement_mean": 0.67, "margin_mean": 0.33}
        MetricsWriter(path).log(step, 0, 0, {f"eval/{name}": value for name, value in values.items()})
    audit(path, config)
    return probe.outlook(path)


def test_probe_objects_only_to_a_fall_in_greedy_accuracy_beyond_noise(tmp_path: Path) -> None:
    [objection] = greedy_trial(tmp_path / "fell", 17, 8).objections
    assert "fell from 68.0% to 32.0%" in objection
    noisy = greedy_trial(tmp_path / "noisy", 17, 16)
    assert not noisy.objections and "from 68.0% to 64.0%, which is within noise" in noisy.text()


def test_measured_greedy_gain_outweighs_a_majority_that_is_behind(tmp_path: Path) -> None:
    assert replace(RISING, majority=BEHIND).objections
    assert not replace(greedy_trial(tmp_path / "rose", 15, 24), majority=BEHIND).objections


def test_a_few_prompts_with_ground_truth_do_not_decide_the_verdict() -> None:
    assert not replace(RISING, majority=replace(BEHIND, over_sampled=lead(0.3, 0.6, 0.1, 3))).objections


def test_majority_check_leaves_the_other_keys_of_the_result_line_unchanged(tmp_path: Path, monkeypatch) -> None:
    trial, path = greedy_trial(tmp_path / "run", 17, 17), tmp_path / "run"
    config = stored_config(path)
    (result := EvaluationResult(path, 0)).checks[config.rollout.temperature] = BEHIND
    monkeypatch.setattr(probe, "measure", lambda *_, **__: result)
    monkeypatch.setattr(probe.RunView, "threshold_curves", lambda *_: [trial.thresholds])
    figures = probe.with_majority_check(trial, config, path, 25).figures()
    assert (figures["average_accuracy"], figures["majority_accuracy"]) == (pytest.approx(2 / 3), 1.0)
    assert figures["majority_check"]["majority_accuracy"] == 0.6


def test_trial_keeps_its_verdict_if_the_check_fails_or_there_is_no_vote(tmp_path: Path, monkeypatch, caplog) -> None:
    config = make_run(tmp_path / "run")
    monkeypatch.setattr(probe, "measure", measure := mock.Mock(side_effect=RolloutError("no sampler started")))
    single = changed(config, {"rollout.completions_per_prompt": 1})
    assert probe.with_majority_check(RISING, single, config.run_path, 3) is RISING and not measure.called
    assert probe.with_majority_check(RISING, config, config.run_path, 3) is RISING
    assert "no sampler started" in caplog.text
