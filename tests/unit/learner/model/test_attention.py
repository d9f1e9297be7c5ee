"""Tests that packed attention matches running each sequence separately, in both outputs and gradients."""

import copy
from types import SimpleNamespace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")

from quorum.learner.devices import DEVICES  # noqa: E402
from quorum.learner.model.attention import PACKED, Packing, packed_attention, variable_length_attention  # noqa: E402
from quorum.learner.model.packed import choose_attention, run_model  # noqa: E402
from tests.support.learner import fast_kernels  # noqa: E402
from tests.support.learner.fast_kernels import variable_lengths_by_hand  # noqa: E402

SHAPE = {
    "vocab_size": 40,
    "hidden_size": 32,
    "intermediate_size": 48,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "max_position_embeddings": 64,
}
CONFIGS = {
    "qwen2": transformers.Qwen2Config(**SHAPE),
    "qwen2_window": transformers.Qwen2Config(**SHAPE, use_sliding_window=True, sliding_window=4, max_window_layers=1),
    "qwen3": transformers.Qwen3Config(**SHAPE, head_dim=8),
    "llama": transformers.LlamaConfig(**SHAPE),
    "mistral": transformers.MistralConfig(**SHAPE, sliding_window=3),
    "gemma2": transformers.Gemma2Config(**SHAPE, head_dim=8, sliding_window=4, attn_logit_softcapping=0.5),
    "gemma3": transformers.Gemma3TextConfig(**SHAPE, head_dim=8, sliding_window=5),
    "gemma4": transformers.Gemma4TextConfig(
        **SHAPE,
        head_dim=8,
        global_head_dim=512,
        num_global_key_value_heads=1,
        attention_k_eq_v=True,
        hidden_size_per_layer_input=0,
        sliding_window=5,
        layer_types=["sliding_attention", "full_attention"],
    ),
    "sinks": transformers.GptOssConfig(
        **SHAPE, head_dim=8, num_local_experts=2, num_experts_per_tok=1, sliding_window=4
    ),
    "linear_attention": transformers.Qwen3NextConfig(
        **SHAPE,
        head_dim=8,
        linear_num_key_heads=2,
        linear_num_value_heads=2,
        linear_key_head_dim=8,
        linear_value_head_dim=8,
        num_experts=2,
        num_experts_per_tok=1,
        moe_intermediate_size=16,
        shared_expert_intermediate_size=16,
        layer_types=["linear_attention", "full_attention"],
    ),
}
PADDED = {
    "chunks": transformers.Llama4TextConfig(
        **SHAPE, head_dim=8, intermediate_size_mlp=16, num_local_experts=2, attention_chunk_size=4
    ),
}
LENGTHS = (9, 6, 6, 6, 2, 1)


def make(config):
    """Return a model with the attention that `choose_attention` selects, and a copy with eager attention."""
    torch.manual_seed(0)
    model = transformers.AutoModelForCausalLM.from_config(copy.deepcopy(config)).float()
    if model.base_model is model:  # Llama 4 gives a wrong name for its decoder.
        model.base_model_prefix = "model"
    if config.model_type == "gemma4_text":  # It does not scale its scores, so they would be huge with unit norms.
        for layer in model.model.layers:
            layer.self_attn.k_norm.weight.data *= layer.self_attn.head_dim**-0.5
    alone = copy.deepcopy(model)
    alone.set_attn_implementation("eager")
    choose_attention(model)
    return model, alone


def relative(a, b):
    return float(((a - b).norm() / b.norm()).detach())


def check(model, alone, lengths, continues=(), seed=0):
    """Assert that a packed row gives the same outputs and gradients as each sequence run separately with its prefix."""
    generator = torch.Generator().manual_seed(seed)
    ids = torch.randint(0, 40, (1, sum(lengths)), generator=generator)
    weights = torch.randn(sum(lengths), 40, generator=generator)
    parts = ids[0].split(list(lengths))
    parents = continues or (-1,) * len(parts)
    whole = []
    for part, i in zip(parts, parents, strict=True):
        whole.append(part if i < 0 else torch.cat([whole[i], part]))
    each_alone = [alone(input_ids=sequence[None], use_cache=False).logits[0] for sequence in whole]
    wanted = torch.cat([logits[-length:] for logits, length in zip(each_alone, lengths, strict=True)])
    outputs, gradients = (run_model(model, ids, lengths, continues), wanted), []
    for each, logits in zip((model, alone), outputs, strict=True):
        each.zero_grad()
        (logits * weights).sum().backward()
        gradients.append(torch.cat([p.grad.reshape(-1) for p in each.parameters() if p.grad is not None]))
    assert relative(*outputs) <= 1e-5
    assert relative(*gradients) <= 1e-5


@pytest.mark.parametrize("name", [*CONFIGS, *PADDED])
def test_packed_matches_unpacked_in_outputs_and_gradients(name):
    model, alone = make((CONFIGS | PADDED)[name])
    assert (model.config._attn_implementation == PACKED) == (name in CONFIGS)
    check(model, alone, LENGTHS)
    check(model, alone, (8, 3, 3, 6, 6, 2, 5, 1), (-1, -1, -1, 0, 0, 0, 1, 1))


