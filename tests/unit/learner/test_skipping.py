"""Tests that skipping and merging completions keeps the gradient and the meaning of the metrics."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from quorum.configs.identity import bit_differences, result_hash
from quorum.configs.schema import LearnerSection
from quorum.learner.batching import plan_step
from tests.support.builders import make_group, make_scored
from tests.support.integration import learner_processes
from tests.support.integration.learner_processes import make_config
from tests.support.learner.objective_reference import Sampled, World

torch = pytest.importorskip("torch")

import torch.distributed as dist  # noqa: E402

from tests.support.learner.table_learner import TableLearner, batch_of  # noqa: E402

MIXED, UNANIMOUS = (1.0, 0.0, 1.0, 0.0), (1.0,) * 4
REWARDS = (MIXED, *[UNANIMOUS] * 4, (0.0, 0.5, 1.0, 0.5), *[UNANIMOUS] * 4)
OFF, EXACT_METRICS = {"enabled": False}, {"sample_share": 1.0}
SEVERAL_UPDATES = {"updates_per_step": 4, "epochs_per_step": 2}


@pytest.fixture(scope="module", autouse=True)
def single_rank():
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield
    dist.destroy_process_group()


def make_world(rewards=REWARDS) -> World:
    """Build one group per reward tuple. In each group, completions 0, 1 and 3 have the same tokens.

    Completion 0 of the first group is not trained on. The KL penalty applies only to the first three groups.
    """
    rng, completions, used = np.random.default_rng(0), [], 0
    for group, own in enumerate(rewards):
        common, other = (range(used, used := used + int(rng.integers(1, 9))) for _ in range(2))
        for index, tokens in enumerate((common, common, other, common)):
            completions.append(Sampled(group, tokens, own[index], is_trained=(group, index) != (0, 0)))
    policy, rollout, reference, values = -rng.uniform(0.5, 1.5, (4, used))
    has_kl = [group < 3 for group in range(len(rewards))]
    return World(completions, has_kl, policy, rollout, reference, values, rng.uniform(0, 2, used))


def make_batch(world):
    """Build the batch of `world`, with different sampler log-probabilities for the copies of a completion."""
    batch = batch_of(world)
    for group in batch.groups:
        for completion in group.completions:
            completion.rollout_logprobs[:] -= 0.1 * completion.index
    return batch


def train(world, skip, batch=None, **settings):
    """Run one step. Return the gradients of all updates as one array, the statistics and the plan.

    The minimum sample is 4 unless `skip` sets it, so that even these small batches leave completions out.
    """
    skip = {"min_sample": 4, **skip}
    learner = TableLearner(world, LearnerSection(num_ranks=1, skip=skip, max_tokens_per_micro_batch=20, **settings))
    batch = batch or make_batch(world)
    [plan] = plan_step(batch, learner.config)
    sums = learner.updater.run(plan, dict(enumerate(batch.groups)))
    others = [] if learner.entropies.grad is None else [learner.entropies.grad.numpy()]
    return np.array([*learner.engine.gradients, *learner.critic_engine.gradients, *others]), sums, plan


@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"zero_stage": 3},
        {"algorithm": {"name": "grpo"}, "aggregation": "sequence_mean", **SEVERAL_UPDATES},
        {"algorithm": {"name": "reinforce"}, "aggregation": "sequence_constant"},
        {"algorithm": {"name": "reinforce_pp"}, "kl": {"coefficient": 0.1}},
        {"algorithm": {"name": "reinforce_pp_baseline"}},
        {"algorithm": {"name": "ppo"}, **SEVERAL_UPDATES},
        {"loss": {"name": "gspo"}, **SEVERAL_UPDATES},
        {"loss": {"name": "cispo"}, **SEVERAL_UPDATES},
        {"importance": {"mode": "truncate", "level": "sequence"}, "old_logprobs": "recompute"},
        {"kl": {"coefficient": 0.1}},
        {"kl": {"coefficient": 0.1, "place": "loss"}},
        {"kl": {"measure": True}},
        {"entropy_coefficient": 0.1},
        {"covariance": {"mode": "kl", "share": 0.2}, **SEVERAL_UPDATES},
        {"covariance": {"mode": "clip", "share": 0.2, "low": 0.0}, **SEVERAL_UPDATES},
    ],
    ids=str,
)
def test_skipping_keeps_the_gradient_and_a_full_sample_keeps_the_metrics(settings):
    world = make_world()
    wanted, wanted_sums, _ = train(world, OFF, **settings)
    found, sums, plan = train(world, {}, **settings)
    assert wanted.any() and found == pytest.approx(wanted, abs=1e-7)
    assert (sums.loss, sums.num_tokens) == pytest.approx((wanted_sums.loss, wanted_sums.num_tokens), abs=1e-7)
    assert all(share.num_computed_tokens < share.num_tokens for share in plan.updates)
    assert train(world, EXACT_METRICS, **settings)[1].sums == pytest.approx(wanted_sums.sums, rel=1e-6)


@pytest.mark.parametrize("stage", [2, 3])
def test_only_distinct_completions_with_an_advantage_and_a_sample_are_computed(stage):
    [share] = train(make_world(), {}, zero_stage=stage)[2].updates
    rows = {row.key: row.copies for micro_batch in share.micro_batches for row in micro_batch}
    learned = {(0, 1): (3,), (0, 2): (), (5, 0): (), (5, 2): ()}
    assert learned.items() <= rows.items() and len(rows) == len(learned) + 4
    assert (share.num_without_gradient == 0) == (stage == 3)


@pytest.mark.slow
@pytest.mark.parametrize("kl", [{"measure": True}, {"coefficient": 0.1}])
def test_sampled_metrics_are_unbiased_and_reproducible(kl):
    world, settings = make_world(), {"kl": kl, "importance": {"mode": "truncate"}}
    batch, wanted = make_batch(world), train(world, OFF, **settings)[1]
    found = [train(world, {}, replace(batch, step=step), **settings)[1] for step in range(150)]
    assert train(world, {}, replace(batch, step=7), **settings)[1] == found[7]
    for name in ("entropy", "gap", "kl", "importance"):
        means = np.array([sums.mean(name) for sums in found])
        error = means.std() / len(means) ** 0.5
        assert abs(means.mean() - wanted.mean(name)) < 3.5 * error < 0.1 * wanted.mean(name)


def test_metrics_are_exact_up_to_the_minimum_sample():
    world, default = make_world([UNANIMOUS] * 32), {"min_sample": 64}
    found, wanted = (train(world, skip, kl={"measure": True})[1] for skip in (default, OFF))
    assert found.sums == pytest.approx(wanted.sums, rel=1e-6)


@pytest.mark.parametrize(
    ("num_groups", "skip", "size"), [(8, {}, 8), (32, {"min_sample": 64}, 64), (128, {"min_sample": 64}, 128)]
)
def test_sample_is_an_eighth_of_the_skipped_completions_but_at_least_the_minimum(num_groups, skip, size):
    completions = [[token] for token in range(8)]
    groups = [make_scored(make_group(completions, group_id=i), [1.0] * 8) for i in range(num_groups)]
    [plan] = plan_step(learner_processes.make_batch(groups), make_config(Path("m"), num_ranks=1, skip=skip))
    assert len(plan.updates[0].rows) == size


def test_the_sample_represents_exactly_the_number_of_skipped_tokens():
    world = make_world()
    world.entropies[:] = 0.7
    assert train(world, {})[1].mean("entropy") == pytest.approx(0.7, rel=1e-12)


def test_an_adaptive_kl_coefficient_gets_the_exact_kl():
    found, wanted = (train(make_world(), skip, kl={"coefficient": 0.1, "target": 0.1})[1] for skip in ({}, OFF))
    assert found.mean("kl") == pytest.approx(wanted.mean("kl"), rel=1e-12)


@pytest.mark.parametrize("stage", [2, 3])
@pytest.mark.parametrize("place", ["reward", "loss"])
def test_waiving_removes_the_regularizers_only_from_groups_without_an_advantage(place, stage):
    world = make_world()
    settings = {"kl": {"coefficient": 0.1, "place": place}, "entropy_coefficient": 0.1, "zero_stage": stage}
    wanted = train(world, OFF, **settings)[0]
    waived = [token for one in world.completions if REWARDS[one.group] == UNANIMOUS for token in one.tokens]
    assert wanted[:, waived].any(axis=1).all()
    wanted[:, waived] = 0
    assert train(world, {"waive_regularizers": True}, **settings)[0] == pytest.approx(wanted, abs=1e-7)


def test_a_penalty_gives_a_unanimous_group_a_gradient():
    world = make_world()
    batch = make_batch(world)
    batch = replace(batch, receipts=tuple(replace(receipt, penalty=0.25) for receipt in batch.receipts))
    assert train(world, {}, batch)[0] == pytest.approx(train(world, OFF, batch)[0], abs=1e-7)


@pytest.mark.parametrize("skip", [OFF, EXACT_METRICS])
@pytest.mark.parametrize("aggregation", ["token_mean", "sequence_mean", "sequence_constant"])
def test_a_loss_weight_equals_repeating_the_group(aggregation, skip):
    world, counts = make_world(), (2, 3, 1, 1, 1, 1, 2, 4, 1, 1)
    batch, settings = make_batch(world), {"aggregation": aggregation, "kl": {"coefficient": 0.1, "place": "loss"}}
    weighted = tuple(replace(one, loss_weight=count) for one, count in zip(batch.receipts, counts, strict=True))
    order = np.repeat(range(len(counts)), counts)
    groups, receipts = (tuple(items[i] for i in order) for items in (batch.groups, batch.receipts))
    wanted, wanted_sums, _ = train(world, OFF, replace(batch, groups=groups, receipts=receipts), **settings)
    found, sums, _ = train(world, skip, replace(batch, receipts=weighted), **settings)
    # The weights do not change the loss's denominator, whereas the repeated groups enlarge it.
    sizes = [sum(one.trained) for one in batch.receipts]
    growth = (
        wanted_sums.num_tokens / sums.num_tokens if aggregation == "token_mean" else np.average(counts, weights=sizes)
    )
    assert found == pytest.approx(wanted * growth, abs=1e-7)
    assert all(sums.mean(name) == pytest.approx(wanted_sums.mean(name)) for name in ("entropy", "gap", "kl"))


def test_only_waiving_changes_the_identity_of_a_run():
    default, off, waived = (make_config(Path("m"), skip=skip) for skip in ({}, OFF, {"waive_regularizers": True}))
    assert result_hash(default) == result_hash(off) != result_hash(waived)
    assert bit_differences(default, off) == ["learner.skip.enabled"]


def test_waiving_without_skipping_is_refused():
    [problem] = LearnerSection(skip={"enabled": False, "waive_regularizers": True}).problems(top_p=1.0)
    assert "learner.skip.waive_regularizers" in problem
