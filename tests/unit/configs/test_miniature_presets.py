"""Tests that each toy task has a preset that uses the files from `data.prepare.miniatures`."""

from __future__ import annotations

import pytest

from quorum.configs.load import load_config, preset_names
from quorum.data.prepare.miniatures import TASKS

SHARED = ("mini/base", "mini/addition", "mini/test-time", "mini/ladder-0", "mini/ladder-1", "mini/ladder-2")
"""Presets that match no toy task: the shared base, the demo's task, and those that reuse another task's files."""
PRESETS = [name for name in preset_names() if name.startswith("mini/") and name not in SHARED]


def test_every_task_has_a_preset_and_every_preset_a_task():
    names = {name.removeprefix("mini/") for name in PRESETS}
    longer = {name for name in names if name.endswith("-long")}
    assert names - longer == set(TASKS)
    assert {name.removesuffix("-long") for name in longer} <= set(TASKS)


@pytest.mark.parametrize("name", PRESETS)
def test_a_miniature_trains_and_is_measured_on_its_own_files(name):
    config = load_config(name)
    folder = f"runs/miniatures/{name.removeprefix('mini/')}"
    assert config.model.path.endswith(f"{folder}/base")
    (train,), (test,) = config.data.train, config.evaluation.data
    for source, kind in ((train, "train"), (test, "test")):
        assert source.path.endswith(f"{folder}/{kind}.parquet")
    assert config.rollout.prompts_per_step * config.rollout.completions_per_prompt == 256
    assert config.learner.kl.coefficient == 0


def test_each_curriculum_level_starts_from_the_previous_and_only_the_first_has_labels():
    first, second, third = (load_config(f"mini/ladder-{level}") for level in range(3))
    assert second.model.path == f"{first.run.dir}/model" and third.model.path == f"{second.run.dir}/model"
    assert [rung.voting.labels.name for rung in (first, second, third)] == ["ground_truth", "vote", "vote"]
    for level, rung in enumerate((first, second, third)):
        assert f"level-{level}/" in rung.data.train[0].path and len(rung.evaluation.data) == 3