@pytest.mark.parametrize("use_reentrant", [False, True])
@pytest.mark.parametrize("name", ["qwen2", "gemma2", "sinks", "linear_attention"])
def test_packed_matches_unpacked_with_activation_checkpointing(name, use_reentrant):
    model, alone = make(CONFIGS[name])
    model.train()
    model.activation_checkpointing_enable(activation_checkpointing_kwargs={"use_reentrant": use_reentrant})
    model.enable_input_require_grads()
    check(model, alone, LENGTHS)


@pytest.fixture(scope="module")
def grouped():
    return make(CONFIGS["qwen2_window"])


@settings(max_examples=25, deadline=None)
@given(st.data())
def test_random_shared_prefix_layouts_match_unpacked(grouped, data):
    lengths = data.draw(st.lists(st.integers(1, 9), min_size=1, max_size=9))
    continues = [data.draw(st.integers(-1, index - 1)) for index in range(len(lengths))]
    check(*grouped, tuple(lengths), tuple(continues), data.draw(st.integers(0, 9)))


def test_a_completion_sees_its_prompt_and_no_other_completion():
    model, _ = make(CONFIGS["qwen2"])
    packing = Packing((3, 2, 2), torch.device("cpu"), (-1, 0, 0))
    assert packing.positions.tolist() == [[0, 1, 2, 3, 4, 3, 4]]
    embeddings = torch.randn(1, 7, 32, requires_grad=True)
    made = model(inputs_embeds=embeddings, position_ids=packing.positions, packing=packing, use_cache=False).logits
    (reach,) = torch.autograd.grad(made[0, 6].sum(), embeddings)
    assert (reach[0].abs().sum(-1) > 0).tolist() == [True, True, True, False, False, True, True]


@pytest.mark.parametrize("name", ["llama", "mistral", "gemma2", "gemma4", "sinks"])
@pytest.mark.parametrize("device", ["cpu", "cuda"])
def test_nested_prefixes_of_several_tiles_match_unpacked(monkeypatch, name, device):
    """In float32, the GPU's code uses the blockwise fallback."""
    monkeypatch.setattr("quorum.learner.model.blockwise_attention.MAX_BLOCK_QUERIES", 48)
    monkeypatch.setitem(DEVICES, "cpu", DEVICES[device])
    check(*make(CONFIGS[name]), (130, 64, 3, 65, 1, 2, 2), (-1, 0, 0, 1, 1, 2, 2))


@pytest.mark.parametrize("window", [0, 3])
@pytest.mark.parametrize("continues", [(), (-1, -1, 0, 0, 2, -1)])
def test_variable_length_kernel_matches_tiled_attention(monkeypatch, window, continues):
    monkeypatch.setattr("quorum.learner.model.attention.varlen_attn", variable_lengths_by_hand)
    packing = Packing((5, 3, 4, 2, 2, 1), torch.device("cpu"), continues)
    torch.manual_seed(0)
    states = [torch.randn(1, heads, 17, 8) for heads in (4, 2, 2)]
    wanted, _ = packed_attention(torch.nn.Identity(), *states, None, packing=packing, sliding_window=window)
    query, *seen = (each.transpose(1, 2) for each in states)
    if packing.keys is not None:
        seen = [packing.keys.of_row(each) for each in seen]
    torch.testing.assert_close(variable_length_attention(packing, query, *seen, None, window), wanted)


@pytest.mark.parametrize("window", [0, 3])
@pytest.mark.parametrize("path", ["tiles", "recomputed tiles", "blocks", "kernel"])
def test_sinks_get_the_gradient_of_transformers_attention(monkeypatch, path, window):
    from transformers.models.gpt_oss.modeling_gpt_oss import eager_attention_forward

    if path == "recomputed tiles":
        monkeypatch.setattr("quorum.learner.model.tiled_attention.KEPT_KEYS", 0)
    if path in ("blocks", "kernel"):
        fast_kernels.install(monkeypatch, {})
        monkeypatch.setattr("quorum.learner.devices.has_varlen_kernel", lambda *_: path == "kernel")
    torch.manual_seed(0)
    states = [torch.randn(1, heads, 70, 8, requires_grad=True) for heads in (6, 2, 2)]
    sinks, upstream = torch.randn(6, requires_grad=True), torch.randn(1, 70, 6, 8)
    is_seen = torch.ones(70, 70).tril().triu(1 - (window or 70))
    layer = SimpleNamespace(sinks=sinks, num_key_value_groups=3, training=False)
    wanted, _ = eager_attention_forward(layer, *states, is_seen.log(), scaling=0.3)
    packing = Packing((50, 20), torch.device("cpu"), (-1, 0))
    found, _ = packed_attention(layer, *states, None, packing=packing, scaling=0.3, sliding_window=window, s_aux=sinks)
    assert relative(found, wanted) <= 1e-5
    gradients = [torch.autograd.grad(output, [*states, sinks], upstream) for output in (found, wanted)]
    assert max(map(relative, *gradients)) <= 1e-5


def test_a_model_that_cannot_be_packed_is_padded_with_a_warning(caplog):
    model, _ = make(PADDED["chunks"])
    assert model.config._attn_implementation == "sdpa"
    assert "does not support packed attention" in caplog.text


def test_a_call_without_packing_or_with_a_mask_is_refused():
    states = torch.zeros(1, 2, 3, 8)
    with pytest.raises(TypeError, match="packing"):
        packed_attention(torch.nn.Identity(), states, states, states, None)
    with pytest.raises(TypeError, match="masks"):
        packed_attention(
            torch.nn.Identity(), states, states, states, states, packing=Packing((3,), torch.device("cpu"))
        )
