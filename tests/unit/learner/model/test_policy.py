"""Tests for the policy's log-probabilities, entropies and self-certainty on packed rows."""

from __future__ import annotations

import math

import pytest

from quorum.configs.schema import ModelSection
from quorum.learner.devices import DEVICES
from quorum.learner.micro_batches import Row, computed_tokens
from quorum.learner.model.attention import PACKED
from quorum.learner.model.loading import load_policy_model
from quorum.learner.model.packed import collate
from quorum.learner.model.policy import Forward, Policy, score
from quorum.learner.models import ValueModel
from tests.support.builders import make_group, make_prompt
from tests.support.families import save_qwen3_5
from tests.support.integration.run_helpers import ROOT  # noqa: E402
from tests.support.learner.tiny_policy import BATCH, IDS, tiny_model

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")


def reference(model, temperature=1.0):
    """Compute the expected log-probabilities and entropies by running each sequence separately with eager attention."""
    model.set_attn_implementation("eager")
    logprobs, entropies = [], []
    for tokens, start in ((IDS[0, :5], 2), (IDS[0, 5:], 2)):
        full = torch.log_softmax(model(input_ids=tokens[None]).logits[0] / temperature, -1)
        for i in range(start, len(tokens)):
            logprobs.append(full[i - 1, tokens[i]])
            entropies.append(-(full[i - 1].exp() * full[i - 1]).sum())
    return torch.stack(logprobs), torch.stack(entropies)


