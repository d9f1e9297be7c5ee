"""Tests that real learner ranks compute the same updates with and without `learner.skip`."""

from __future__ import annotations

from functools import cache

import numpy as np
import pytest

pytest.importorskip("torch")
pytest.importorskip("transformers")

from quorum.learner.batching import plan_step  # noqa: E402
from tests.support.builders import make_group, make_scored  # noqa: E402
from tests.support.integration.learner_probes import RecordingRank  # noqa: E402
from tests.support.integration.learner_processes import Ranks, make_batch, make_config  # noqa: E402

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(240)]


def make_batches():
    """Return three batches: a mostly unanimous one, one with a single distinct sequence, and one without a gradient."""
    rng = np.random.default_rng(0)

    def group(group_id, rewards):
        common, other = (rng.integers(3, 60, int(rng.integers(2, 30))).tolist() for _ in range(2))
        return make_scored(make_group([common, other, common, common], group_id=group_id), rewards)

    mixed = [group(i, [1, 0, 1, 0] if i % 3 == 0 else [1, 1, 1, 1]) for i in range(9)]

    single = [make_scored(make_group([[5, 6, 7]] * 2), [1, 0])]
    unanimous = [group(i, [1, 1, 1, 1]) for i in range(5)]
    return [make_batch(groups, step) for step, groups in enumerate((mixed, single, unanimous))]


@cache
def train(model, directory, **settings):
    """Train on all batches. Return the gradient of each step and the final weights."""
    is_skipping = settings.pop("is_skipping")
    skip = {"enabled": is_skipping, "min_sample": 4, "zero_gradient": False}
    # With the samplers' log-probabilities in the ratio, clipping keeps opposite advantages of copies from canceling.
    config = make_config(model, skip=skip, old_logprobs="rollout", **settings)
    with Ranks(config, RecordingRank) as ranks:
        gradients = []
        for batch in make_batches():
            ranks.step(batch)
            gradients.append(ranks.call(0, "gradient"))
        return gradients, ranks.weights(directory / f"skipping-{is_skipping}-{'-'.join(map(str, settings.values()))}")


def test_the_second_batch_leaves_a_rank_without_work(model):
    plans = plan_step(make_batches()[1], make_config(model, zero_stage=3))
    assert sorted(len(plan.updates[0].rows) for plan in plans) == [0, 2]


@pytest.mark.parametrize(("zero_stage", "sequence_parallel_size"), [(0, 1), (1, 1), (2, 1), (3, 1), (2, 2), (3, 2)])
def test_skipping_keeps_gradients_and_weights(model, tmp_path_factory, zero_stage, sequence_parallel_size):
    directory = tmp_path_factory.getbasetemp()
    wanted, wanted_weights = train(model, directory, is_skipping=False, num_ranks=1)
    layout = {"zero_stage": zero_stage, "sequence_parallel_size": sequence_parallel_size}
    found, weights = train(model, directory, is_skipping=True, **layout)
    for one, other in zip(found[:2], wanted[:2], strict=True):
        assert np.linalg.norm(one - other) < 1e-4 * np.linalg.norm(other)
    assert not found[2].any() and not wanted[2].any()
    # The last step has no gradient, but Adam's momentum still moves the weights by about the learning rate, 1e-3.
    assert (weights - wanted_weights).abs().mean() < 1e-7
