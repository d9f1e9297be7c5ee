"""Tests of the startup checks that decide whether the learner uses a fused kernel."""

from __future__ import annotations

import sys
from types import SimpleNamespace

import pytest

torch = pytest.importorskip("torch")
pytest.importorskip("transformers")

from quorum.configs.schema import LearnerSection  # noqa: E402
from quorum.learner import attention, kernels  # noqa: E402
from quorum.learner.attention import AttentionShape, Packing  # noqa: E402
from quorum.learner.policy import Policy  # noqa: E402
from tests.unit.learner.test_attention import variable_lengths_by_hand  # noqa: E402
from tests.unit.learner.test_policy import tiny_model  # noqa: E402


def without_compiler(function):
    raise RuntimeError("No C compiler was found.")


def scaled(name, factor):
    """Return a compiler that multiplies the result of the function called `name` by `factor`."""
    return lambda function: (lambda *given: factor * function(*given)) if function.__name__ == name else function


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize(
    ("compiler", "warning"),
    [
        (lambda function: function, None),
        (without_compiler, "No C compiler"),
        (scaled("token_statistics", 1.001), "kernel's log-probabilities"),
        (scaled("logit_gradient", 1.05), "kernel's gradient"),
        (scaled("logit_gradient", float("nan")), "gradient is nan"),
    ],
)
def test_the_output_layer_is_fused_only_if_its_results_are_right(monkeypatch, caplog, dtype, compiler, warning):
    monkeypatch.setattr(kernels, "compile_rowwise", compiler)
    monkeypatch.setattr("quorum.learner.memory.min_over_ranks", lambda value, device: value)
    policy = Policy(tiny_model(vocab_size=1000).to(dtype), temperature=0.7)
    random_state = torch.get_rng_state()
    kernels.enable_fused_head(policy, "cpu")
    assert torch.equal(random_state, torch.get_rng_state())
    assert (policy.fused_head is None) == (warning is not None)
    assert warning in caplog.text if warning else "cannot use" not in caplog.text


def test_no_rank_fuses_its_output_layer_if_the_check_fails_on_another_rank(monkeypatch):
    monkeypatch.setattr(kernels, "compile_rowwise", lambda function: function)
    monkeypatch.setattr("quorum.learner.memory.min_over_ranks", lambda value, device: 0)
    policy = Policy(tiny_model(), temperature=1.0)
    kernels.enable_fused_head(policy, "cpu")
    assert policy.fused_head is None


def test_a_cpu_rank_uses_no_fused_kernels():
    policy = Policy(tiny_model().bfloat16(), temperature=1.0)
    kernels.enable_fused_kernels([policy], "cpu")
    assert policy.fused_head is None and not attention.FASTER_KERNELS


@pytest.mark.parametrize(
    ("settings", "capability", "dtype", "is_tried"),
    [
        ({}, 9, torch.bfloat16, False),
        ({"flash_attention_4": True}, 9, torch.bfloat16, True),
        ({"flash_attention_4": True}, 8, torch.bfloat16, False),
        ({"flash_attention_4": True}, 9, None, False),
    ],
)
def test_flash_attention_4_is_opt_in_and_warns_if_unusable(monkeypatch, caplog, settings, capability, dtype, is_tried):
    tried = []
    monkeypatch.setattr(kernels.devices, "apply_fused_kernels", lambda *_: None)
    monkeypatch.setattr(kernels, "enable_fused_head", lambda *_: None)
    monkeypatch.setattr(kernels, "enable_flash_attention", lambda shape, device: tried.append(shape))
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda: (capability, 0))
    policy = Policy(tiny_model(), temperature=1.0, autocast=dtype)
    kernels.enable_fused_kernels([policy], "cuda", want_flash_attention_4=LearnerSection(**settings).flash_attention_4)
    assert bool(tried) == is_tried
    assert ("has no effect" in caplog.text) == (bool(settings) and not is_tried)


def flash_attention_module(window_error):
    """Emulate the interface of FlashAttention 4, with a sliding window that is `window_error` tokens too long."""

    def flash_attn_varlen_func(*states, softmax_scale, causal, window_size, **sizes):
        assert causal
        sizes = [sizes[f"{kind}_{side}"] for kind in ("cu_seqlens", "max_seqlen") for side in "qk"]
        window = (-1 if window_size[0] is None else window_size[0] + window_error, 0)
        return variable_lengths_by_hand(*states, *sizes, scale=softmax_scale, window_size=window, enable_gqa=True), None

    return SimpleNamespace(flash_attn_varlen_func=flash_attn_varlen_func)


@pytest.mark.parametrize(
    ("module", "has_window", "is_used"),
    [
        (flash_attention_module(0), False, True),
        (flash_attention_module(0), True, True),
        (flash_attention_module(1), True, False),
        (None, False, False),
    ],
)
def test_flash_attention_4_is_used_only_if_it_is_installed_and_right(monkeypatch, caplog, module, has_window, is_used):
    monkeypatch.setitem(sys.modules, kernels.FLASH_ATTENTION_4, module)
    monkeypatch.setattr(attention, "varlen_attn", variable_lengths_by_hand)
    monkeypatch.setattr(attention, "FASTER_KERNELS", {})
    kernels.enable_flash_attention(AttentionShape(2, 1, 8, has_window), "cpu")
    assert ("cannot use FlashAttention 4" in caplog.text) != is_used

    def is_faster(length, heads):
        query, value = torch.empty(1, length, heads, 8), torch.empty(1, length, 1, 8)
        chosen = attention.choose_kernel(Packing((length,), torch.device("cpu")), query, value, 64 * has_window)
        return chosen is not attention.variable_length_attention

    assert is_faster(300, 2) == is_used
    assert not is_faster(200, 2) and not is_faster(300, 4)


def test_attention_shapes_cover_both_kinds_of_layer_and_need_bfloat16():
    model = tiny_model(use_sliding_window=True, sliding_window=4, max_window_layers=1, num_hidden_layers=2)
    assert kernels.attention_shapes(Policy(model, temperature=1.0)) == []
    shapes = kernels.attention_shapes(Policy(model, temperature=1.0, autocast=torch.bfloat16))
    assert shapes == [(2, 1, 8, False), (2, 1, 8, True)]
