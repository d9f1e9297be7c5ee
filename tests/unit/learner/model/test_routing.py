"""Tests of routing replay with the learner's own routes. The integration test test_routing_replay.py uses vLLM's."""

from dataclasses import replace
from functools import partial

import numpy as np
import pytest

torch = pytest.importorskip("torch")
pytest.importorskip("transformers")

from quorum.errors import LearnerError  # noqa: E402
from quorum.learner.expert_metrics import ExpertMetrics  # noqa: E402
from quorum.learner.micro_batches import Row, Segment  # noqa: E402
from quorum.learner.model.packed import NO_ROUTE, collate  # noqa: E402
from quorum.learner.model.policy import Forward  # noqa: E402
from quorum.learner.model.routing import Routing  # noqa: E402
from tests.support.builders import make_group, make_prompt  # noqa: E402
from tests.support.families import make_family  # noqa: E402
from tests.support.learner.mixtures import (  # noqa: E402
    CPU,
    TOLERANCE,
    gradient_errors,
    gradients,
    load_mixture,
    own_routes,
    packed,
    save_mixture,
)
from tests.support.routes import routes_by_token, with_routes  # noqa: E402

GROUPS = [
    make_group([range(10, 19), [30], range(40, 20, -1)], prompt=make_prompt(0, range(3, 9))),
    make_group([range(20, 25), range(45, 52)], group_id=1, prompt=make_prompt(1, [3, 4, 5, 33])),
]
FOREIGN = [with_routes(group, routes_by_token) for group in GROUPS]
"""The groups with routes that no model would choose."""
GROUPED_V2 = {
    "n_routed_experts": 4,
    "num_experts_per_tok": 2,
    "n_group": 2,
    "topk_group": 1,
    "topk_method": "group_limited_greedy",
}


@pytest.fixture(scope="module")
def qwen(tmp_path_factory):
    return save_mixture("qwen3_moe", tmp_path_factory.mktemp("qwen"))


@pytest.mark.parametrize("family", ["qwen3_moe", "qwen3_5_moe", "mixtral", "gpt_oss", "deepseek_v3", "glm4_moe"])
def test_own_routes_keep_the_gradient_and_shifted_ones_do_not(family, tmp_path):
    policy = load_mixture(save_mixture(family, tmp_path), gradient_checkpointing=True)
    groups = [with_routes(group, partial(own_routes, policy)) for group in GROUPS]
    for is_shared in (False, True):
        error, shifted = gradient_errors(policy, packed(groups, is_shared=is_shared))
        assert error <= TOLERANCE and shifted > 0.01


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("use_reentrant", [False, True])
def test_recomputed_layers_use_the_same_routes(qwen, dtype, use_reentrant):
    batch = packed(FOREIGN, is_shared=True)
    expected = gradients(load_mixture(qwen, dtype), batch)
    found = gradients(load_mixture(qwen, dtype, gradient_checkpointing=True, use_reentrant=use_reentrant), batch)
    torch.testing.assert_close(found, expected)


def test_padded_batches_use_the_same_routes_as_packed_ones(qwen):
    policy, batch = load_mixture(qwen), packed(FOREIGN, is_shared=False)
    expected = gradients(policy, batch)
    policy.model.set_attn_implementation("sdpa")
    torch.testing.assert_close(gradients(policy, batch), expected, rtol=1e-4, atol=1e-4)


def test_routes_follow_their_tokens_into_a_prefix_that_prompts_share():
    prefix = (Segment(0, 0, 3),)
    rows = (Row(0, 0, 15, 6, True, prefix=prefix), Row(1, 1, 11, 4, True, prefix=prefix))
    batch = collate(rows, dict(enumerate(FOREIGN)))
    assert batch.lengths == (3, 3, 1, 9, 7)
    expected = routes_by_token(batch.input_ids[0]).astype(np.int16)
    expected[[15, 22]] = NO_ROUTE
    assert np.array_equal(batch.routes, expected)


def test_a_model_without_the_routing_chooses_its_own_experts(qwen):
    policy, batch = load_mixture(qwen), packed(FOREIGN, is_shared=True)
    reference = Forward(policy, policy, CPU)
    before = reference(packed(GROUPS, is_shared=True))[0]
    replayed = Forward(policy, policy, CPU, Routing.of(policy.model))(batch)[0]
    assert torch.equal(reference(batch)[0], before) and not torch.allclose(replayed, before, atol=1e-3)


def test_experts_of_a_group_that_the_learner_would_mask_keep_their_weight():
    model = make_family("deepseek_v2", moe_intermediate_size=32, first_k_dense_replace=0, **GROUPED_V2).float()
    routing, weights = Routing.of(model), []
    model.set_attn_implementation("sdpa")
    routing.routers[0].register_forward_hook(lambda _, __, output: weights.append(output[1]))
    batch = packed([with_routes(make_group([range(10, 30)]), routes_by_token)], is_shared=False)
    with routing.applied(batch, CPU):
        model(torch.from_numpy(batch.input_ids))
    assert (weights[0] > 0).all()


def test_routes_of_another_shape_are_refused(qwen):
    policy, batch = load_mixture(qwen), packed(FOREIGN, is_shared=True)
    with pytest.raises(LearnerError, match="2 experts per token in 1 layers, but the learner's model has 2 in 2"):
        gradients(policy, replace(batch, routes=batch.routes[:, :1]))


def test_a_router_that_ignores_the_routes_is_reported(qwen):
    policy, batch = load_mixture(qwen), packed(FOREIGN, is_shared=True)
    router = Routing.of(policy.model).routers[0]
    router.forward = lambda hidden: (None, hidden[:, :2], hidden[:, :4].argsort()[:, :2])
    with pytest.raises(LearnerError, match="Only 1 of the model's 2 routers"):
        gradients(policy, batch)


def test_metrics_count_the_positions_that_predict_a_target(qwen, monkeypatch):
    monkeypatch.setattr("torch.distributed.all_reduce", lambda tensor: None)
    policy = load_mixture(qwen)
    routing = Routing.of(policy.model)
    batch = packed([with_routes(group, partial(own_routes, policy)) for group in GROUPS], is_shared=False)

    def metrics(batch):
        logprobs = Forward(policy, policy, CPU, routing)(batch)[0].detach()
        measured = ExpertMetrics(routing, CPU, is_replayed=batch.routes is not None)
        measured.add(batch, logprobs, batch.split(logprobs.numpy() - 0.5))
        return measured.reduced()

    used = batch.routes[batch.positions]
    imbalance = np.mean([np.bincount(used[:, layer].flatten()).max() / (len(used) / 2) for layer in range(2)])
    expected = {"learn/expert_imbalance": imbalance, "sync/sampler_kl": np.exp(0.5) - 1.5}
    assert metrics(replace(batch, routes=None)) == pytest.approx(expected, rel=1e-5)
    assert metrics(batch) == pytest.approx(expected | {"sync/route_mismatch_share": 0}, rel=1e-5)
    for position in (0, *batch.positions[:3]):  # The first token predicts no target.
        batch.routes[position, -1] = np.setdiff1d(range(4), batch.routes[position, -1])
    assert metrics(batch)["sync/route_mismatch_share"] == 3 / (2 * len(used))
