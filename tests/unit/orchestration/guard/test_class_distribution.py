"""Tests of the metrics and the detector that watch the distribution of predicted classes."""

from __future__ import annotations

import numpy as np
import pytest

from quorum.orchestration.guard.class_distribution import class_metrics
from quorum.orchestration.guard.guard import Guard
from quorum.types import Prompt
from tests.support.votes import section_of


def metrics(baseline: str, now: str, extractor: str = "label", rule: str = "majority") -> dict[str, float]:
    """Compare two evaluations, each given as one class letter per prompt."""
    prompts = [
        Prompt(prompt_id=str(i), data_source="", token_ids=np.zeros(1, np.int32), text="") for i in range(len(now))
    ]
    answers = [{str(i): frozenset(name) for i, name in enumerate(classes)} for classes in (now, baseline)]
    voting = section_of(rule=rule, extractor={"name": extractor, "options": {"classes": ["a", "b"]}})
    return class_metrics(prompts, voting, *answers)


@pytest.mark.parametrize(
    ("baseline", "now", "overlap", "is_alarmed"),
    [
        ("ab" * 50, "ab" * 20 + "a" * 60, 0.7, True),
        ("ab" * 50, "ba" * 50, 1.0, False),
        ("ab" * 50, "ab" * 40 + "a" * 20, 0.9, False),
        ("ab" * 5, "ab" * 2 + "a" * 6, 0.7, False),
    ],
    ids=["drift", "same distribution", "small drift", "too few prompts"],
)
def test_guard_alarms_on_a_clear_drift(baseline: str, now: str, overlap: float, is_alarmed: bool) -> None:
    guard, values = Guard(), metrics(baseline, now)
    assert not guard.update(metrics(baseline, baseline), 0).is_alarmed
    assert values["eval/class_overlap"] == pytest.approx(overlap)
    assert guard.update(values, 10).is_alarmed == is_alarmed


def test_other_extractors_get_no_class_metrics() -> None:
    assert metrics("ab", "aa", "auto") == {}


def test_balanced_vote_may_correct_a_bias_but_not_return_to_it() -> None:
    guard, biased = Guard(), "a" * 95 + "b" * 5
    rows = [metrics(biased, now, rule="balanced") for now in (biased, "ab" * 50, biased)]
    assert [row["eval/class_overlap"] for row in rows] == pytest.approx([0.55, 1.0, 0.55])
    assert [guard.update(row, step).is_alarmed for step, row in enumerate(rows)] == [False, False, True]
