"""Tests of the measurement of an update's KL, and of the ceiling on it."""

from __future__ import annotations

import math
from pathlib import Path

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from quorum.configs.load import load_config  # noqa: E402
from quorum.configs.sections import changed  # noqa: E402
from quorum.learner.batching import plan_step  # noqa: E402
from quorum.learner.micro_batches import computed_tokens  # noqa: E402
from quorum.learner.update_size import MIN_RATE_FACTOR, next_rate_factor  # noqa: E402
from tests.support.builders import make_group, make_scored  # noqa: E402
from tests.support.defaults import DEFAULTS  # noqa: E402
from tests.support.integration.learner_processes import make_batch, make_config  # noqa: E402
from tests.support.learner.table_learner import RATE, TableLearner  # noqa: E402
from tests.unit.learner.test_objective import alone, make_world, section_of  # noqa: E402, F401


def test_a_sample_that_covers_the_batch_gives_the_mean_k3_of_its_trained_tokens():
    world = make_world()
    learner = TableLearner(world, section_of())
    measured = learner.step(max_tokens=20).update_kl
    trained = [token for one in world.completions if one.is_trained for token in one.tokens]
    change = (learner.logprobs.detach().numpy() - world.policy)[trained]
    assert measured == pytest.approx(np.mean(np.expm1(change) - change), rel=1e-4) and measured > 1e-4


@pytest.mark.parametrize("curvature", [0.001, 0.05, 1.0, 9.0])
def test_the_rate_settles_at_the_ceiling_or_at_its_scheduled_value(curvature):
    factor = 0.25
    for _ in range(4):
        factor = next_rate_factor(factor, curvature * factor**2, 0.01)
    assert factor == pytest.approx(min(1, math.sqrt(0.01 / curvature)))


@pytest.mark.parametrize("kl", [5.0, math.inf, math.nan])
def test_a_kl_that_never_falls_does_not_stop_training(kl):
    assert next_rate_factor(1.0, kl, 0.01) == 0.25
    assert next_rate_factor(MIN_RATE_FACTOR, kl, 0.01) == MIN_RATE_FACTOR


def test_the_ceiling_sets_the_rate_of_the_next_update():
    learner = TableLearner(make_world(), section_of(max_update_kl=2e-5))
    first, second = learner.step(), learner.step()
    assert first.learning_rate == RATE / 4 and first.update_kl > 4e-5
    assert second.update_kl == pytest.approx(2e-5, rel=0.1)


@pytest.mark.parametrize("ceiling", [2e-6, 1e3], ids=["ceiling binds", "ceiling does not bind"])
def test_the_lower_rate_of_the_guard_holds_under_the_ceiling(ceiling):
    def rates(factor):
        learner = TableLearner(make_world(), section_of(max_update_kl=ceiling))
        return np.array([learner.step(guard_factor=factor if step > 3 else 1).learning_rate for step in range(9)])

    assert rates(0.5)[4:] == pytest.approx(rates(1.0)[4:] / 2, rel=0.02)


def test_the_sample_is_a_sixteenth_of_the_update_for_any_number_of_ranks():
    rng = np.random.default_rng(0)
    completions = ([rng.integers(3, 60, rng.integers(50, 150)).tolist() for _ in range(8)] for _ in range(32))
    groups = [make_scored(make_group(one, group_id=i), [1, 0] * 4) for i, one in enumerate(completions)]
    samples = set()
    for num_ranks in (1, 3):
        shares = [one.updates[0] for one in plan_step(make_batch(groups), make_config(Path("m"), num_ranks=num_ranks))]
        parts = [part for share in shares for part in share.kl_sample.micro_batches]
        assert sorted(row for part in parts for row in part) == list(shares[0].kl_sample.rows)
        total = sum(computed_tokens(part) for share in shares for part in share.micro_batches)
        assert 0.055 < sum(map(computed_tokens, parts)) / total <= 1 / 16
        samples.add(shares[0].kl_sample.rows)
    assert len(samples) == 1


def test_sums_stable_differs_from_sums_in_words_only_in_the_recipe():
    stable, old = (
        load_config(f"short/{name}").model_dump(exclude={"run": {"dir"}}) for name in ("sums-stable", "sums-in-words")
    )
    recipe = load_config(DEFAULTS, ["model.path=m", "data.train.0.path=prompts.jsonl"]).learner
    recipe = changed(recipe, {"skip.min_sample": 64})
    old["rollout"]["dispatch"]["split_groups"] = "spread"
    assert stable == {**old, "learner": recipe.model_dump()}
