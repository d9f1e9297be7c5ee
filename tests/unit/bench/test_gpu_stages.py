"""Tests of the parts of `make gpu-check` that a run on CPUs does not reach: GPU settings, figures and the workload."""

from __future__ import annotations

import logging
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from quorum.bench.gpu import beside_trl, faults, run_figures, workloads
from quorum.bench.gpu.stage import StageJob, StageOptions, is_met
from quorum.bench.gpu.stages import STAGES
from quorum.bench.models import END_TOKEN, FIRST_CHARACTER, SHAPES, VOCABULARY, transformers_config
from quorum.configs.load import load_config
from quorum.configs.safe_mode import with_safe_mode
from quorum.orchestration.cluster.gpus import Gpu
from quorum.orchestration.setup.checked_run import check_run
from tests.support.own_gpu import own_gpu

H200 = Gpu("NVIDIA H200", "580", "143771 MiB")


@pytest.fixture
def one_gpu(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    torch = pytest.importorskip("torch")
    own_gpu(tmp_path / "bin", monkeypatch)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)
    monkeypatch.setenv("CC", "gcc")
    monkeypatch.setattr("sysconfig.get_path", lambda *_: str(tmp_path))
    (tmp_path / "Python.h").touch()


@pytest.mark.usefixtures("one_gpu")
def test_preset_guessing_passes_the_checks_on_a_machine_with_one_gpu(tmp_path: Path) -> None:
    plan = check_run("guessing", [f"run.dir={tmp_path / 'run'}"]).checked.plan
    assert (plan.device, plan.num_samplers, plan.num_ranks) == ("cpu", 2, 2)


@pytest.mark.slow
@pytest.mark.usefixtures("one_gpu")
def test_recovery_stage_takes_a_small_part_of_one_gpu(tmp_path: Path) -> None:
    plan = check_run("guessing", [*faults.toy_settings("cuda"), f"run.dir={tmp_path / 'run'}"]).checked.plan
    assert (plan.device, plan.colocate, plan.total_gpus) == ("cuda", True, 1)
    assert 0 < plan.samplers[0].gpu_share <= 0.05


