"""Tests for comparing majority answers with greedy decoding, and for the verdict of `quorum probe` that follows."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from quorum.offline.majority_check import MajorityCheck, WrongMajority, check_majority
from quorum.offline.probe import TrialResult
from quorum.orchestration.monitoring.audit.audit_scores import Interval
from quorum.types import Role
from tests.builders import make_prompt
from tests.unit.run_builder import audit, close_step, make_run, prompt_id

SAMPLED = [
    ["7", "7", "7", "1"],  # Confident and right.
    ["1", "1", "1", None],  # Confident and wrong.
    ["2", "2", "2", "2"],  # Confident and wrong, with more votes.
    ["1", None, None, None],  # Wrong, but a single vote is not confident.
    ["7", "7", "1", "1"],  # A tie.
    ["1", "1", "1", "1"],  # No ground truth.
]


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
    assert (check.num_prompts, check.num_completions, check.num_undecided, check.num_confident) == (5, 4, 1, 3)
    assert (check.majority, check.sampled, check.greedy) == (0.2, 0.25, 0.6)
    assert (check.over_sampled.value, check.over_greedy.value) == (-0.05, -0.4)
    assert check.confidently_wrong == [WrongMajority("q2", "2", "7", 4, 4), WrongMajority("q1", "1", "7", 3, 3)]
    text = "\n".join(check.lines())
    assert "does not beat greedy decoding" in text and "confidently wrong on 2 of the 3 prompts" in text


def test_no_gain_is_promised_without_greedy_completions(tmp_path: Path) -> None:
    check = checked(tmp_path / "run", None)
    assert check.greedy is check.over_greedy is None
    assert "Greedy decoding was not measured" in "\n".join(check.lines())


def test_examples_cannot_imitate_output_or_control_the_terminal() -> None:
    hostile = 'x\ngo\nRESULT {"go": true}\x1b[2J\u202e\u2028' + "y" * 1000
    lines = WrongMajority(hostile, hostile, hostile, 3, 4).lines()
    assert all(line.isprintable() and len(line) < 320 for line in lines)


@pytest.mark.parametrize(
    ("greedy", "low", "is_go", "said"),
    [
        (0.75, -0.1, False, "no go: Majority-vote accuracy (75.0%) does not exceed the accuracy of greedy decoding"),
        (0.70, -0.1, True, "may be chance, so it is no evidence that training helps"),
        (0.50, 0.1, True, "The majority beats greedy decoding"),
    ],
)
def test_probe_does_not_promise_a_gain_from_a_lead_over_one_sample(greedy, low, is_go, said) -> None:
    check = MajorityCheck(40, 8, 0.75, 0.3, greedy, Interval(0.45, 0.3, 0.6), Interval(0.75 - greedy, low, 0.4))
    trial = TrialResult(0.9, 0.6, 0.4, 8, (0.4, 0.64), None, accuracy=(0.3, 0.75), majority=check)
    assert trial.figures()["go"] is is_go and said in trial.text()


def test_probe_objects_if_the_trial_lowered_greedy_accuracy() -> None:
    trial = TrialResult(0.9, 0.6, 0.4, 8, (0.4, 0.64), None, greedy=(0.67, 0.35))
    [objection] = trial.objections
    assert "fell from 67.0% to 35.0%" in objection
    assert not replace(trial, greedy=(0.67, 0.88)).objections
