"""Qwen3.5's linear attention on packed rows, compared with transformers' own code on each sequence."""

import inspect
import sys
from types import SimpleNamespace

import pytest

torch = pytest.importorskip("torch")
pytest.importorskip("transformers")

from quorum.configs.load import load_config  # noqa: E402
from quorum.configs.schema import ModelSection  # noqa: E402
from quorum.errors import DataError  # noqa: E402
from quorum.learner import devices  # noqa: E402
from quorum.learner.model import attention, kernels, linear_attention  # noqa: E402
from quorum.learner.model.loading import load_policy_model  # noqa: E402
from quorum.learner.model.packed import run_body  # noqa: E402
from quorum.learner.model.policy import Policy  # noqa: E402
from tests.support.families import save_qwen3_5  # noqa: E402
from tests.support.kinds import others  # noqa: E402
from tests.support.learner import fast_kernels  # noqa: E402

LENGTHS, CONTINUES = (70, 2, 130, 1, 9, 5), (-1, 0, 1, 1, -1, 3)
"""The second and fourth sequences are shorter than the convolution, which must then reach into two prefixes."""
RULE, CONVOLUTION = linear_attention._RULE, linear_attention._CONVOLUTION


def load(folder, dtype=torch.float32, has_experts=False):
    """Return a policy, and the module of transformers that defines its model."""
    model = load_policy_model(ModelSection(path=str(save_qwen3_5(folder, has_experts=has_experts))), dtype)
    return Policy(model, temperature=1.0), inspect.getmodule(model)


def own_function(source, name):
    return getattr(source, name).args[0]


def use_fla_stand_in(monkeypatch, source, fault=None):
    """Make the learner call a stand-in for FLA's kernel, and return the list of its calls."""
    plain, calls = own_function(source, RULE), []

    def by_sequence(*inputs, cu_seqlens, **options):
        calls.append(cu_seqlens)
        sequences = zip(*(one.split(cu_seqlens.diff().tolist(), 1) for one in inputs), strict=True)
        return torch.cat([plain(*sequence, **options)[0] for sequence in sequences], 1)

    kernel = fast_kernels.faulty(by_sequence, fault)
    fla = SimpleNamespace(chunk_gated_delta_rule=lambda *qkv, g, beta, **rest: (kernel(*qkv, g, beta, **rest), None))
    monkeypatch.setitem(sys.modules, "fla.ops.gated_delta_rule", fla)
    monkeypatch.setattr(devices, "has_delta_kernel", lambda *_: devices.DELTA_RULE not in devices.disabled_kernels)
    return calls


def gradients(model, states):
    upstream = torch.randn(states.shape, generator=torch.Generator().manual_seed(1))
    return torch.autograd.grad(states, list(model.base_model.parameters()), upstream)


@pytest.mark.parametrize(("has_experts", "uses_kernel"), [(False, False), (False, True), *others((True, False))])
def test_packed_row_with_shared_prefixes_equals_transformers(tmp_path, monkeypatch, has_experts, uses_kernel):
    policy, source = load(tmp_path, has_experts=has_experts)
    model = policy.model
    monkeypatch.setattr(linear_attention, "SEGMENT_TOKENS", 64)
    calls = use_fla_stand_in(monkeypatch, source) if uses_kernel else []
    tokens = torch.randint(3, 90, (sum(LENGTHS),))
    found = run_body(model, tokens[None], LENGTHS, CONTINUES)
    found_gradients = gradients(model, found)
    assert model.config._attn_implementation == attention.PACKED and len(calls) == uses_kernel

    for name in (RULE, CONVOLUTION):
        monkeypatch.setattr(source, name, own_function(source, name))
    model.set_attn_implementation("eager")
    contexts = attention.contexts_of(LENGTHS, CONTINUES)
    alone = [model.base_model(tokens[None, context], use_cache=False).last_hidden_state[0] for context in contexts]
    wanted = torch.cat([states[-length:] for states, length in zip(alone, LENGTHS, strict=True)])
    for own, plain in zip((found, *found_gradients), (wanted, *gradients(model, wanted)), strict=True):
        assert (own - plain).norm() <= 1e-5 * plain.norm()


@pytest.mark.parametrize(
    ("fault", "safe_mode"),
    [
        (None, "auto"),
        (None, "always"),
        ("wrong gradient", "auto"),
        *others(*((one, "auto") for one in fast_kernels.FAULTS[:3])),
    ],
)
def test_kernel_is_used_only_after_its_check_and_outside_safe_mode(tmp_path, monkeypatch, caplog, fault, safe_mode):
    policy, source = load(tmp_path, torch.bfloat16)
    monkeypatch.setattr("quorum.learner.memory.min_over_ranks", lambda value, device: value)
    monkeypatch.setattr(kernels.dist, "get_rank", lambda: 0)
    fast_kernels.install(monkeypatch, {})
    calls = use_fla_stand_in(monkeypatch, source, fault)
    config = load_config("srt", [f"run.safe_mode={safe_mode}", "learner.fused_kernels=false"])
    kernels.select_kernels(policy, config, "cpu")
    calls.clear()
    run_body(policy.model, torch.arange(9)[None], (4, 5))
    assert bool(calls) == (fault is None and safe_mode == "auto")
    assert (f"cannot use {devices.DELTA_RULE}" in caplog.text) == (fault is not None)


def test_sequence_parallelism_is_refused(tmp_path, monkeypatch):
    monkeypatch.setattr(attention, "_groups", attention.Groups(2, 0, None, None))
    with pytest.raises(DataError, match="has recurrent layers.* Set learner.sequence_parallel_size to 1"):
        load(tmp_path)
