"""Tests that the learner follows vLLM in position encodings, sliding windows and routers."""

from __future__ import annotations

import copy
import math
from unittest import mock

import pytest

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")

from quorum.configs.schema import ModelSection  # noqa: E402
from quorum.configs.sections import changed  # noqa: E402
from quorum.learner import models  # noqa: E402
from quorum.learner.model.attention import PACKED  # noqa: E402
from quorum.learner.model.loading import load_policy_model  # noqa: E402
from quorum.learner.model.packed import choose_attention, run_model  # noqa: E402
from quorum.learner.model.sampler_parity import match_sampler  # noqa: E402
from quorum.learner.sync.export import write_model  # noqa: E402
from tests.support.builders import run_config  # noqa: E402
from tests.support.learner.tiny_policy import tiny_model  # noqa: E402

TOKENS = torch.arange(30)[None]
SHORT, LONG = [1.0, 1.5, 2.0, 2.5], [2.0, 4.0, 8.0, 16.0]
MAGNITUDE = math.sqrt(1.5)
"""vLLM's default for a context that was extended from 16 to 64 tokens: sqrt(1 + log(4) / log(16))."""
MSCALES = {"short_mscale": 1.1, "long_mscale": 1.3}
EXPERTS = {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 8, "shared_expert_intermediate_size": 8}
MIXED = {"num_hidden_layers": 2, "layer_types": ["sliding_attention", "full_attention"]}


def model_of(family, **settings):
    return tiny_model(transformers.CONFIG_MAPPING[family], pad_token_id=0, initializer_range=0.3, **settings)


def long_rope_model(family="phi3", **parameters):
    original = {"original_max_position_embeddings": 16}
    rope = {"rope_type": "longrope", "rope_theta": 1e4, "short_factor": SHORT, "long_factor": LONG}
    return model_of(family, max_position_embeddings=64, rope_parameters=rope | original | parameters, **original)


def save_as_published(model, folder):
    model.save_pretrained(folder)
    file = folder / "config.json"
    file.write_text(file.read_text().replace("PhimoeFor", "PhiMoEFor"))


def assert_rotates(model, factors, magnitude):
    frequencies = torch.tensor([1, 0.1, 0.01, 0.001]) / torch.tensor(factors)
    for length in (5, 30, 5):
        _, sines = model.model.rotary_emb(torch.zeros(1), TOKENS[:, :length])
        torch.testing.assert_close(sines[0, 3, :4], magnitude * torch.sin(3 * frequencies))


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize(
    ("family", "parameters", "context", "factors", "magnitude"),
    [
        ("phi3", {}, 16, SHORT, MAGNITUDE),
        ("phi3", {}, 17, LONG, MAGNITUDE),
        ("mistral", {"factor": 2.0, "attention_factor": 3.0}, 17, LONG, MAGNITUDE),  # vLLM reads neither parameter.
        ("llama", {"factor": 2.0, "attention_factor": 3.0}, 17, LONG, 3.0),  # vLLM runs the code of transformers.
        ("phimoe", MSCALES, 16, SHORT, 1.1),
        ("phimoe", MSCALES, 17, LONG, 1.3),
    ],
)
def test_only_the_context_selects_long_rope_factors(tmp_path, dtype, family, parameters, context, factors, magnitude):
    save_as_published(long_rope_model(family, **parameters), tmp_path)
    model = load_policy_model(ModelSection(path=str(tmp_path)), dtype, context_length=context)
    assert_rotates(model, factors, magnitude)
    plain = transformers.AutoModelForCausalLM.from_pretrained(tmp_path, dtype=dtype)
    assert model.config.to_json_string() == plain.config.to_json_string()
    assert model.state_dict().keys() == plain.state_dict().keys()


def test_every_export_keeps_the_rope_factors_and_the_architecture_name(tmp_path):
    base, out = tmp_path / "base", tmp_path / "out"
    save_as_published(long_rope_model("phimoe", **MSCALES), base)
    transformers.GPT2Tokenizer().save_pretrained(base)
    section, expected = ModelSection(path=str(base)), transformers.AutoConfig.from_pretrained(base)
    model = load_policy_model(section, torch.float32, context_length=64)
    for _ in range(2):
        write_model(model, None, section, "float32", out)
        exported = transformers.AutoConfig.from_pretrained(out)
        assert exported.architectures == ["PhiMoEForCausalLM"]
        assert exported.rope_parameters.items() >= expected.rope_parameters.items()


