"""Tests that a run with the real Ray, vLLM and DeepSpeed stops exactly if its sampler computes with wrong weights."""

import os
import re
import shutil
import time

import pytest
from safetensors.torch import load_file, save_file

from quorum import read_metrics
from quorum.bench.gpu.random_start import sync_to_random_sampler
from quorum.bench.gpu.stage import is_met
from quorum.bench.gpu.stages import STAGES
from quorum.bench.models import save_tokenizer, write_prompts
from quorum.configs.load import load_config
from quorum.orchestration.records.checkpoint import checkpoint_steps
from quorum.orchestration.records.jsonl import read_ledger
from tests.support.families import save_family
from tests.support.integration.run_helpers import ROOT, finish, quorum, start, wait_for_ledger

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(1500)]

WORKERS = "tests.support.integration.faulty_workers"
SMALL = ("rollout.num_samplers=1", "learner.num_ranks=1", "evaluation.data=[]", "report.audit=false")
BFLOAT16 = ("rollout.dtype=bfloat16", "learner.precision=bfloat16")


def run_quorum(*arguments, stale_layers=""):
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "STALE_LAYERS": stale_layers}
    return quorum("train", *arguments, env=environment, timeout=1200)


def checks_of(run):
    """Return the difference, the limit and the learner's movement of each check, by step."""
    pattern = r"weight check at step (\d+),.* difference (\S+), limit (\S+), movement of the learner (\S+) "
    found = re.findall(pattern, (run / "run.log").read_text())
    return {int(step): tuple(map(float, figures)) for step, *figures in found}


def test_swapped_shards_lead_to_safe_mode_and_then_stop_the_run_before_its_first_update(tmp_path):
    run, worker = tmp_path / "run", f"rollout.engine.options.worker_cls={WORKERS}.SwappedWorker"
    done = run_quorum("guessing", *SMALL, f"run.dir={run}", "rollout.tensor_parallel_size=2", worker)
    assert done.code == 5 and "does not compute with the weights that it received" in done.output, done.output[-3000:]
    assert "restarts in safe mode" in done.output and not read_ledger(run)


@pytest.mark.parametrize("layers", ["proj", "o_proj"])
def test_stale_layers_stop_the_demo_with_a_checkpoint_and_stop_its_resume_too(layers, tmp_path):
    run, worker = tmp_path / "run", f"rollout.engine.options.worker_cls={WORKERS}.StaleWorker"
    done = run_quorum("guessing", *SMALL, f"run.dir={run}", worker, stale_layers=layers)
    assert done.code == 5 and "has not followed the learner's updates" in done.output, done.output[-3000:]
    assert checkpoint_steps(run) == [5] and not (run / "model").exists()
    if layers == "o_proj":
        resumed = run_quorum("--resume", str(run), stale_layers=layers)
        assert resumed.code == 5 and checkpoint_steps(run) == [5], resumed.output[-3000:]


HEALTHY = {
    "float32 learner with 16-bit samplers": ("rollout.dtype=bfloat16", "learner.num_ranks=2", "learner.zero_stage=3"),
    "sharded LoRA": (*BFLOAT16, "learner.lora.rank=8", "learner.num_ranks=2", "learner.zero_stage=3"),
    "asynchronous": (
        *("rollout.max_off_policy_steps=1", "learner.importance.mode=truncate", "rollout.temperature=0.7"),
        "rollout.engine.options.max_num_seqs=8",
    ),
}


@pytest.mark.parametrize("name", HEALTHY)
def test_a_healthy_run_stays_far_below_the_limit(name, tmp_path):
    run, steps = tmp_path / "run", ("run.num_steps=6", "rollout.prompts_per_step=8", "learner.warmup_steps=0")
    done = run_quorum("guessing", *SMALL, f"run.dir={run}", *steps, *HEALTHY[name])
    assert done.code == 0, done.output[-3000:]
    checks = checks_of(run)
    assert list(checks) == [0, 5, 6]
    assert all(difference < limit / 3 for difference, limit, _ in checks.values()), checks


