"""The disk that a run needs: its estimate, the number of kept checkpoints and the refusal before the start."""

import json

import pytest

from quorum.configs.sections import changed
from quorum.data.model_files import ModelFacts
from quorum.errors import ResourceError
from quorum.orchestration.planning.disk import check_disk_space, disk_lines, remaining_need
from quorum.orchestration.planning.shape import PUBLISHED
from quorum.orchestration.setup.checked_run import check_run
from tests.support.builders import run_config
from tests.support.checkpoints import checkpoints, save

SEVEN = ModelFacts(
    path="m", max_positions=None, vocab_size=1000, num_attention_heads=None, num_parameters=7_600_000_000
)


def config_of(path, **sections):
    given = {
        "learner": {"zero_stage": 2, "num_ranks": 8, "precision": "bfloat16"},
        "checkpoint": {"keep": 2, "keep_best": 2, "max_models_gb": 0},
        "evaluation": {"data": [{"path": "e"}], "every_steps": 10},
    }
    return changed(run_config(path / "runs" / "new", **given | sections), {"rollout.dtype": "bfloat16"})


@pytest.fixture
def free(monkeypatch):
    """Patch the free disk space. Tests set it in GB through the returned dictionary."""
    there = {"gb": 1000.0}
    monkeypatch.setattr("quorum.orchestration.planning.disk.free_bytes", lambda _: there["gb"] * 1e9)
    return there


def test_run_whose_checkpoints_do_not_fit_is_refused(tmp_path, free):
    free["gb"] = 300
    with pytest.raises(
        ResourceError, match=r"needs 577\.6 GB for up to 5 checkpoints .* 3 exported models.*only 300\.0 GB"
    ):
        check_disk_space(config_of(tmp_path), SEVEN)
    assert check_disk_space(config_of(tmp_path), None) == []


def test_resume_needs_space_only_for_what_it_adds(tmp_path, free):
    config = config_of(tmp_path)
    config.run_path.mkdir(parents=True)
    made = checkpoints(config.run_path, keep=3)
    for step in (10, 20, 30):
        save(made, step)
    free["gb"] = 300
    assert check_disk_space(config, SEVEN) == []
    free["gb"] = 20
    with pytest.raises(ResourceError, match="of which it has 3"):
        check_disk_space(config, SEVEN)
    assert check_disk_space(changed(config, {"run.num_steps": 30}), SEVEN) == [], "only the export remains"


@pytest.mark.parametrize(
    "values, count",
    [
        ({"run.num_steps": 50}, 1),
        ({"run.num_steps": 51}, 2),
        ({"run.num_steps": 500}, 3),
        ({"run.num_steps": 50, "checkpoint.every_minutes": 60}, 3),
        ({"run.num_steps": 500, "checkpoint.every_steps": 0}, 1),
        ({"run.num_steps": 500, "run.copy_to": "s3://a/b"}, 4),
        ({"run.num_steps": 500, "run.mode": "rollout_only"}, 0),
    ],
)
def test_only_checkpoints_that_the_run_saves_count(tmp_path, values, count):
    assert (
        remaining_need(changed(config_of(tmp_path, checkpoint={"every_minutes": 0}), values), SEVEN).num_checkpoints
        == count
    )


@pytest.mark.parametrize(("limit", "count"), [(0, 3), (100, 7), (1000, 10)])
def test_models_count_up_to_their_limit_and_one_more(tmp_path, limit, count):
    assert remaining_need(config_of(tmp_path, checkpoint={"max_models_gb": limit}), SEVEN).num_models == count


def test_disk_check_counts_the_completions_of_the_remaining_steps(tmp_path, free):
    rollout = {"prompts_per_step": 100, "completions_per_prompt": 10, "max_completion_tokens": 1000}
    config = changed(config_of(tmp_path, rollout=rollout), {"run.num_steps": 1000})
    free["gb"] = 580  # The checkpoints and models take 577.6 GB.
    assert "8.0 GB of completions" in check_disk_space(config, SEVEN)[0]
    assert disk_lines(config, SEVEN)[0].startswith("up to 585.6 GB in all")
    config = changed(config, {"run.mode": "rollout_only", "evaluation.completions_per_prompt": 10})
    free["gb"] = 9
    assert check_disk_space(config, SEVEN) == []
    assert "16.1 GB of completions" in check_disk_space(config, SEVEN, 1000)[0]
    (config.run_path / "groups").mkdir(parents=True)
    (config.run_path / "groups/step-000000.b00.i00.parquet").write_bytes(bytes(100_000))
    free["gb"] = 0.05
    assert "99.9 MB of completions" in check_disk_space(config, SEVEN)[0]


def test_lora_run_needs_space_for_its_adapters_and_its_merged_export(tmp_path, free):
    """Rank 16 gives Qwen2.5-7B 40,370,176 adapter parameters, and a checkpoint has 14 bytes for each."""
    (tmp_path / "config.json").write_text(json.dumps(PUBLISHED["qwen2.5-7b"]))
    learner = {"zero_stage": 2, "num_ranks": 8, "precision": "bfloat16", "lora": {"rank": 16}}
    config = config_of(tmp_path, learner=learner, model={"path": str(tmp_path)})
    assert disk_lines(config, SEVEN)[1] == "checkpoints of 565.2 MB, up to 5 at a time"
    free["gb"] = 50
    assert check_disk_space(config, SEVEN) == []
    free["gb"] = 10
    with pytest.raises(ResourceError, match=r"exported models of 15\.2 GB"):
        check_disk_space(config, SEVEN)


def test_run_keeps_fewer_checkpoints_unless_the_user_has_set_their_number(tmp_path, free):
    pytest.importorskip("vllm")
    words = [f"run.dir={tmp_path / 'run'}", "run.num_steps=20", "checkpoint.every_steps=2", "checkpoint.keep_best=0"]
    words += ["rollout.prompts_per_step=2", "evaluation.max_prompts=2"]
    roomy = check_run("demo", words)
    assert roomy.config.checkpoint.keep == 2
    need = remaining_need(roomy.config, roomy.checked.model)
    free["gb"] = (2.5 * need.checkpoint + min(3, need.num_models) * need.export) / 1e9
    tight = check_run("demo", words)
    assert tight.config.checkpoint.keep == 1 and "checkpoint.keep=1" in [choice.override for choice in tight.choices]
    with pytest.raises(ResourceError, match=r"lower checkpoint\.keep"):
        check_run("demo", [*words, "checkpoint.keep=2"])