@pytest.mark.parametrize("temperature", [1.0, 0.7])
@pytest.mark.parametrize("num_chunks", [1, 2, 4])
def test_logprobs_and_entropies_equal_those_of_each_sequence_alone(temperature, num_chunks):
    model = tiny_model()
    policy = Policy(model, temperature=temperature, max_logits=64)
    logprobs, entropies = policy(*BATCH, num_chunks)
    expected_logprobs, expected_entropies = reference(model, temperature)
    torch.testing.assert_close(logprobs, expected_logprobs, rtol=1e-5, atol=1e-6)
    torch.testing.assert_close(entropies, expected_entropies, rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize("use_reentrant", [False, True])
def test_chunks_do_not_change_the_gradient(use_reentrant):
    gradients = []
    for num_chunks in (1, 3):
        model = tiny_model()
        policy = Policy(model, temperature=1.0, use_reentrant=use_reentrant, max_logits=model.config.vocab_size)
        (policy(*BATCH, num_chunks)[0] * torch.tensor([1.0, -2.0, 3.0, 0.5])).sum().backward()
        gradients.append(torch.cat([p.grad.reshape(-1) for p in model.parameters()]))
    torch.testing.assert_close(*gradients, rtol=1e-5, atol=1e-7)


@pytest.mark.parametrize(("limit", "expected"), [(4, [4]), (3, [1, 3, 1]), (2, [2, 2, 2])])
def test_only_the_logits_beyond_one_full_chunk_are_recomputed(limit, expected):
    model, rows = tiny_model(), []
    policy = Policy(model, temperature=1.0, max_logits=limit * model.config.vocab_size)
    model.get_output_embeddings().register_forward_pre_hook(lambda _, inputs: rows.append(len(inputs[0])))
    policy(*BATCH, policy.num_chunks(IDS.shape[1]))[0].sum().backward()
    assert rows == expected


def by_hand(logits, targets):
    log_p = torch.log_softmax(logits, -1)
    chosen = log_p.gather(-1, targets[:, None])[:, 0]
    return chosen, -(log_p.exp() * log_p).sum(-1), -log_p.mean(-1) - math.log(logits.shape[-1])


@pytest.mark.parametrize("temperature", [1.0, 0.7])
def test_scores_and_their_gradients_equal_those_of_plain_autograd_in_float64(monkeypatch, temperature):
    monkeypatch.setitem(DEVICES, "cpu", DEVICES["cpu"]._replace(max_scored=4 * 9))
    torch.manual_seed(0)
    logits, targets = (torch.randn(6, 9).double() * 3).requires_grad_(), torch.tensor([0, 1, 2, 3, 8, 8])
    weights = torch.randn(2, 6).double()
    expected = by_hand(logits / temperature, targets)
    (wanted,) = torch.autograd.grad((weights[0] * expected[0] + weights[1] * expected[1]).sum(), logits)
    logprobs, entropies, certainties = score(logits.clone(), targets, True, True, temperature=temperature)
    torch.testing.assert_close((logprobs, entropies, certainties), expected)
    (got,) = torch.autograd.grad((weights[0] * logprobs + weights[1] * entropies).sum(), logits)
    torch.testing.assert_close(got, wanted)
    assert not certainties.requires_grad and not score(logits.clone(), targets)[1].requires_grad


@pytest.mark.parametrize("num_chunks", [1, 3])
def test_self_certainty_is_the_divergence_of_the_uniform_distribution(num_chunks):
    model = tiny_model()
    certainties = Policy(model, temperature=1.0, max_logits=64)(*BATCH, num_chunks, want_self_certainty=True)[2]
    model.set_attn_implementation("eager")
    uniform = torch.full((32,), 1 / 32)
    full = torch.log_softmax(model(input_ids=IDS[:, :5]).logits[0], -1)
    divergence = torch.nn.functional.kl_div(full[1:4], uniform.expand(3, 32), reduction="none").sum(-1)
    torch.testing.assert_close(certainties[:3], divergence, rtol=1e-4, atol=1e-6)


def in_half_precision(precise, autocast=None, bias=False, **options):
    """Return log-probabilities and gradients in half precision. `precise` selects float32 logits."""
    model = tiny_model()
    if bias:
        model.lm_head.bias = torch.nn.Parameter(torch.linspace(-1, 1, 32))
    model = model if autocast else model.bfloat16()
    policy = Policy(model, temperature=1.0, autocast=autocast, max_logits=32, **options)
    if not precise:
        del model.lm_head.forward
    logprobs, _ = policy(*BATCH, 2)
    logprobs.sum().backward()
    return logprobs.detach(), torch.cat([p.grad.float().reshape(-1) for p in model.parameters()])


@pytest.mark.parametrize("bias", [False, True])
@pytest.mark.parametrize("autocast", [None, torch.bfloat16])
@pytest.mark.parametrize("use_reentrant", [False, True])
def test_logits_of_half_precision_are_not_rounded(monkeypatch, autocast, bias, use_reentrant):
    monkeypatch.setattr("quorum.learner.devices.has_float32_product", lambda device: True)
    rounded, precise = (in_half_precision(p, autocast, bias, use_reentrant=use_reentrant) for p in (False, True))
    torch.testing.assert_close(precise, rounded, rtol=2e-2, atol=2e-2)
    model = tiny_model().bfloat16()
    states = model.model(IDS[:, :5], use_cache=False).last_hidden_state
    expected = states.float() @ model.lm_head.weight.float().T
    Policy(model, temperature=1.0)
    torch.testing.assert_close(model.lm_head(states), expected)
    assert not torch.equal(expected, expected.bfloat16().float())


CPU = torch.device("cpu")


def make_policy(kind: type = transformers.Qwen2Config, **settings) -> Policy:
    sizes = {"hidden_size": 32, "num_hidden_layers": 2, "num_attention_heads": 4, "num_key_value_heads": 2}
    return Policy(tiny_model(kind, **sizes, **settings), temperature=0.7, max_logits=256)


def rows_and_groups(is_shared: bool):
    """Build two groups, one with three completions and one with a single completion, and their rows."""
    groups = [
        make_group([(5, 6, 7, 8, 9), (5, 6), (9,)], group_id=0, prompt=make_prompt(0, range(3, 10))),
        make_group([(1, 2, 3)], group_id=1, prompt=make_prompt(1, (4, 2))),
    ]
    rows = [
        Row(group, completion, len(prompt) + tokens, len(prompt), is_shared)
        for group, completion, tokens in ((0, 0, 5), (0, 1, 2), (0, 2, 1), (1, 0, 3))
        for prompt in [groups[group].prompt_token_ids]
    ]
    return rows, groups


@pytest.mark.parametrize("kind", [transformers.Qwen2Config, transformers.LlamaConfig, transformers.MistralConfig])
@pytest.mark.parametrize("is_critic", [False, True])
def test_values_and_gradients_are_the_same_with_a_shared_prompt(kind, is_critic):
    found = []
    for is_shared in (False, True):
        policy = make_policy(kind, **({"sliding_window": 3} if kind is transformers.MistralConfig else {}))
        module = ValueModel(policy) if is_critic else policy
        if is_critic:
            torch.nn.init.ones_(module.head.weight)
        rows, groups = rows_and_groups(is_shared)
        batch = collate(tuple(rows), groups, computed_tokens(rows))
        values = Forward(module, policy, CPU)(batch)
        torch.manual_seed(1)
        (values[0] * torch.randn(len(values[0]))).sum().backward()
        gradient = torch.cat([p.grad.reshape(-1) for p in module.parameters() if p.grad is not None])
        found.append((batch.input_ids.size, *(value.detach() for value in values), gradient))
    assert (found[0][0], found[1][0]) == (34, 20)
    for plain, shared in zip(found[0][1:], found[1][1:], strict=True):
        assert float((shared - plain).norm() / plain.norm()) <= 1e-5


def test_recurrent_state_does_not_pass_from_one_sequence_to_the_next(tmp_path):
    model = load_policy_model(ModelSection(path=str(save_qwen3_5(tmp_path))), torch.float32)
    policy = Policy(model, temperature=1.0)
    logprobs, _ = policy(*BATCH)
    assert model.config._attn_implementation == PACKED
    torch.testing.assert_close(logprobs, reference(model)[0], rtol=1e-5, atol=1e-6)


def test_prompt_sharing_requires_packed_attention():
    policy = make_policy()
    assert Forward(policy, policy, CPU).may_share()
    policy.model.set_attn_implementation("eager")
    assert not Forward(policy, policy, CPU).may_share()


def test_prompt_sharing_on_a_gpu_requires_half_precision():
    policy, cuda = make_policy(), torch.device("cuda")
    assert not policy.shares_prompts(cuda)
    policy.autocast = torch.bfloat16
    assert policy.shares_prompts(cuda)


def test_policy_uses_no_kernels_from_the_hub():
    assert not load_policy_model(ModelSection(path=str(ROOT / "data/demo/base")), torch.float32).use_kernels
