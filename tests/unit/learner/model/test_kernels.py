"""Tests of the startup checks that decide whether the learner uses a fused kernel."""

from __future__ import annotations

import itertools
import sys
from types import SimpleNamespace

import pytest

torch = pytest.importorskip("torch")
pytest.importorskip("transformers")

from quorum.configs.load import load_config  # noqa: E402
from quorum.configs.schema import ModelSection  # noqa: E402
from quorum.errors import LearnerError  # noqa: E402
from quorum.learner import devices  # noqa: E402
from quorum.learner.devices import COMPILED_HEAD, FLASH_ATTENTION, FLOAT32_LOGITS, LIGER, VARLEN_ATTENTION  # noqa: E402
from quorum.learner.model import attention, kernel_checks, kernels, norms  # noqa: E402
from quorum.learner.model.attention import Packing  # noqa: E402
from quorum.learner.model.deferred import deferring_experts  # noqa: E402
from quorum.learner.model.fake_tensors import FakeOperations, FakeTensor  # noqa: E402
from quorum.learner.model.loading import load_policy_model  # noqa: E402
from quorum.learner.model.lora import add_adapters  # noqa: E402
from quorum.learner.model.policy import Policy  # noqa: E402
from tests.support.families import FAMILIES, SPECIAL_FAMILIES, make_family, save_family  # noqa: E402
from tests.support.kinds import others  # noqa: E402
from tests.support.learner import fast_kernels  # noqa: E402
from tests.support.learner.fast_kernels import (  # noqa: E402
    FAULTS,
    KERNELS,
    variable_lengths_by_hand,  # noqa: E402
)
from tests.support.learner.tiny_policy import BATCH, tiny_model  # noqa: E402
from tests.support.published_models import sizes_of  # noqa: E402


@pytest.fixture(autouse=True)
def one_rank(monkeypatch):
    monkeypatch.setattr("quorum.learner.memory.min_over_ranks", lambda value, device: value)
    monkeypatch.setattr(kernels.dist, "get_rank", lambda: 0)
    monkeypatch.setattr(devices, "disabled_kernels", set())
    monkeypatch.setattr(attention, "FASTER_KERNELS", {})


def select(model, *overrides):
    policy = Policy(model, temperature=1.0)
    kernels.select_kernels(policy, load_config("srt", ["learner.flash_attention_4=true", *overrides]), "cpu")
    return policy


def in_use(policy):
    """Return the names of the kernels that a forward pass of `policy` would use."""
    cpu, norm = torch.device("cpu"), policy.model.model.norm
    flags = {
        VARLEN_ATTENTION: devices.has_varlen_kernel(cpu, torch.bfloat16),
        FLOAT32_LOGITS: devices.has_float32_product(cpu),
        LIGER: "forward" in vars(norm) and norm.forward.__module__ != norms.__name__,
        COMPILED_HEAD: policy.fused_head is not None,
        FLASH_ATTENTION: bool(attention.FASTER_KERNELS),
    }
    return {name for name, is_used in flags.items() if is_used}


@pytest.mark.slow
@pytest.mark.parametrize("family", [*FAMILIES, "gemma2", "gpt2"])
def test_right_kernels_pass_the_check_with_every_family_and_change_no_weight(monkeypatch, caplog, family):
    model = make_family(family, vocab_size=1100, pad_token_id=1099, max_position_embeddings=512)
    policy, before = Policy(model, temperature=1.0), {name: one.clone() for name, one in model.state_dict().items()}
    fast_kernels.install(monkeypatch, {})
    random_state = torch.get_rng_state()
    kernels.select_kernels(policy, load_config("srt"), "cpu")
    assert not devices.disabled_kernels and "cannot use" not in caplog.text
    assert all(torch.equal(one, before[name]) for name, one in model.state_dict().items())
    assert all(one.grad is None for one in model.parameters()) and torch.equal(random_state, torch.get_rng_state())