def test_policy_average_reference_and_critic_get_the_same_factors(tmp_path, monkeypatch):
    long_rope_model().save_pretrained(tmp_path)
    wrapper = mock.Mock()
    for name in ("ZeroEngine", "FrozenModule", "AverageModule"):  # These would start DeepSpeed.
        monkeypatch.setattr(models, name, wrapper)
    config = run_config(learner={"algorithm": "ppo", "kl": {"coefficient": 0.1}})
    models.build_models(changed(config, {"model.path": str(tmp_path)}), "cpu", keeps_average=True)
    assert wrapper.call_count == 4
    for call in wrapper.call_args_list:
        assert_rotates(call.args[0].model, LONG, MAGNITUDE)


def test_transformers_backend_keeps_its_windows_and_magnitudes_but_fixes_the_rope_factors():
    windowed, rotating = (
        model_of("cohere2", sliding_window=12, **MIXED),
        long_rope_model("mistral", attention_factor=3.0),
    )
    for model in (windowed, rotating):
        match_sampler(model, 17, transformers_backend=True)
    assert windowed.model.layers[0].self_attn.sliding_window == 12
    assert_rotates(rotating, LONG, 3.0)


@pytest.mark.parametrize(("context", "is_tuned"), [(32768, False), (32769, True)])
def test_only_the_context_turns_on_the_attention_temperature_of_llama_4(context, is_tuned):
    model = model_of("llama4_text", intermediate_size_mlp=8, num_local_experts=2, attn_temperature_tuning=not is_tuned)
    match_sampler(model, context)
    assert model.model.layers[0].self_attn.attn_temperature_tuning is is_tuned


@pytest.mark.parametrize(
    ("family", "rates"),
    [
        ("falcon", {"hidden_dropout": 0.5, "attention_dropout": 0.5}),
        ("gpt2", {"attn_pdrop": 0.5, "resid_pdrop": 0.5}),
        ("llama", {"attention_dropout": 0.5}),
    ],
)
def test_training_has_no_dropout(tmp_path, family, rates):
    sizes = {"vocab_size": 32, "hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = transformers.AutoConfig.for_model(family, initializer_range=0.3, **sizes, **rates)
    saved = transformers.AutoModelForCausalLM.from_config(config).eval()
    saved.save_pretrained(tmp_path)
    model = load_policy_model(ModelSection(path=str(tmp_path)), torch.float32)
    torch.testing.assert_close(model(TOKENS).logits, saved(TOKENS).logits)


def test_dynamic_rope_is_never_rescaled():
    rope = {"rope_type": "dynamic", "rope_theta": 1e4, "factor": 4.0}
    model = model_of("llama", max_position_embeddings=16, rope_parameters=rope)
    match_sampler(model, 64)
    assert_rotates(model, [1.0] * 4, 1.0)


@pytest.mark.parametrize(
    ("family", "settings", "window_in_vllm"),
    [("phimoe", {}, 12), ("qwen2_moe", EXPERTS | MIXED | {"use_sliding_window": True}, 12), ("cohere2", MIXED, 13)],
)
def test_packed_attention_applies_a_window_that_is_longer_than_the_probe(family, settings, window_in_vllm):
    model, plain = (model_of(family, sliding_window=size, **settings) for size in (12, window_in_vllm))
    match_sampler(model, 64)
    choose_attention(model)
    assert (model.config._attn_implementation, model.config.sliding_window) == (PACKED, 12)
    torch.testing.assert_close(run_model(model, TOKENS, (30,)), plain.eval()(TOKENS).logits[0], rtol=1e-4, atol=1e-4)


@pytest.mark.parametrize(
    ("family", "noise"),
    [("mixtral", {"router_jitter_noise": 0.2}), ("phimoe", {"router_jitter_noise": 0.2, "input_jitter_noise": 0.2})],
)
def test_routers_add_no_noise_in_training_mode(family, noise):
    model, found = model_of(family, **noise), []
    match_sampler(model, 64)
    for one in (copy.deepcopy(model).train(), model_of(family).eval()):
        logits = one(TOKENS).logits
        found.append((logits, torch.autograd.grad(logits.square().mean(), list(one.parameters()))))
    torch.testing.assert_close(*found)
