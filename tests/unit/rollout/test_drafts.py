"""Tests the draft tokens that speculative decoding takes from earlier completions."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

pytestmark = [pytest.mark.stack, pytest.mark.timeout(200), pytest.mark.xdist_group("engine")]


@pytest.fixture
def drafts() -> Any:
    """Return the `cpu_drafts` module, which imports vLLM."""
    from quorum.rollout.engines import cpu_drafts

    return cpu_drafts


def tokens(*values: int) -> np.ndarray:
    return np.array(values, dtype=np.int32)


def test_unanimous_completion_is_drafted_to_its_end(drafts: Any) -> None:
    earlier = drafts.EarlierAnswers([tokens(5, 6, 7, 8)] * 4)
    assert earlier.after(tokens(), 12) == [5, 6, 7, 8]
    assert earlier.after(tokens(5), 12) == [6, 7, 8]
    assert earlier.after(tokens(5), 12, ends={8}) == [6, 7], "stop tokens are not drafted"
    assert earlier.after(tokens(5, 6), 1) == [7]
    assert earlier.after(tokens(5, 6, 7, 8), 12) == earlier.after(tokens(9), 12) == []


def test_draft_ends_when_its_probability_is_too_low(drafts: Any) -> None:
    earlier = drafts.EarlierAnswers([tokens(1, 2, 3), tokens(1, 2, 4), tokens(1, 2, 5), tokens(1, 2, 6)])
    assert earlier.after(tokens(1), 12) == [2]


def test_without_earlier_answers_there_are_no_drafts(drafts: Any) -> None:
    assert drafts.EarlierAnswers([]).after(tokens(1), 4) == drafts.EarlierAnswers([tokens()]).after(tokens(), 4) == []
    assert drafts.Drafter().after("group", tokens(1), 4) == []


def test_drafting_pauses_at_low_acceptance_and_resumes_later(drafts: Any) -> None:
    drafter = drafts.Drafter()
    drafter.learn("group", [tokens(*range(100))] * 4)
    num_drafts = 0
    while draft := drafter.after("group", tokens(0), 8):
        drafter.note(len(draft), 0)
        num_drafts += 1
        assert num_drafts < 50
    assert drafter.take_counts() == (7 * num_drafts, 0)
    assert drafter.take_counts() == (0, 0)
    for _ in range(300):
        drafter.end_step()
    assert drafter.after("group", tokens(0), 8)


def test_memory_is_bounded_by_evicting_the_oldest_group(drafts: Any) -> None:
    drafter = drafts.Drafter()
    answer = np.arange(drafts.MOST_TOKENS // 4, dtype=np.int32)
    for name in "abcde":
        drafter.learn(name, [answer])
    drafter.learn("large", [np.arange(drafts.MOST_TOKENS // 2 + 1, dtype=np.int32)] * 2)
    assert [drafter.after(name, answer[:2], 1) for name in ("a", "b", "e", "large")] == [[], [2], [2], []]