def test_a_sampler_that_joins_passes_the_check(tmp_path):
    run, began = tmp_path / "run", time.monotonic()
    process = start("train", "guessing", *SMALL, f"run.dir={run}", "run.num_steps=1000", "rollout.prompts_per_step=8")
    try:
        wait_for_ledger(run, 8, 600)
        assert quorum("scale", str(run), "--samplers", "2").code == 0
        while read_metrics(run).to_pylist()[-1]["rollout/num_samplers"] < 2:
            assert process.poll() is None
            time.sleep(1)
        wait_for_ledger(run, len(read_ledger(run)) + 6 * 8, 600)
    finally:
        process.terminate()
        done = finish(process, began)
    assert "stopped by SIGTERM" in done.output and "could not score" not in (run / "run.log").read_text()
    assert all(difference < limit / 3 for difference, limit, _ in checks_of(run).values())


def test_a_mixture_of_experts_in_bfloat16_stays_far_below_the_limit(tmp_path):
    base, run, prompts = tmp_path / "base", tmp_path / "run", tmp_path / "prompts.jsonl"
    save_family("qwen3_moe", base, vocab_size=96, initializer_range=0.1)
    save_tokenizer(base, size=96)
    write_prompts(prompts, 16, seed=0)
    done = run_quorum(
        *("bench", f"model.path={base}", f"data.train.0.path={prompts}", f"run.dir={run}", "run.num_steps=5"),
        *("rollout.num_samplers=1", "rollout.prompts_per_step=2", "rollout.max_completion_tokens=16", *BFLOAT16),
        *("learner.zero_stage=3", "learner.learning_rate=1e-2", "sync.verify_every=1"),
    )
    assert done.code == 0, done.output[-3000:]
    difference, limit, movement = checks_of(run)[5]
    assert difference < limit / 3 and movement > limit


@pytest.mark.parametrize("stale_layers", [None, "layers.1.self_attn.o_proj"])
def test_the_gpu_check_s_random_start_exposes_one_stale_layer(stale_layers, tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setenv("STALE_LAYERS", stale_layers or "no layer")
    figures = sync_to_random_sampler(tmp_path, "cpu", True, {"worker_cls": f"{WORKERS}.StaleWorker"})
    passes = all(is_met(bound, figures) for bound in STAGES["random-start"].bounds)
    assert passes == (stale_layers is None), figures


FP8_CACHE = "rollout.engine.options.kv_cache_dtype=fp8"


def test_a_run_with_an_fp8_cache_corrects_for_its_rounding(tmp_path):
    run = tmp_path / "run"
    done = run_quorum("guessing", *SMALL, f"run.dir={run}", "run.num_steps=6", "rollout.prompts_per_step=8", FP8_CACHE)
    assert done.code == 0, done.output[-3000:]
    assert "learner.importance.mode=truncate" in (run / "run.log").read_text()
    assert list(checks_of(run)) == [0, 5, 6]
    assert all(1e-3 < gap < 0.2 for gap in read_metrics(run)["sync/logprob_gap_mean"].to_pylist())


def test_a_model_with_outliers_in_its_keys_is_stopped_at_the_first_check_of_an_fp8_cache(tmp_path):
    base, run = tmp_path / "base", tmp_path / "run"
    shutil.copytree(load_config("guessing").model.path, base)
    weights = load_file(base / "model.safetensors")
    # The model computes the same scores as before, but its keys exceed the range of FP8.
    factors = {"k_proj": 2.0**10, "q_proj": 2.0**-10}
    scaled = {name: weight * factors.get(name.split(".")[-2], 1) for name, weight in weights.items()}
    save_file(scaled, base / "model.safetensors", {"format": "pt"})
    done = run_quorum("guessing", *SMALL, f"model.path={base}", f"run.dir={run}", FP8_CACHE)
    assert done.code == 5 and "without rollout.engine.options.kv_cache_dtype" in done.output, done.output[-3000:]
    assert "safe mode" not in done.output and not read_ledger(run)
