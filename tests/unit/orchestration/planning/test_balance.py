"""Tests of step time estimates, GPU splits and automatic defaults."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from quorum.configs.identity import config_identity_hash
from quorum.configs.load import load_config
from quorum.configs.schema import RunConfig
from quorum.configs.sections import changed
from quorum.errors import ConfigError
from quorum.orchestration.cluster.diagnostics import has_bfloat16_units
from quorum.orchestration.planning.estimate import Planner, Rates, busy_rate, expected_step
from quorum.orchestration.planning.fit_suggestions import HEADROOM, Hardware
from quorum.orchestration.planning.layout import num_gpus, splits
from quorum.orchestration.planning.memory import learner_memory
from quorum.orchestration.planning.operations import learner_flops_per_token
from quorum.orchestration.planning.scale_study import fit_of_file, study
from quorum.orchestration.planning.shape import PUBLISHED, find_device, make_shape
from quorum.orchestration.setup.machine import Machine
from quorum.orchestration.setup.plan_text import dtype_notes
from quorum.orchestration.setup.preflight import preflight
from quorum.orchestration.setup.resolve import resolve
from quorum.orchestration.setup.resume.config import with_defaults_of_run
from tests.support.builders import run_config
from tests.support.resolving import with_gpu_layout

RATES = Rates(sampler_tokens_per_second=1000.0, learner_tokens_per_second=500.0, mean_completion_tokens=100.0)


def make_config(rollout: dict[str, Any] | None = None, **learner: Any) -> RunConfig:
    """Return a configuration with 16 prompts and 16 completions per prompt in each step."""
    learner = {"importance": {"mode": "truncate"}, "old_logprobs": "current", **learner}
    return run_config(rollout=rollout or {}, learner=learner)


def test_step_time_is_the_sum_if_synchronous_and_the_maximum_if_asynchronous() -> None:
    strict = expected_step(make_config({"num_samplers": 2}, num_ranks=4), RATES, 1.0)
    overlapped = expected_step(make_config({"num_samplers": 2, "max_off_policy_steps": 1}, num_ranks=4), RATES, 1.0)
    assert (strict.rollout_seconds, strict.learn_seconds) == (12.8, 12.8)
    assert strict.seconds == pytest.approx(26.6)
    assert overlapped.seconds == pytest.approx(13.8)


def test_the_best_split_balances_both_sides_and_gives_ranks_the_memory_that_they_need() -> None:
    config = make_config({"max_off_policy_steps": 1}, num_ranks=10, zero_stage=3, gradient_checkpointing=True)
    shape = make_shape("7B", PUBLISHED["qwen2.5-7b"])

    def best(gpu_bytes: float) -> tuple[int, int] | None:
        hardware = Hardware(gpus=12, gpu_bytes=gpu_bytes, device=find_device("h100"))
        found = Planner(shape, hardware, RATES).best_split(config)
        return found and (found.num_samplers, found.num_ranks)

    assert best(80e9) == (4, 8), "a sampler is twice as fast as a rank"
    assert best(1.01 * learner_memory(config, shape, on_gpu=True).peak("device") / HEADROOM) == (2, 10)
    assert best(1e9) is None


def test_sampler_rate_excludes_idle_time() -> None:
    row = {
        "rollout/tokens_per_second": 300.0,
        "rollout/num_samplers": 2.0,
        "rollout/idle_share": 0.5,
        "time/step_seconds": 20.0,
        "time/rollout_seconds": 10.0,
    }
    assert busy_rate(row, overlaps=False) == 150.0  # 3,000 tokens in 2 x 10 busy seconds
    assert busy_rate(row, overlaps=True) == 300.0  # 6,000


def test_moe_counts_only_routed_experts_as_active_and_sends_each_expert_separately() -> None:
    sizes = {"model_type": "qwen3_moe", "hidden_size": 64, "moe_intermediate_size": 32, "num_hidden_layers": 2}
    sizes |= {"vocab_size": 512, "num_experts": 16}
    few, all_of_them = (make_shape("mixture", sizes | {"num_experts_per_tok": used}) for used in (4, 16))
    experts = 2 * 16 * 3 * 64 * 32
    assert all_of_them.num_active - few.num_active == experts * 3 / 4
    assert few.num_parameters == all_of_them.num_parameters
    unshared = changed(make_config(), {"rollout.completions_per_prompt": 1})
    costs = [learner_flops_per_token(unshared, shape, 100, 0) for shape in (few, all_of_them)]
    assert costs[1] - costs[0] == pytest.approx(3 * 2 * experts * 3 / 4 * (512 + 100) / 100)
    assert few.num_published == len(few.parameters) - 2 * 2 + 2 * 3 * 16


def test_a_cost_that_grows_with_the_samplers_is_fitted_from_a_benchmarks_output(tmp_path: Path) -> None:
    costs = {1: 4.0, 64: 0.6 + 0.064, 256: 0.6 + 0.256, 1024: 0.6 + 1.024}
    line = {f"controller_ms_per_group_at_{n}": v for n, v in costs.items()} | {"groups_per_second_1": 1.0}
    path = tmp_path / "scale.txt"
    path.write_text("1 samplers: 1.0 groups/s\nRESULT " + json.dumps(line | {"bench": "scale"}) + "\n")
    assert fit_of_file(path) == (pytest.approx(0.6), pytest.approx(0.001))
    path.write_text("nothing")
    with pytest.raises(ConfigError, match="bench scale"):
        fit_of_file(path)


def test_shared_resources_take_a_larger_fraction_of_the_step_in_larger_runs(monkeypatch) -> None:
    monkeypatch.setattr("quorum.orchestration.planning.scale_study.MODELS", {"1.5B": 1})
    cells = [[cell.strip() for cell in line.split("|")[1:-1]] for line in study().splitlines() if "1.5B" in line]
    shares, seconds = [int(row[7].rstrip("%")) for row in cells], [float(row[4]) for row in cells]
    assert [row[1] for row in cells] == ["8", "64", "256", "1,000"]
    assert shares == sorted(shares) and shares[-1] > 10 * shares[0]
    assert max(seconds[:3]) < 1.1 * min(seconds), "it scales weakly up to 256 GPUs"
    assert 1.2 * min(seconds) < seconds[3] < 1.4 * min(seconds), "the host takes time for each of 1,000 GPUs' samplers"


OLD = "processor\t: 0\nmodel name\t: A B\nflags\t\t: fpu avx512f avx512bw avx512_vnni\n"


@pytest.mark.parametrize(
    ("description", "has_units"),
    [
        (OLD, False),
        (OLD.replace("avx512_vnni", "avx512_vnni avx512_bf16"), True),
        (OLD.replace("fpu", "amx_bf16 fpu"), True),
        ("processor : 0\nFeatures : fp asimd sve\n", False),
        ("processor : 0\nFeatures : fp asimd svebf16 bf16\n", True),
        ("a kernel that says nothing of flags\n", True),
    ],
)
def test_bfloat16_units_are_read_from_the_processors_flags(description: str, has_units: bool) -> None:
    assert has_bfloat16_units(description) == has_units


def test_emulated_bfloat16_in_samplers_gives_a_warning() -> None:
    config = load_config("demo", ["rollout.dtype=bfloat16"])
    [note] = dtype_notes(config, "cpu", has_units=False)
    assert "rollout.dtype=float32" in note
    assert dtype_notes(config, "cpu", has_units=True) == []
    assert dtype_notes(config, "cuda", has_units=False) == []
    assert dtype_notes(load_config("demo"), "cpu", has_units=False) == []


def types_of(config: RunConfig) -> tuple[str, str]:
    return config.rollout.dtype, config.learner.precision


@pytest.mark.parametrize(
    ("given", "has_units", "expected"),
    [
        ({}, True, ("bfloat16", "bfloat16")),
        ({}, False, ("float32", "float32")),
        ({"rollout": {"dtype": "bfloat16"}}, False, ("bfloat16", "float32")),
        ({"learner": {"precision": "bfloat16"}}, False, ("float32", "bfloat16")),
    ],
)
def test_unset_dtypes_default_to_the_fastest_for_the_cpu(monkeypatch, given, has_units, expected) -> None:
    monkeypatch.setattr("quorum.orchestration.setup.machine.has_bfloat16_units", lambda: has_units)
    config = run_config(cluster={"device": "cpu"}, **given)
    assert types_of(resolve(config).config) == expected


def test_resumed_run_keeps_its_dtypes() -> None:
    config, run = run_config(), run_config(rollout={"dtype": "float16"}, learner={"precision": "float32"})
    assert types_of(with_defaults_of_run(config, run)) == ("float16", "float32")
    assert with_defaults_of_run(run, config) == run


def sizes_of(config: RunConfig) -> tuple[int, int]:
    return config.rollout.prompts_per_step, config.rollout.completions_per_prompt


def test_cpu_steps_are_small_by_default() -> None:
    small, large = (8, 8), (16, 16)
    on_cpus = {"cluster": {"device": "cpu"}}
    for given, expected in (
        (on_cpus, small),
        (on_cpus | {"rollout": {"completions_per_prompt": 32}}, (8, 32)),
        # Training on 12 of 8 completions is impossible.
        (on_cpus | {"voting": {"train": {"num_completions": 12}}}, large),
        ({"cluster": {"device": "cuda"}}, large),
        ({"cluster": {"address": "head:6379", "device": "cpu"}}, small),
    ):
        machine = Machine(given["cluster"]["device"])
        settled_config = resolve(run_config(**given), machine=machine).config
        assert sizes_of(settled_config) == expected, given
        assert resolve(settled_config, machine=machine).config == settled_config
    config = run_config()
    assert sizes_of(with_defaults_of_run(config, config)) == large, "a resumed run keeps its layout"


OVERLAP = ["rollout.max_off_policy_steps=1", "learner.importance.mode=truncate"]


@pytest.mark.parametrize(
    ("gpus", "given", "expected"),
    [
        (1, [], (1, 1, True)),
        (5, [], (5, 5, True)),
        (8, [], (8, 8, True)),
        (64, [], (8, 8, True)),
        (8, ["learner.sequence_parallel_size=3"], (6, 6, True)),
        (8, ["voting.labels=anchored"], (7, 7, True)),
        (8, OVERLAP, (2, 6, False)),
        (4, ["cluster.colocate=false"], (1, 3, False)),
        (8, ["rollout.tensor_parallel_size=2"], (4, 8, True)),
        (7, ["rollout.tensor_parallel_size=4"], (1, 4, True)),
        (8, ["rollout.tensor_parallel_size=2", *OVERLAP], (1, 6, False)),
        (8, ["sync.backend=nccl"], (2, 6, False)),
        (8, ["rollout.autoscale={min_samplers: 3, max_samplers: 6}"], (3, 5, False)),
        (8, ["run.mode=rollout_only", "rollout.tensor_parallel_size=4"], (2, 8, False)),
        (8, ["rollout.num_samplers=3"], (3, 1, False)),
        (8, ["learner.num_ranks=2"], (1, 2, False)),
        (8, ["rollout.fleet=[{num_samplers: 2}]"], (1, 1, False)),
    ],
)
def test_unset_layout_is_chosen_for_the_available_gpus(gpus, given, expected) -> None:
    """An explicit layout is kept."""
    found = with_gpu_layout(load_config("srt", given), gpus)
    assert (found.rollout.num_samplers, found.learner.num_ranks, found.cluster.colocate) == expected
    assert config_identity_hash(found) == config_identity_hash(load_config("srt", given)), "it is the same history"


def test_the_layout_of_a_run_is_that_of_its_cluster_and_stays_on_a_resume() -> None:
    begun = resolve("srt", [], Machine("cuda", 6)).config
    assert (begun.rollout.num_samplers, begun.learner.num_ranks, begun.cluster.colocate) == (6, 6, True)
    resumed = with_defaults_of_run(load_config("srt"), begun)
    assert resumed.rollout.num_samplers == resumed.learner.num_ranks == 6 and resumed.cluster.colocate
    assert resolve("srt", ["cluster.can_grow=true"], Machine("cuda", 4)).config.learner.num_ranks == 8


def test_settings_that_the_layout_contradicts_are_refused_once_it_is_known() -> None:
    wanted = ["rollout.min_samplers=6"]
    assert resolve("srt", wanted, Machine("cuda", 8)).config.rollout.num_samplers == 8
    with pytest.raises(ConfigError, match="rollout.min_samplers"):
        preflight(resolve("srt", wanted, Machine("cuda", 4)))


def test_teacher_gets_dedicated_gpus() -> None:
    config = make_config({"max_off_policy_steps": 1})
    labels = {"name": "anchored", "options": {"num_samplers": 2}}
    taught = config.model_copy(update={"voting": config.voting.model_validate({"labels": labels})})
    assert list(splits(taught, 12, 8)) == list(splits(config, 10, 8))
    assert num_gpus(changed(taught, {"rollout.num_samplers": 4, "learner.num_ranks": 4})) == 10
