"""Tests of `quorum plan`, which needs only a configuration and the model's config.json."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest
from typer.testing import CliRunner

from quorum.bench.results import BenchResult, write_result
from quorum.cli.main import app
from quorum.configs.load import load_config
from quorum.errors import ConfigError
from quorum.orchestration.planning.estimate import read_rates
from quorum.orchestration.planning.layout import num_gpus
from quorum.orchestration.planning.shape import PUBLISHED
from tests.support.defaults import DEFAULTS
from tests.support.timed_run import timed_run


@pytest.fixture
def model(tmp_path: Path) -> str:
    (tmp_path / "config.json").write_text(json.dumps(PUBLISHED["qwen2.5-1.5b"]))
    return f"model.path={tmp_path}"


def plan(*words: str, code: int = 0) -> str:
    done = CliRunner().invoke(app, ["plan", *words])
    assert done.exit_code == code, done.output
    return done.output


def test_plan_reports_size_cost_and_the_fastest_gpu_split(model: str) -> None:
    apart = ["rollout.num_samplers=1", "rollout.tensor_parallel_size=2", "learner.num_ranks=1"]
    made = json.loads(plan("srt", model, "learner.zero_stage=2", *apart, "--price", "2", "--json"))
    assert made["num_parameters"] == 1_543_714_304 and made["problems"] == []
    best = made["recommended"]
    assert best["seconds"] <= made["configured"]["seconds"]
    assert best["num_samplers"] * 2 + best["num_ranks"] <= 8
    assert best["cost"] == pytest.approx(2.0 * 8 * best["seconds"] / 3600)
    assert all(other["seconds"] < best["seconds"] for other in made["alternatives"])
    assert best["seconds_range"][0] < best["seconds"] < best["seconds_range"][1]
    assert "estimated" in made["rates"]["source"]


def test_plan_follows_the_time_limit_and_prices_the_whole_run(model: str) -> None:
    words = [DEFAULTS, model, "run.dir=r", "data.train.0.path=no.jsonl", "rollout.max_completion_tokens=1024"]
    words += ["run.max_hours=72", "--gpus", "1", "--price", "2"]
    made = json.loads(plan(*words, "--json"))
    run = made["whole_run"]
    assert run["hours"] == pytest.approx(72, abs=0.1) and run["cost"] == pytest.approx(2 * run["hours"])
    assert made["run_seconds"]["steps"] == pytest.approx(run["num_steps"] * made["configured"]["seconds"])
    printed = plan(*words)
    assert f"in {run['num_steps']:,} steps" in printed and "no step limit" in printed
    assert not re.search(r"1,?000,?000|run.num_steps|25 steps", printed)
    assert json.loads(plan(*words, "run.num_steps=3", "--json"))["whole_run"]["num_steps"] == 3


@pytest.mark.slow
def test_host_memory_is_checked_only_if_it_is_given(model: str) -> None:
    def problems(*words: str) -> list[str]:
        return json.loads(plan("srt", model, "learner.zero_stage=2", "--json", *words))["problems"]

    assert problems() == problems("--host-memory", "512") == []
    [problem] = problems("--host-memory", "2")
    assert "GB of host memory, but the node has 2.0 GB" in problem


def test_table_names_the_setting_that_makes_the_run_fit(model: str) -> None:
    large = ["learner.gradient_checkpointing=false", "learner.max_tokens_per_micro_batch=65536"]
    printed = plan("srt", model, "learner.zero_stage=2", *large)
    assert "DOES NOT FIT" in printed and "set learner.max_tokens_per_micro_batch=" in printed


@pytest.mark.parametrize(
    ("words", "wanted"),
    [
        (["srt", "--fit", "x"], "--fit can only be used with `quorum plan --scale-study`"),
        (["srt", "--seed", "0"], "--seed can only be used with `quorum plan --check`"),
        (["--check", "--gpus", "8"], "`quorum plan --check` does not take --gpus. It takes only --seed"),
        (["srt", "--scale-study", "--json"], "does not take --json, CONFIG. It takes only --fit"),
        (
            ["srt", "cluster.device=cpu", "--price", "1"],
            "cluster.device is cpu, so these GPU options do not apply: --price",
        ),
        (["srt", "--device-name", "tpu"], "h200"),
        ([], "nothing to plan"),
    ],
)
def test_inapplicable_options_are_refused_by_name(words: list[str], wanted: str) -> None:
    assert wanted in plan(*words, code=2)


RATES = {"sampler_tokens_per_second": 1000, "learner_tokens_per_second": 500, "mean_completion_tokens": 100}


def test_given_rates_replace_the_estimates(model: str, tmp_path: Path) -> None:
    path = tmp_path / "rates.json"
    path.write_text(json.dumps(RATES | {"sync_seconds": 0}))
    made = json.loads(plan("srt", model, "--rates", str(path), "--json"))
    assert made["configured"]["rollout_seconds"] == pytest.approx(16 * 32 * 100 / (8 * 1000))
    assert made["configured"]["sync_seconds"] == 0 and made["rates"]["source"] == str(path)
    assert made["configured"]["seconds_range"] is None


def test_rates_are_read_from_a_stored_benchmark_result(model: str, tmp_path: Path) -> None:
    path = tmp_path / "bench.json"
    write_result(path, BenchResult("run", {"rates": RATES}, seed=0, repeats=1))
    made = json.loads(plan("srt", model, "--rates", str(path), "--json"))
    assert made["configured"]["rollout_seconds"] == pytest.approx(16 * 32 * 100 / (8 * 1000))
    write_result(path, BenchResult("run", {"rates": {}}, seed=0, repeats=1))
    assert "has invalid rates" in plan("srt", model, "--rates", str(path), code=2)


@pytest.mark.parametrize(
    ("text", "wanted"),
    [
        (json.dumps(RATES | {"sampler_tokens_per_second": 0}), "sampler_tokens_per_second: input should be greater"),
        (json.dumps(RATES | {"mean_completion_tokens": float("nan")}), "mean_completion_tokens: input should be a fin"),
        (json.dumps(RATES | {"sync_seconds": -1}), "sync_seconds: input should be greater"),
        (json.dumps(RATES | {"tokens": 1}), "tokens: unknown key"),
        ('{"sampler_tokens_per_second": 1, "mean_completion_tokens": 1}', "learner_tokens_per_second: missing"),
        ("[1]", "rates.json: "),
        ("tokens: 1", "rates.json: invalid JSON"),
    ],
)
def test_invalid_rates_are_refused_by_field_name(tmp_path: Path, text: str, wanted: str) -> None:
    path = tmp_path / "rates.json"
    path.write_text(text)
    with pytest.raises(ConfigError, match=wanted):
        read_rates(str(path))


@pytest.mark.slow
@pytest.mark.parametrize("gpus", [8, 64])
def test_tensor_parallelism_and_spreading_are_recommended_at_every_size(tmp_path: Path, gpus: int) -> None:
    (tmp_path / "config.json").write_text(json.dumps(PUBLISHED["qwen2.5-7b"]))
    words = ("srt", f"model.path={tmp_path}", "--gpus", str(gpus), "--mean-tokens", "900")
    made = json.loads(plan(*words, "--json"))
    fastest, settings = made["fastest"], made["fastest"]["settings"].split()
    assert made["recommended"]["rollout_seconds"] > 23, "3,072 passes of 7.6 ms, on any number of samplers"
    assert {"rollout.tensor_parallel_size=4", "rollout.dispatch.split_groups=spread"} <= set(settings)
    assert fastest["gpus"] == gpus and not fastest["overlaps"]
    assert any("rollout.max_off_policy_steps=2" in other["settings"] for other in made["alternatives"])
    assert "cannot help" in made["advice"] and "rollout.tensor_parallel_size" in made["advice"]
    assert json.loads(plan(*words, *settings, "--json"))["configured"]["seconds"] == fastest["seconds"]


@pytest.mark.slow
def test_planning_with_the_advised_overrides_gives_the_advised_time(model: str) -> None:
    words = ("srt", model, "--gpus", "16", "--mean-tokens", "500", "--json")
    tradeoffs = json.loads(plan(*words))["tradeoffs"]
    assert {one["kind"] for one in tradeoffs} == {"updates", "staleness"}
    for one in tradeoffs:
        made, steps = json.loads(plan(*words, *one["overrides"])), 4 if one["kind"] == "updates" else 1
        assert not made["problems"]
        assert made["configured"]["seconds"] / steps == pytest.approx(one["seconds"], abs=1e-3)


def test_length_limit_is_advised_from_the_votes_of_a_run(model: str, tmp_path: Path) -> None:
    printed = plan("srt", model, "--gpus", "1", "--rates", str(timed_run(tmp_path / "run").path))
    assert "rollout.max_completion_tokens=112 evaluation.max_completion_tokens=3072" in printed


def test_measured_cost_of_a_pass_gives_the_time_of_the_longest_completion(model: str, tmp_path: Path) -> None:
    path = tmp_path / "rates.json"
    path.write_text(json.dumps(RATES))
    assert "ignore long completions" in plan("srt", model, "--rates", str(path))
    path.write_text(json.dumps(RATES | {"pass_seconds": 0.01, "longest_completion_tokens": 2000}))
    made = json.loads(plan("srt", model, "--rates", str(path), "--json"))
    assert made["configured"]["rollout_seconds"] == pytest.approx(20.0)


@pytest.fixture
def auto(tmp_path: Path) -> list[str]:
    """Return the arguments of a run for which Quorum chooses a tensor parallel size of 4."""
    (tmp_path / "config.json").write_text(json.dumps(PUBLISHED["qwen2.5-7b"]))
    return [DEFAULTS, f"model.path={tmp_path}", "data.train.0.path=unused.jsonl", "rollout.max_completion_tokens=3072"]


@pytest.mark.slow
def test_printed_layouts_use_all_gpus_on_top_of_auto(auto: list[str]) -> None:
    printed = plan(*auto, "run.num_steps=100")  # With one update per rollout, the plan has advice to give.
    assert "Set:" in printed and "  with " in printed and re.search("has set .*tensor_parallel_size=4", printed)
    for words in re.findall(r"^ +(?:with|Set:) (.*)", printed, re.MULTILINE):
        assert num_gpus(load_config(DEFAULTS, [*auto[1:], *words.split()])) == 8, words


@pytest.mark.slow
def test_auto_is_planned_at_the_measured_tensor_parallel_size(auto: list[str], tmp_path: Path) -> None:
    run = timed_run(tmp_path / "run", rollout={"prompts_per_step": 8, "num_samplers": 4, "tensor_parallel_size": 2})
    printed = plan(*auto, "--rates", str(run.path))
    assert "has set rollout.tensor_parallel_size=2" in printed and "warning" not in printed
    printed = plan(*auto, "rollout.num_samplers=2", "learner.num_ranks=6", "--rates", str(run.path))
    assert "measured with rollout.tensor_parallel_size=2, but this plan uses 1" in printed
    (path := tmp_path / "rates.json").write_text(json.dumps(RATES))
    assert "tensor_parallel_size" not in str(json.loads(plan(*auto, "--rates", str(path), "--json"))["choices"])


def test_plan_says_when_it_cannot_tell_whether_the_model_thinks(model: str) -> None:
    words = [model, "data.train.0.path=missing.jsonl", "--gpus", "1"]
    assert "unknown whether the model thinks" in " ".join(plan(*words).split())
    assert "unknown whether" not in " ".join(plan(*words, "rollout.max_completion_tokens=512").split())