def test_right_kernels_pass_the_check_with_lora_and_checkpointing(monkeypatch):
    model = tiny_model().bfloat16().train()
    model.activation_checkpointing_enable(activation_checkpointing_kwargs={"use_reentrant": True})
    add_adapters(model, load_config("srt", ["learner.lora.rank=4"]).learner.lora)
    fast_kernels.install(monkeypatch, {})
    assert in_use(select(model)) == set(KERNELS)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kernel", "fault"),  # The gradient of the float32 logits does not come from the kernel.
    [(kernel, fault) for kernel in KERNELS for fault in FAULTS if (kernel, fault) != (FLOAT32_LOGITS, FAULTS[-1])],
)
def test_a_faulty_kernel_is_replaced_with_one_warning(monkeypatch, caplog, kernel, fault):
    first, second = (Policy(tiny_model().bfloat16(), temperature=1.0) for _ in range(2))
    expected = first(*BATCH)[0]
    fast_kernels.install(monkeypatch, {kernel: fault})
    config = load_config("srt", [f"learner.flash_attention_4={kernel != VARLEN_ATTENTION}"])
    for policy in (first, second):
        kernels.select_kernels(policy, config, "cpu")
    [warning] = [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]
    assert f"cannot use {kernel}, so all ranks use the plain computation" in warning
    dependent = {VARLEN_ATTENTION: FLASH_ATTENTION, FLOAT32_LOGITS: COMPILED_HEAD}.get(kernel)
    assert in_use(first) == in_use(second) == set(KERNELS) - {kernel, dependent}
    torch.testing.assert_close(first(*BATCH)[0], expected, atol=0.02, rtol=0)


def test_a_kernel_that_fails_on_another_rank_is_replaced_without_a_second_warning(monkeypatch, caplog):
    fast_kernels.install(monkeypatch, {})
    calls = iter([False, False, False, False, False, True, False])  # Rank 1 fails the sixth check, which is Liger's.
    monkeypatch.setattr(kernels.memory, "min_over_ranks", lambda value, device: 1 if next(calls) else value)
    assert in_use(select(tiny_model().bfloat16())) == set(KERNELS) - {LIGER}
    assert "cannot use" not in caplog.text


@pytest.mark.parametrize(
    ("override", "expected"),
    [("run.safe_mode=always", set()), ("learner.fused_kernels=false", {VARLEN_ATTENTION, FLOAT32_LOGITS})],
)
def test_settings_turn_kernels_off(monkeypatch, caplog, override, expected):
    fast_kernels.install(monkeypatch, {})
    assert in_use(select(tiny_model().bfloat16(), override)) == expected
    assert "WARNING" not in caplog.text


def test_a_model_that_cannot_be_checked_gets_no_kernel(monkeypatch, caplog):
    fast_kernels.install(monkeypatch, {})
    monkeypatch.setattr(kernels, "ModelCheck", lambda *_: without_compiler(None))
    assert in_use(select(tiny_model().bfloat16())) == set()
    assert caplog.text.count("cannot use") == 1


def test_liger_leaves_the_rotary_embedding_and_later_models_alone(monkeypatch):
    """On an H100, Liger's rotary embedding compiles two kernels for every new number of tokens."""
    from transformers.models.qwen2 import modeling_qwen2

    def apply(model, rope=True, **_):
        assert not rope
        modeling_qwen2.Qwen2RMSNorm = None
        model.model.norm.forward = lambda hidden: hidden

    monkeypatch.setattr("transformers.utils.is_liger_kernel_available", lambda: True)
    monkeypatch.setattr("transformers.integrations.liger.apply_liger_kernel", lambda one, given: apply(one, **given))
    assert devices.apply_liger(tiny_model())
    assert "forward" not in vars(tiny_model().model.norm)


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
    policy = Policy(tiny_model(vocab_size=1000).to(dtype), temperature=0.7)
    random_state = torch.get_rng_state()
    kernels.enable_fused_head(policy, "cpu")
    assert torch.equal(random_state, torch.get_rng_state())
    assert (policy.fused_head is None) == (warning is not None)
    assert warning in caplog.text if warning else "cannot use" not in caplog.text


def test_a_cpu_rank_uses_no_fused_kernels():
    assert in_use(select(tiny_model().bfloat16())) <= {FLOAT32_LOGITS}


