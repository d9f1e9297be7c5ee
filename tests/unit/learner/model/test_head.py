"""Tests of the fused output layer: its results, its module calls and its compilation."""

from __future__ import annotations

import pytest

torch = pytest.importorskip("torch")
pytest.importorskip("transformers")

from torch.utils.flop_counter import FlopCounterMode  # noqa: E402

from quorum.learner.model.head import FusedHead, compile_rowwise, logit_gradient, token_statistics  # noqa: E402
from quorum.learner.model.kernels import check_head  # noqa: E402
from quorum.learner.model.logit_transform import LogitTransform  # noqa: E402
from quorum.learner.model.policy import Policy  # noqa: E402
from tests.support.learner.tiny_policy import BATCH, tiny_model  # noqa: E402

WEIGHTS = torch.tensor([1.0, -2.0, 3.0, 0.5])


def scores_and_gradient(max_rows, want_entropy_gradient, *, is_tied=False, is_frozen=False, autocast=None, keeps=False):
    """Run the policy on BATCH. A `max_rows` of None selects the plain output layer."""
    model = tiny_model(tie_word_embeddings=is_tied, initializer_range=0.5)
    model.lm_head.weight.requires_grad_(not is_frozen)
    policy = Policy(model, temperature=0.7, autocast=autocast)
    policy.fused_head = max_rows and FusedHead(0.7, max_rows, keeps_gradient=keeps)
    scores = policy(*BATCH, want_entropy_gradient=want_entropy_gradient, want_self_certainty=True)
    assert [one.requires_grad for one in scores] == [True, want_entropy_gradient, False]
    ((scores[0] + scores[1]) @ WEIGHTS + scores[1].sum()).backward()
    return torch.stack(scores).detach(), torch.cat([p.grad.flatten() for p in model.parameters() if p.requires_grad])


@pytest.mark.parametrize("max_rows", [1, 3, 4])
@pytest.mark.parametrize("want_entropy_gradient", [False, True])
@pytest.mark.parametrize("variant", [{}, {"is_tied": True}, {"is_frozen": True}])
def test_scores_and_gradients_equal_those_of_the_plain_output_layer(max_rows, want_entropy_gradient, variant):
    fused, plain = (scores_and_gradient(rows, want_entropy_gradient, **variant) for rows in (max_rows, None))
    torch.testing.assert_close(fused, plain, rtol=1e-4, atol=1e-4)


@pytest.mark.parametrize("max_rows", [1, 3, 4])
@pytest.mark.parametrize("variant", [{}, {"is_tied": True}, {"is_frozen": True}])
def test_a_kept_gradient_equals_that_of_the_plain_output_layer(max_rows, variant):
    fused, plain = (scores_and_gradient(rows, False, keeps=True, **variant) for rows in (max_rows, None))
    torch.testing.assert_close(fused, plain, rtol=1e-4, atol=1e-4)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("transform", [LogitTransform(), LogitTransform(0.25, 3.0)])
def test_a_kept_gradient_passes_the_startup_check(dtype, transform):
    check_head(FusedHead(0.7, 100, keeps_gradient=True), 300, dtype, "cpu", transform)


def test_a_kept_gradient_needs_only_three_matrix_products():
    hidden, weight = torch.ones(8, 4, requires_grad=True), torch.ones(16, 4, requires_grad=True)
    with FlopCounterMode(display=False) as operations:
        FusedHead(1.0, 2, keeps_gradient=True)(hidden, weight, torch.arange(8))[:, 0].sum().backward()
    assert operations.get_total_flops() == 3 * 2 * 8 * 4 * 16


def test_logits_stay_in_float32_under_autocast(monkeypatch):
    monkeypatch.setattr("quorum.learner.devices.has_float32_product", lambda device: True)
    fused, plain = (scores_and_gradient(rows, True, autocast=torch.bfloat16) for rows in (3, None))
    torch.testing.assert_close(fused[0], plain[0], rtol=1e-5, atol=1e-5)
    assert (fused[1] - plain[1]).norm() <= 1e-2 * plain[1].norm()


@pytest.mark.parametrize("keeps", [False, True])
def test_a_micro_batch_without_targets_gives_zero_gradients(keeps):
    hidden, weight = torch.zeros(0, 4, requires_grad=True), torch.ones(8, 4, requires_grad=True)
    FusedHead(1.0, 2, keeps_gradient=keeps)(hidden, weight, torch.zeros(0, dtype=torch.int64))[:, 0].sum().backward()
    assert torch.equal(weight.grad, torch.zeros(8, 4))


@pytest.mark.parametrize("max_rows", [1, 4])
def test_the_output_layer_is_called_once_for_any_number_of_chunks(max_rows):
    policy, calls = Policy(tiny_model(), temperature=1.0), []
    policy.fused_head = FusedHead(1.0, max_rows)
    policy.model.lm_head.register_forward_hook(lambda *_: calls.append(1))
    policy(*BATCH, 4)[0].sum().backward()
    assert len(calls) == 1


def test_only_a_plain_linear_output_layer_is_fused():
    assert Policy(tiny_model(), temperature=1.0).can_fuse_head
    with_bias, wrapped = tiny_model(), tiny_model()
    with_bias.lm_head = torch.nn.Linear(16, 32)
    wrapped.lm_head = torch.nn.Sequential(wrapped.lm_head)
    assert not any(Policy(model, temperature=1.0).can_fuse_head for model in (with_bias, wrapped))


@pytest.fixture
def graphs(monkeypatch):
    """Provide a list that receives each graph that `torch.compile` traces. No kernels are generated."""
    found, own_compile = [], torch.compile

    def backend(graph, _):
        found.append(graph)
        return graph.forward

    torch.compiler.reset()
    monkeypatch.setenv("TORCHDYNAMO_DISABLE", "1")
    monkeypatch.setattr(
        torch, "compile", lambda function, dynamic, options: own_compile(function, dynamic=dynamic, backend=backend)
    )
    return found


@pytest.mark.parametrize("transform", [LogitTransform(), LogitTransform(scale=0.5, cap=3.0)])
def test_training_compiles_nothing_after_the_startup_check(graphs, transform):
    """Only the startup check can fall back to the plain computation if the compiler fails."""
    head = FusedHead(0.7, 1024, compile_rowwise(token_statistics), compile_rowwise(logit_gradient))
    check_head(head, 50, torch.bfloat16, "cpu", transform)
    for count, is_trained, is_frozen in [(3, True, False), (50, False, False), (2500, True, True), (0, True, False)]:
        hidden, weight = torch.randn(count, 8, requires_grad=True), torch.randn(50, 8, requires_grad=not is_frozen)
        with torch.set_grad_enabled(is_trained), torch.autocast("cpu", torch.bfloat16):
            scores = head(hidden, weight, torch.arange(count) % 50, transform)
        if is_trained:
            scores[:, :2].sum().backward()
    assert len(graphs) == 2


def test_one_compilation_serves_every_number_of_tokens(graphs):
    head = FusedHead(0.7, 16, compile_rowwise(token_statistics), compile_rowwise(logit_gradient))
    weight = torch.randn(50, 8, requires_grad=True)
    for count in (13, 40, 1, 7):
        hidden, targets = torch.randn(count, 8, requires_grad=True), torch.arange(count)
        found, expected = (one(hidden, weight, targets) for one in (head, FusedHead(0.7, 16)))
        torch.testing.assert_close(found, expected)
        found[:, 0].sum().backward()
    assert len(graphs) == 2
