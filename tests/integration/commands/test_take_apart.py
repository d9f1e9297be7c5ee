"""Tests that a replay matches its run, and that separate rollout and training runs match one ordinary step."""

from __future__ import annotations

import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from quorum.orchestration.monitoring.metrics import read_metrics
from quorum.orchestration.records.group_table import read_groups
from quorum.orchestration.records.jsonl import read_ledger
from quorum.orchestration.records.run_dir import read_info
from quorum.types import EndState
from tests.support.integration.demo_data import write_data
from tests.support.integration.exact_runs import plain_arguments
from tests.support.integration.run_helpers import Finished, history, quorum

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(900)]

STEPS, PROMPTS = 3, 8


def arguments(run: Path, data: Path, *overrides: str) -> list[str]:
    sizes = (f"run.num_steps={STEPS}", f"rollout.prompts_per_step={PROMPTS}", "evaluation.completions_per_prompt=2")
    parts = ("rollout.num_samplers=1", "learner.num_ranks=1", "checkpoint.every_steps=1", f"checkpoint.keep={STEPS}")
    own = (f"data.train=[{{path: {data / 'train.jsonl'}}}]", f"evaluation.data=[{{path: {data / 'test.jsonl'}}}]")
    return plain_arguments(run, *sizes, *parts, *own, *overrides)


AS_SAMPLED = "learner.importance.mode=off"
"""The stored completions come from the same weights, so the update needs no off-policy correction."""


@pytest.fixture(scope="module")
def root(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("apart")


@pytest.fixture(scope="module")
def data(root: Path) -> Path:
    return write_data(root / "data", num_held_out=4)


@pytest.fixture(scope="module")
def ordinary(root: Path, data: Path) -> Path:
    """An ordinary run."""
    done = quorum(*arguments(root / "ordinary", data, "evaluation.data=[]"))
    assert done.code == 0, done.output[-3000:]
    return root / "ordinary"


@pytest.fixture(scope="module")
def runs(root: Path, data: Path, ordinary: Path) -> dict[str, Finished]:
    """Run a rollout-only job, delete the data, and run a train-only job on the stored rollouts."""
    modes = {
        "rolled": ["run.mode=rollout_only", "run.num_steps=2"],
        "learned": ["run.mode=train_only", f"data.groups={root / 'rolled'}", "run.num_steps=1", AS_SAMPLED],
    }
    done = {}
    for name, overrides in modes.items():
        if name == "learned":
            shutil.rmtree(data)
        done[name] = quorum(*arguments(root / name, data, *overrides))
        assert done[name].code == 0, done[name].output[-3000:]
    return done


def learner_state(checkpoint: Path) -> dict[str, object]:
    """Return the learner's saved state by key, with tensors as bytes. The raw files also encode the storage layout."""
    import torch
    from torch.utils._pytree import keystr, tree_flatten_with_path

    state = torch.load(checkpoint / "learner" / "zero" / "mp_rank_00_model_states.pt", weights_only=False)
    leaves = tree_flatten_with_path(state)[0]
    return {keystr(at): one.numpy().tobytes() if isinstance(one, torch.Tensor) else one for at, one in leaves}


def test_rollout_only_votes_and_rewards_but_does_not_train(runs: dict[str, Finished], root: Path) -> None:
    rolled = root / "rolled"
    rows = read_ledger(rolled)
    assert len(rows) == 2 * PROMPTS and all(row.versions == (0,) for row in rows)
    assert {row.end_state for row in rows if row.reward_hash} == {EndState.VOTE_ONLY}
    table = read_groups(rolled)
    assert set(table.column("end_state").to_pylist()) >= {"dropped:vote_only"}
    assert any(sum(rewards) > 0 for rewards in table.column("rewards").to_pylist() if rewards)
    metrics = read_metrics(rolled).to_pylist()
    assert [row["learn/num_updates"] for row in metrics[:2]] == [0.0, 0.0]
    assert sum(row.get("eval/average_accuracy") is not None for row in metrics) == 1, "the weights stay: once is enough"
    assert not (rolled / "model").exists() and read_info(rolled).state == "done"
    assert not list(rolled.glob("checkpoints/*/learner"))
    assert "Nothing was learned" in " ".join(runs["rolled"].output.split())


def test_separate_rollout_and_training_equal_one_step_of_an_ordinary_run(runs: dict[str, Finished], root: Path) -> None:
    ordinary = [row for row in read_ledger(root / "ordinary") if row.step == 0]
    rolled = [row for row in read_ledger(root / "rolled") if row.step == 0]
    assert [replace(row, end_state=EndState.TRAINED) if row.reward_hash else row for row in rolled] == ordinary
    assert read_ledger(root / "learned") == ordinary

    learned, whole = (learner_state(root / run / "checkpoints" / "step-000001") for run in ("learned", "ordinary"))
    assert learned == whole, "weights and optimizer state, bit for bit"
    assert len([leaf for leaf in whole.values() if isinstance(leaf, bytes)]) > 50
    groups = {run: history(root / run).groups[:PROMPTS] for run in ("learned", "ordinary")}
    assert groups["learned"] == groups["ordinary"]