@pytest.mark.parametrize(
    ("is_wanted", "capability", "dtype", "is_used"),
    [
        (False, 9, torch.bfloat16, False),
        (True, 9, torch.bfloat16, True),
        (True, 8, torch.bfloat16, False),
        (True, 9, torch.float32, False),
    ],
)
def test_flash_attention_4_is_opt_in_and_warns_if_unusable(monkeypatch, caplog, is_wanted, capability, dtype, is_used):
    fast_kernels.install(monkeypatch, {})
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda: (capability, 0))
    policy = select(tiny_model().to(dtype), f"learner.flash_attention_4={is_wanted}")
    assert (FLASH_ATTENTION in in_use(policy)) == is_used
    assert ("has no effect" in caplog.text) == (is_wanted and not is_used)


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
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda: (9, 0))
    windows = {"use_sliding_window": True, "sliding_window": 4, "max_window_layers": 0} if has_window else {}
    kernels.enable_flash_attention(Policy(tiny_model(**windows).bfloat16(), temperature=1.0), "cpu")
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


def test_attention_shapes_are_read_per_layer_and_omit_heads_that_the_kernel_cannot_take():
    layers = {"num_hidden_layers": 2, "layer_types": ["sliding_attention", "full_attention"]}
    model = make_family("gemma4_text", head_dim=8, global_head_dim=512, hidden_size_per_layer_input=0, **layers)
    shapes = kernels.attention_shapes(Policy(model, temperature=1.0, autocast=torch.bfloat16))
    assert {shape.head_dim for shape in shapes} == {8}


# ---- Mixtures of experts


@pytest.mark.parametrize("is_reduced", [False, True])
@pytest.mark.parametrize("family", ["qwen3_moe", *others("deepseek_v3", "gpt_oss")])
def test_the_check_of_a_deferred_mixture_uses_the_real_experts_and_finds_their_faults(
    tmp_path, monkeypatch, family, is_reduced
):
    def break_experts(model):
        for layer in kernel_checks._expert_layers(model):
            layer.forward = fast_kernels.faulty(layer.forward, "wrong gradient")

    sizes = SPECIAL_FAMILIES.get(family, {}) | {"max_position_embeddings": 512, "initializer_range": 0.1}
    save_family(family, tmp_path, **sizes)
    section = ModelSection(path=str(tmp_path))
    usual = Policy(load_policy_model(section, torch.float32), temperature=1.0)
    with deferring_experts():
        deferred = Policy(load_policy_model(section, torch.float32), temperature=1.0)
    if is_reduced:
        monkeypatch.setattr(kernel_checks, "CHECKED_EXPERT_ELEMENTS", 1)
        monkeypatch.setattr(kernel_checks, "MIN_CHECKED_EXPERTS", 1)
    check = kernel_checks.ModelCheck(deferred, "cpu")
    assert {len(one.down_proj) for one in kernel_checks._expert_layers(check._copy())} == {2 if is_reduced else 4}
    assert {one.num_experts for one in kernel_checks._expert_layers(deferred)} == {4}
    torch.testing.assert_close(check._expected, kernel_checks.ModelCheck(usual, "cpu")._expected)
    check(VARLEN_ATTENTION)
    monkeypatch.setattr(devices, "apply_liger", break_experts)
    with pytest.raises(LearnerError, match="gradient"):
        check(LIGER)


def copy_fake(tensor, memo):
    copied = tensor.detach().clone()
    return torch.nn.Parameter(copied) if isinstance(tensor, torch.nn.Parameter) else copied


@pytest.mark.slow
@pytest.mark.parametrize("name", ["Qwen3.5-122B-A10B", "Qwen3-30B-A3B", "gpt-oss-20b"])
def test_the_check_of_a_large_mixture_needs_less_than_20_gb(name, monkeypatch, record_property):
    """Count the tensors of the float32 passes, which are the largest, for a model that is trained in full."""
    from transformers import AutoConfig, AutoModelForCausalLM

    monkeypatch.setattr(FakeTensor, "__deepcopy__", copy_fake, raising=False)
    with FakeOperations() as operations:
        model = AutoModelForCausalLM.from_config(AutoConfig.for_model(**sizes_of(name)), dtype=torch.bfloat16)
        policy = Policy(model.train(), temperature=1.0)
        began = operations.clock
        kernel_checks.ModelCheck(policy, "cpu")
    made = [one for one in operations.allocations if one.start >= began]
    changes = [(one.start, one.num_bytes) for one in made] + [(one.end, -one.num_bytes) for one in made if one.end]
    peak = max(itertools.accumulate(change for _, change in sorted(changes)))
    record_property("peak bytes", peak)
    assert 5e9 < peak < 20e9