@pytest.mark.slow
@pytest.mark.usefixtures("one_gpu")
def test_timed_run_is_colocated_and_keeps_the_kl_ceiling(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    workloads.save_random_model(tmp_path / "model", workloads.TINY, "cpu")
    monkeypatch.setattr(workloads, "cached_model", lambda *_: tmp_path / "model")
    job = StageJob(StageOptions("cuda"), tmp_path, tmp_path, print)
    run = check_run(None, [*workloads.random_overrides(workloads.FULL_SIZE, job), *workloads.timed_run_overrides(job)])
    assert (run.checked.plan.colocate, run.checked.plan.total_gpus) == (True, 1)
    assert run.config.learner.max_update_kl is not None and run.config.learner.updates_per_step == 4


@pytest.mark.parametrize("mean", [8, 500])
def test_random_model_ends_with_the_same_chance_after_every_token(mean: int, tmp_path: Path) -> None:
    torch, transformers = pytest.importorskip("torch"), pytest.importorskip("transformers")
    workloads.save_random_model(tmp_path, replace(workloads.TINY, mean_tokens=mean), "cpu")
    model = transformers.AutoModelForCausalLM.from_pretrained(tmp_path)
    tokens = torch.randint(FIRST_CHARACTER, VOCABULARY, (4, 200), generator=torch.Generator().manual_seed(1))
    end_chance = model(tokens).logits.detach().float().softmax(-1)[..., END_TOKEN]
    assert end_chance.min().item() == pytest.approx(1 / mean, rel=0.05)
    assert end_chance.max().item() == pytest.approx(1 / mean, rel=0.05)


def step_row(seconds: float, **others: float) -> dict[str, float]:
    times = {"time/step_seconds": seconds, "time/rollout_seconds": 4.0, "time/learn_seconds": 5.0}
    tokens = {"rollout/num_generated_tokens": 1000, "learn/num_tokens": 1000, "rollout/completion_tokens_mean": 500}
    return times | tokens | others


def test_speed_figures_are_means_and_count_skipped_tokens_as_untrained() -> None:
    skipping = step_row(11.0, **{"learn/skipped_token_share": 0.5, "learn/mfu_share": 0.4})
    figures = run_figures.speed_figures([step_row(9.0), skipping])
    assert figures["step_seconds"] == 10 and figures["overhead_share"] == pytest.approx(0.1)
    assert figures["trained_token_share"] == 0.75 and "mfu" not in figures
    assert run_figures.speed_figures([skipping])["mfu"] == 0.4


def test_shorter_completions_do_not_pass_as_a_speedup() -> None:
    ours = run_figures.speed_figures([step_row(10.0)])
    trl_steps = [{"step_seconds": seconds, "completion_tokens_mean": 625} for seconds in (18.0, 22.0)]
    figures = {**beside_trl.compared_figures(ours, trl_steps), **ours}
    assert figures["over_trl"] == 2 and figures["trl_step_seconds"] == 20
    bounds = [bound for bound in STAGES["beside-trl"].bounds if bound.split()[0] in figures]
    assert [bound for bound in bounds if not is_met(bound, figures)] == ["length_mismatch <= 0.1"]


def test_kernel_that_fails_its_check_is_found_in_the_log(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip("transformers")
    from quorum.learner import devices
    from quorum.learner.model import kernels

    monkeypatch.setattr(devices, "disabled_kernels", set())
    monkeypatch.setattr(kernels.dist, "get_rank", lambda: 0)
    monkeypatch.setattr(kernels.memory, "min_over_ranks", lambda value, device: value)
    with caplog.at_level(logging.WARNING):
        kernels._passes(devices.LIGER, "cpu", lambda: [].pop())
    figures = run_figures.fast_path_figures(load_config("guessing", faults.toy_settings("cuda")), caplog.text)
    assert (figures["num_failed_kernels"], figures["failed_kernels"]) == (1, devices.LIGER)
    assert figures["uses_ipc"] and figures["num_kernels_in_use"] == 0


@pytest.mark.parametrize(("parts", "has_graphs"), [("auto", True), ("[engine]", False)])
def test_safe_mode_shows_as_disabled_cuda_graphs(parts: str, has_graphs: bool) -> None:
    config = with_safe_mode(load_config("srt", [f"run.safe_mode={parts}"]))
    assert run_figures.fast_path_figures(config, "")["cuda_graphs_enabled"] is has_graphs


def test_planned_time_needs_a_known_gpu_and_grows_with_the_completions(tmp_path: Path) -> None:
    pytest.importorskip("transformers")
    transformers_config(SHAPES["qwen2.5-1.5b"]).save_pretrained(tmp_path)
    config = load_config("srt", [f"model.path={tmp_path}", "cluster.colocate=true"])
    short: Any = run_figures.planned_figures(config, [H200], 200)
    long: Any = run_figures.planned_figures(config, [H200], 800)
    assert 0 < short["planned_step_seconds"] < long["planned_step_seconds"]
    assert 20 < short["planned_learner_gib"] < 141
    unknown = run_figures.planned_figures(config, [replace(H200, name="New GPU")], 200)
    assert list(unknown) == ["planned_learner_gib", "planned_sampler_gib"]


def test_memory_figures_are_peaks_and_omit_what_was_not_measured() -> None:
    rows = [{"learn/peak_memory_bytes": 2.0**30}, {"learn/peak_memory_bytes": 2.0**31, "gpu/learn_memory_bytes": 2**32}]
    assert run_figures.memory_figures(rows) == {"learner_gib": 2, "gpu_in_learning_gib": 4}
    assert faults.gpu_fill(rows, Gpu(memory="8192 MiB")) == 0.5


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
def test_trl_accepts_its_gpu_settings_and_its_listed_defaults_are_current(tmp_path: Path) -> None:
    trl = pytest.importorskip("trl")
    tuned = beside_trl.tuned_trl_settings(H200.num_bytes)
    assert tuned.pop("rows") == 16 and beside_trl.tuned_trl_settings(80 * 2**30)["rows"] == 8
    assert not trl.GRPOConfig(str(tmp_path), use_cpu=True, **tuned).gradient_checkpointing
    defaults, listed = trl.GRPOConfig(str(tmp_path), use_cpu=True), beside_trl.default_trl_settings()
    listed["per_device_train_batch_size"] = listed.pop("rows")
    del listed["model_init_kwargs"]  # TRL applies this default when it loads the model.
    assert {name: getattr(defaults, name) for name in listed} == listed
