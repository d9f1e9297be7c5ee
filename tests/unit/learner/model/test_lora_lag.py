"""The warning about LoRA updates that are lost to rounding, checked against the real merge."""

import contextlib
import copy
import re
import subprocess
import sys
from types import SimpleNamespace

import pytest

from quorum.learner.model.lora_lag import estimate_lag_steps, rounding_warning
from quorum.orchestration.config_loader import load_run_config

HIDDEN_SIZE = 128


def lora_config(*overrides):
    defaults = ["learner.lora.rank=16", "learner.learning_rate=1e-6", "learner.updates_per_step=1"]
    return load_run_config("demo", [*defaults, "rollout.dtype=bfloat16", *overrides])


def share_that_samplers_see(config, num_steps):
    """Return the slope of the samplers' change in log-probabilities against the learner's, for a tiny model."""
    torch = pytest.importorskip("torch")
    transformers = pytest.importorskip("transformers")
    from quorum.learner.model.lora import add_adapters
    from quorum.learner.sync.transfer import PolicyWeights

    torch.manual_seed(0)
    sizes = {"hidden_size": HIDDEN_SIZE, "intermediate_size": HIDDEN_SIZE, "vocab_size": 64, "num_hidden_layers": 2}
    shape = transformers.Qwen2Config(num_attention_heads=2, num_key_value_heads=2, **sizes)
    sampler = transformers.Qwen2ForCausalLM(shape).bfloat16().float()
    learner, tokens = copy.deepcopy(sampler), torch.randint(64, (4, 32))
    add_adapters(learner, config.learner.lora)
    engine = SimpleNamespace(device=torch.device("cpu"), gathered=lambda _: contextlib.nullcontext())
    with torch.no_grad():
        before = sampler(tokens).logits.log_softmax(-1)
        for name, parameter in learner.named_parameters():
            if "lora_B" in name:
                parameter.copy_(torch.randn_like(parameter).sign() * config.learner.learning_rate * num_steps)
        sent = dict(PolicyWeights(learner, engine, config.rollout.dtype, 1 << 20))
        for name, parameter in sampler.named_parameters():
            parameter.copy_(sent[name])
        learned, seen = (model(tokens).logits.log_softmax(-1) - before for model in (learner, sampler))
    return float((learned * seen).sum() / learned.square().sum())


@pytest.mark.parametrize("overrides", [(), ("learner.lora.rank=64",), ("rollout.dtype=float16",)])
def test_samplers_see_half_of_the_learned_change_after_the_estimated_lag(overrides):
    config = lora_config(*overrides)
    steps = estimate_lag_steps(config, HIDDEN_SIZE)
    assert share_that_samplers_see(config, steps / 10) < 0.15
    assert share_that_samplers_see(config, steps) == pytest.approx(0.5, abs=0.1)
    assert share_that_samplers_see(config, steps * 10) > 0.9


def test_warning_states_the_lag_and_a_learning_rate_that_removes_it():
    warning = rounding_warning(lora_config())
    assert "learner.learning_rate=1e-06" in warning and "first 277 steps" in warning
    suggested = re.search(r"learning_rate to (\S+) or more", warning)[1]
    assert rounding_warning(lora_config(f"learner.learning_rate={suggested}")) is None


@pytest.mark.parametrize("override", ["learner.lora.rank=0", "rollout.dtype=float32", "learner.learning_rate=0"])
def test_no_warning_if_no_update_is_rounded_away(override):
    assert rounding_warning(lora_config(override)) is None


def test_warning_is_available_without_torch():
    code = "import sys, quorum.learner.model.lora_lag; assert 'torch' not in sys.modules"
    subprocess.run([sys.executable, "-c", code], check=True, timeout=60)
