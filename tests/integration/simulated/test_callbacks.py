"""Callbacks in the real driver, on a simulated GPU node."""

import pytest

from quorum import load_config, read_groups, train
from quorum.errors import Interrupted
from quorum.orchestration.records.checkpoint import checkpoint_steps
from quorum.types import Role
from tests.simulation.settings import NO_GUARD, SMALL, Faults, node_of, overrides_for

pytestmark = [pytest.mark.stack, pytest.mark.timeout(200), pytest.mark.xdist_group("engine")]


@pytest.fixture
def node():
    return node_of(SMALL, "H100", 2)


@pytest.fixture
def train_with(node, tmp_path):
    words = [*overrides_for(tmp_path, load_config("srt"), SMALL), *NO_GUARD, "rollout.completions_per_prompt=4"]

    def call(callback, *more):
        with node.running():
            return train("srt", [*words, *more], callbacks=[callback], resume=True, live=False)

    return call


def test_each_step_arrives_once_despite_a_signal_and_a_learner_restart(node, train_with, monkeypatch):
    steps, rare_checkpoints = [], ("checkpoint.every_steps=0", "checkpoint.keep_best=0")
    Faults(node, monkeypatch)
    with pytest.raises(Interrupted):
        train_with(steps.append, *rare_checkpoints)
    train_with(steps.append, *rare_checkpoints)
    assert [step.number for step in steps] == [1, 2, 3, 4]
    assert ["eval/agreement_mean" in step.metrics for step in steps] == [False, True, False, True]


def test_exception_saves_a_checkpoint_and_stop_ends_with_a_greedy_evaluation(train_with, tmp_path):
    with pytest.raises(KeyError, match="misspelled"):
        train_with(lambda step: step.metrics["misspelled"])
    assert checkpoint_steps(tmp_path / "run") == [1]
    for last in (2, 3):  # Only step 2 has a scheduled evaluation.
        result = train_with(lambda step: step.stop())
        assert result.num_steps == last == max(checkpoint_steps(result.path))
        assert len(read_groups(result.path, last, Role.GREEDY)) == 2
