"""Tests which runs may share the base model's evaluation, and what they store."""

import os

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from quorum.configs.load import load_config
from quorum.orchestration.driver.shared_baseline import SharedBaseline
from quorum.orchestration.setup.evaluation_passes import main_sampling
from quorum.types import Prompt, Role


@pytest.fixture
def baseline(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "model").mkdir()
    (tmp_path / "model" / "model.safetensors").touch()

    def make(*overrides, tokens=(1, 2)):
        config = load_config("demo", ["run.dir=a", "run.baseline_dir=../base", "model.path=model", *overrides])
        prompts = [Prompt(prompt_id=name, data_source="sums", token_ids=np.array(tokens), text="?") for name in "ab"]
        return SharedBaseline(config, prompts, {Role.EVAL: main_sampling(config)})

    return make


def test_runs_with_other_seeds_and_rewards_share_one_file(baseline, tmp_path):
    other = baseline("run.dir=b", "run.seed=1", "voting.rule=format_only", "learner.learning_rate=0.5")
    assert other.paths == baseline().paths
    assert other.paths[Role.EVAL].parent == tmp_path / "base"


@pytest.mark.parametrize("path", ["{root}/model", "model/", "model/../model", "link"])
def test_all_paths_to_a_local_model_share_one_file(baseline, tmp_path, path):
    (tmp_path / "link").symlink_to("model")
    assert baseline(f"model.path={path.format(root=tmp_path)}").paths == baseline().paths


@pytest.mark.parametrize(
    "override",
    [
        "model.path=org/other",
        "evaluation.temperature=0.5",
        "evaluation.completions_per_prompt=3",
        "evaluation.max_completion_tokens=5",
        "rollout.stop=[x]",
        "rollout.dtype=float16",
        "rollout.tools=[quorum.tools:calc]",
    ],
)
def test_other_generation_settings_are_not_shared(baseline, override):
    assert baseline(override).paths != baseline().paths


def test_other_prompts_and_replaced_weights_are_not_shared(baseline):
    before = baseline().paths
    assert baseline(tokens=(1, 3)).paths != before
    os.utime("model/model.safetensors", (1, 1))
    assert baseline().paths != before


def test_only_the_first_complete_pass_is_stored(baseline, tmp_path):
    (tmp_path / "a" / "groups").mkdir(parents=True)
    for ids in ([1], [0, 1], [2, 3]):
        pq.write_table(pa.table({"group_id": ids}), "a/groups/eval-step-000000.b00.i00.parquet")
        baseline().store()
    [stored] = (tmp_path / "base").iterdir()
    assert pq.read_table(stored)["group_id"].to_pylist() == [0, 1]
