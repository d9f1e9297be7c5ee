"""Tests that per-group weights and penalties are applied to the advantages of every algorithm."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from quorum.configs.learner_sections import OverlongSection
from quorum.configs.schema import LearnerSection
from quorum.learner.batching import StepTable
from quorum.types import ScoreReceipt
from tests.support.builders import make_completion, make_group, make_receipt, make_scored

torch = pytest.importorskip("torch")

import torch.distributed as dist  # noqa: E402

from quorum.learner.update import step_advantages  # noqa: E402

ALGORITHMS = ("rloo", "grpo", "dr_grpo", "reinforce", "reinforce_pp", "reinforce_pp_baseline")
LENGTHS = (2, 3, 4)


@pytest.fixture(scope="module", autouse=True)
def alone():
    """Initialize a process group with a single rank."""
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield
    dist.destroy_process_group()


def receipts() -> list[ScoreReceipt]:
    made = []
    for group_id, rewards in enumerate(([1.0, 0.0, 0.0], [0.25, 0.5, 1.0], [0.0, 0.0, 0.0])):
        completions = [make_completion(i, [5] * length) for i, length in enumerate(LENGTHS)]
        made.append(make_receipt(make_scored(make_group(completions, group_id=group_id), rewards)))
    return made


def advantages(given: list[ScoreReceipt], algorithm: str) -> dict[tuple[int, int], np.ndarray]:
    table = StepTable.of(given, OverlongSection(), 10)
    policy = {
        (group, i): np.zeros(length, np.float32) for group in range(len(given)) for i, length in enumerate(LENGTHS)
    }
    section = LearnerSection.model_validate({"algorithm": algorithm})
    return step_advantages(section, table, {"policy": policy}, 0.0, torch.device("cpu"))[0]


@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_an_advantage_is_lowered_by_the_penalty_and_multiplied_by_the_weight(algorithm: str) -> None:
    plain = advantages(receipts(), algorithm)
    first, second, third = receipts()
    given = [replace(first, weight=0.5), replace(second, penalty=0.25), replace(third, weight=2.0, penalty=1.0)]
    weighed = advantages(given, algorithm)
    for (group, index), values in plain.items():
        weight, penalty = given[group].weight, given[group].penalty
        assert weighed[group, index] == pytest.approx(weight * (values - penalty), abs=1e-6)
    if algorithm == "rloo":
        assert weighed[0, 0].tolist() == [0.5] * 2 and weighed[2, 1].tolist() == [-2.0] * 3


@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_default_weight_and_penalty_leave_advantages_bit_identical(algorithm: str) -> None:
    table = StepTable.of(receipts(), OverlongSection(), 10)
    assert not table.is_weighted
    plain = advantages(receipts(), algorithm)
    others = receipts()
    others[2] = replace(others[2], weight=0.5)
    for (group, index), values in advantages(others, algorithm).items():
        if group != 2:
            assert values.tobytes() == plain[group, index].tobytes()


def test_equal_rewards_get_an_advantage_only_under_step_standardization() -> None:
    assert advantages(receipts(), "reinforce_pp_baseline")[2, 0][0] != 0
    assert advantages(receipts(), "rloo")[2, 0][0] == 0
