"""Tests of the compiled decoder layers. torch traces them as on a GPU, but generates no kernels."""

from __future__ import annotations

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")

from torch.nn.attention.varlen import varlen_attn  # noqa: E402

from quorum.configs.load import load_config  # noqa: E402
from quorum.learner import devices  # noqa: E402
from quorum.learner.fixed_text import _sent_weights  # noqa: E402
from quorum.learner.micro_batches import DUMMY_TOKENS  # noqa: E402
from quorum.learner.model import attention, compiled, kernels  # noqa: E402
from quorum.learner.model.lora import add_adapters  # noqa: E402
from quorum.learner.model.policy import Policy  # noqa: E402
from tests.support.families import make_family  # noqa: E402
from tests.support.kinds import others  # noqa: E402
from tests.support.learner import fast_kernels  # noqa: E402
from tests.support.learner.tiny_policy import BATCH, tiny_model  # noqa: E402

COMPILABLE = ("learner.zero_stage=2", "learner.gradient_checkpointing=false")


@pytest.fixture(autouse=True)
def one_rank(monkeypatch):
    monkeypatch.setattr("quorum.learner.memory.min_over_ranks", lambda value, device: value)
    monkeypatch.setattr(kernels.dist, "get_rank", lambda: 0)
    monkeypatch.setattr("quorum.learner.model.kernel_checks.WARM_UP_LENGTHS", (50, 50))


@pytest.fixture
def graphs(monkeypatch):
    """Provide a list that receives each graph that `torch.compile` traces in a layer."""
    found = []

    def backend(graph, _):
        found.append(graph)
        return graph.forward

    torch.compiler.reset()
    fast_kernels.install(monkeypatch, {})
    monkeypatch.delenv("TORCHDYNAMO_DISABLE", raising=False)
    monkeypatch.setattr(compiled, "compiled", lambda function, **how: torch.compile(function, backend=backend, **how))
    monkeypatch.setattr(attention, "varlen_attn", varlen_attn)
    with fast_kernels.flash_operators_on_cpu():
        yield found


def prepared(*overrides, model=None):
    config = load_config("srt", [*COMPILABLE, *overrides])
    model = (model or tiny_model(num_hidden_layers=3)).bfloat16().train()
    if config.learner.lora.rank:
        add_adapters(model, config.learner.lora)
    policy = Policy(model, temperature=1.0)
    kernels.select_kernels(policy, config, "cpu")
    return policy


def is_compiled(policy):
    return "forward" in vars(policy.model.model.layers[0])


def gradient(policy, lengths, continues=()):
    tokens = torch.arange(sum(lengths)) % 32
    policy.zero_grad()
    policy(tokens[None], lengths, torch.arange(len(tokens)), tokens, continues=continues)[0].sum().backward()
    return torch.cat([one.grad.flatten() for one in policy.parameters() if one.requires_grad])


@pytest.mark.slow
@pytest.mark.parametrize("lora_rank", [0, 4])
def test_training_compiles_nothing_after_the_check_and_gives_the_plain_gradient(graphs, lora_rank):
    policy = prepared(f"learner.lora.rank={lora_rank}")
    plain = prepared(f"learner.lora.rank={lora_rank}", "learner.gradient_checkpointing=true")
    num_checked = len(graphs)
    for row in [((5, 3),), ((16,),), ((DUMMY_TOKENS,),), ((4, 9, 2), (-1, 0, 0))]:
        torch.testing.assert_close(gradient(policy, *row), gradient(plain, *row))
    with torch.no_grad():
        policy(*BATCH)
    assert is_compiled(policy) and not is_compiled(plain) and num_checked == len(graphs)
    # A layer is one graph with gradients and one without. With LoRA, the first layer's input has no gradient.
    assert len(graphs) == (3 if lora_rank else 2)


@pytest.mark.slow
@pytest.mark.parametrize("family", ["gemma2", "cohere2"])
def test_layers_with_windows_or_soft_caps_give_the_plain_gradient(graphs, family):
    policy = prepared(model=make_family(family))
    plain = prepared("learner.gradient_checkpointing=true", model=make_family(family))
    num_checked = len(graphs)
    for row in [((25, 3),), ((14, 19, 2), (-1, 0, 0))]:
        torch.testing.assert_close(gradient(policy, *row), gradient(plain, *row))
    assert is_compiled(policy) and num_checked == len(graphs)


@pytest.mark.slow
def test_the_weight_check_rounds_the_weights_of_compiled_layers(graphs):
    policy, seen = prepared(), []
    projection = policy.model.model.layers[0].mlp.up_proj
    models = SimpleNamespace(model=policy.model, engine=SimpleNamespace(gathered=lambda _: nullcontext()))
    with torch.no_grad(), _sent_weights(models, "float8_e4m3fn"):
        projection.register_forward_pre_hook(lambda layer, _: seen.append(layer.weight.detach().clone()))
        policy(*BATCH)
    assert len(seen) == 1 and not torch.equal(seen[0], projection.weight)


@pytest.mark.parametrize("fault", [fast_kernels.FAULTS[0], *others(*fast_kernels.FAULTS[1:])])
def test_faulty_compiled_layers_are_replaced_by_ligers(monkeypatch, caplog, fault):
    fast_kernels.install(monkeypatch, {devices.COMPILED_LAYERS: fault})
    policy = prepared()
    assert f"cannot use {devices.COMPILED_LAYERS}" in caplog.text
    assert not is_compiled(policy) and "forward" in vars(policy.model.model.norm)


@pytest.mark.parametrize("override", ["learner.zero_stage=3", "learner.fused_kernels=false"])
def test_settings_keep_the_layers_from_being_compiled(monkeypatch, override):
    fast_kernels.install(monkeypatch, {})
    assert not is_compiled(prepared(override))


def test_layers_with_experts_are_not_compiled():
    mixture = Policy(make_family("qwen3_moe"), temperature=1.0)
    assert not compiled.can_compile_layers(mixture.model)


def test_layers_that_cannot_share_their_code_are_not_compiled():
    def policy(**settings):
        return Policy(tiny_model(transformers.GPT2Config, num_hidden_layers=8, **settings).eval(), temperature=1.0)

    assert compiled.can_compile_layers(policy().model)
    assert not compiled.can_compile_layers(policy(scale_attn_by_inverse_layer_idx=True).model)


@pytest.mark.slow
def test_no_layer_runs_plain_code_at_the_limit_of_compilations(graphs, monkeypatch):
    monkeypatch.setattr(torch._dynamo.config, "recompile_limit", 1)
    monkeypatch.setattr(torch._dynamo.config, "accumulated_recompile_limit", 1)
    policy = prepared()
    num_checked = len(graphs)
    gradient(policy, (1,))  # A single token needs another compilation.
    assert len(graphs) == num_checked + 1


def test_no_rank_uses_liger_if_another_lacks_it(monkeypatch):
    fast_kernels.install(monkeypatch, {})
    monkeypatch.setattr("quorum.learner.memory.min_over_ranks", lambda value, device: 0 if value == 1 else value)
    policy = prepared("learner.gradient_checkpointing=true")
    assert "forward" not in vars(policy.model.model.norm)
