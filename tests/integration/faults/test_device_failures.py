"""Runs with the real Ray, vLLM and DeepSpeed finish despite injected device failures, and say what happened."""

import json
import os
import shutil

import pytest

from quorum.learner.devices import COMPILED_HEAD, FLASH_ATTENTION, FLOAT32_LOGITS, LIGER, VARLEN_ATTENTION
from quorum.orchestration.records.jsonl import read_ledger
from quorum.orchestration.records.run_config import stored_config
from quorum.orchestration.records.run_dir import read_info
from tests.support.integration.device_faults import VARIABLE
from tests.support.integration.run_helpers import ROOT, quorum

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(900)]

PLUGIN = "tests.support.integration.device_faults"
SHORT = (
    *("run.num_steps=2", "rollout.num_samplers=1", "rollout.prompts_per_step=8", "data.train.0.size=16"),
    *("evaluation.data=[]", "cluster.device=cpu", "report.audit=false", f"run.plugins=[{PLUGIN}]"),
)


def train(run, faults, *overrides):
    """Train the preset `demo` with `faults`. Return the warnings in run.log, after checking the terminal for each."""
    env = os.environ | {VARIABLE: json.dumps(faults), "PYTHONPATH": str(ROOT)}
    done = quorum("train", "demo", f"run.dir={run}", *SHORT, *overrides, env=env, timeout=800)
    assert done.code == 0 and (run / "model/model.safetensors").is_file(), done.output[-4000:]
    lines = [line.partition(" WARNING ")[2] for line in (run / "run.log").read_text().splitlines()]
    own = ("quorum.workers", "quorum.orchestration.driver.attempts")
    warnings = [line.partition(": ")[2] for line in lines if line.startswith(own)]
    assert all(done.output.count(warning) == 1 for warning in warnings), done.output[-4000:]
    return warnings


def test_an_engine_that_fails_to_start_restarts_the_run_in_safe_mode(tmp_path):
    faults = {"engine": "InductorError: torch.compile failed"}
    [warning] = train(tmp_path / "run", faults, "rollout.engine.options.enforce_eager=false", "learner.num_ranks=1")
    assert "restarts in safe mode" in warning and "sampler-0" in warning and "torch.compile" in warning
    assert stored_config(tmp_path / "run").safe_parts == ("engine",)


@pytest.mark.parametrize(("fault", "cause"), [("raises", "illegal memory access"), ("crashes", "crashed during")])
def test_a_rank_that_fails_restarts_the_run_in_safe_mode(tmp_path, fault, cause):
    [warning] = train(tmp_path / "run", {"rank": fault}, "learner.zero_stage=3")
    assert "restarts in safe mode" in warning and "rank 1" in warning and cause in warning
    assert stored_config(tmp_path / "run").safe_parts == ("learner",) and read_info(tmp_path / "run").incarnation == 1


def test_a_wrong_gradient_restarts_the_learner_in_safe_mode(tmp_path):
    [warning] = train(tmp_path / "run", {"gradient": "unless safe"})
    assert "restarts in safe mode" in warning and "would train on a wrong gradient" in warning
    assert (tmp_path / "run/run.log").read_text().count("The gradient check passed") == 1


def test_a_gradient_that_is_wrong_in_safe_mode_too_ends_the_run_before_its_first_step(tmp_path):
    env = os.environ | {VARIABLE: json.dumps({"gradient": "always"}), "PYTHONPATH": str(ROOT)}
    done = quorum("train", "demo", f"run.dir={tmp_path / 'run'}", *SHORT, env=env, timeout=800)
    assert done.code == 5 and done.output.count("would train on a wrong gradient") == 2, done.output[-4000:]
    assert not read_ledger(tmp_path / "run")


@pytest.mark.parametrize(
    "faults",
    [
        {LIGER: "wrong gradient", COMPILED_HEAD: "raises at the second length", FLASH_ATTENTION: "raises"},
        {VARLEN_ATTENTION: "wrong values", FLOAT32_LOGITS: "raises"},
    ],
    ids=["fused kernels", "default kernels"],
)
def test_kernels_that_fail_on_one_rank_are_replaced_without_a_restart(tmp_path, faults):
    words = (
        "learner.zero_stage=3",
        "learner.precision=bfloat16",
        "learner.kl.measure=false",
        f"learner.flash_attention_4={FLASH_ATTENTION in faults}",
    )
    warnings = train(tmp_path / "run", {"kernels": faults}, *words)
    assert len(warnings) == len(faults) and read_info(tmp_path / "run").incarnation == 0
    for kernel, warning in zip(faults, warnings, strict=True):
        assert warning.startswith(f"learner rank 1: The learner cannot use {kernel}")
    rows = [json.loads(line) for line in (tmp_path / "run/metrics.jsonl").read_text().splitlines()]
    assert max(row.get("sync/logprob_gap_mean", 0) for row in rows) < 0.1


def test_a_warning_of_all_ranks_and_one_of_all_samplers_are_each_shown_once(tmp_path):
    from transformers import AutoConfig, AutoModelForCausalLM

    model = shutil.copytree(ROOT / "data/demo/base", tmp_path / "model")
    base = json.loads((model / "config.json").read_text())
    sizes = {name: base[name] for name in ("vocab_size", "eos_token_id", "pad_token_id", "max_position_embeddings")}
    sizes |= {"hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 2}
    gemma = AutoConfig.for_model("gemma2", **sizes, num_key_value_heads=2, head_dim=32, final_logit_softcapping=0.1)
    AutoModelForCausalLM.from_config(gemma).save_pretrained(model)
    words = f"model.path={model}", "rollout.num_samplers=2", "run.max_empty_steps=9"
    warnings = train(tmp_path / "run", {"warn": "The engine is hot."}, *words)
    assert len(warnings) == 2, warnings
    of_ranks, of_samplers = warnings
    assert of_ranks.startswith("learner rank 0: Gemma2ForCausalLM transforms its logits")
    assert of_samplers.startswith("sampler sampler-") and of_samplers.endswith(": The engine is hot.")
