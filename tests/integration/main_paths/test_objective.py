"""Tests of the objective on real DeepSpeed ranks: against a float64 reference learner, and across failures and
restarts.
"""

from __future__ import annotations

import numpy as np
import pytest

torch = pytest.importorskip("torch")
pytest.importorskip("deepspeed")
pytest.importorskip("transformers")

from quorum.errors import LearnerError, NonFiniteLoss  # noqa: E402
from tests.support.builders import make_completion, make_group, make_prompt, make_scored  # noqa: E402
from tests.support.integration.learner_probes import BadGradientRank  # noqa: E402
from tests.support.integration.learner_processes import Ranks, make_batch, make_config  # noqa: E402
from tests.support.integration.plain_learner import PlainLearner  # noqa: E402
from tests.support.kinds import others  # noqa: E402

pytestmark = [pytest.mark.stack, pytest.mark.timeout(240)]

LIMIT = 10
CLOSE = {"clip_low": 0.02, "clip_high": 0.03, "dual_clip": 1.2}
CONFIGURATIONS = {
    "grpo, k3 in the loss, sequence mean": {
        "algorithm": "grpo",
        "kl": {"coefficient": 0.5, "place": "loss"},
        "aggregation": "sequence_mean",
    },
    "ppo with a critic": {
        "algorithm": {"name": "ppo", "options": {"discount": 0.9, "trace": 0.8}},
        "kl": {"coefficient": 0.1},
        "critic": {"learning_rate": 1e-3, "clip": 0.02},
        "updates_per_step": 4,
        "epochs_per_step": 2,
        "old_logprobs": "recompute",
    },
    "reinforce_pp, k2 in the reward": {
        "algorithm": {"name": "reinforce_pp", "options": {"discount": 0.9}},
        "kl": {"coefficient": 0.5, "estimator": "k2"},
        "old_logprobs": "recompute",
    },
    "gspo, 8 updates, the samplers' old ones": {
        "loss": {"name": "gspo", "options": {"clip_low": 0.05, "clip_high": 0.05}},
        "updates_per_step": 8,
        "epochs_per_step": 2,
    },
    "gspo, 8 updates, old ones recomputed": {
        "loss": {"name": "gspo", "options": {"clip_low": 0.005, "clip_high": 0.005}},
        "updates_per_step": 8,
        "epochs_per_step": 4,
        "old_logprobs": "recompute",
    },
    "dr_grpo, constant length, dual clip": {
        "algorithm": "dr_grpo",
        "aggregation": "sequence_constant",
        "loss": {"name": "ppo_clip", "options": CLOSE},
        "updates_per_step": 2,
    },
    "truncated importance": {
        "importance": {"mode": "truncate", "high": 1.05},
        "updates_per_step": 2,
        "old_logprobs": "recompute",
    },
    "an entropy bonus": {"entropy_coefficient": 0.5, "algorithm": "reinforce", "loss": "policy_gradient"},
    "kl_cov": {
        "covariance": {"mode": "kl", "share": 0.1},
        "algorithm": "reinforce_pp_baseline",
        "old_logprobs": "rollout",
        "updates_per_step": 2,
    },
}


QUICK = ("grpo, k3 in the loss, sequence mean", "ppo with a critic", "reinforce_pp, k2 in the reward")


def make_groups(seed: int = 0, num_groups: int = 4, k: int = 3, reward: float | None = None):
    """Return groups with completions of 1 to 8 tokens and near-uniform log-probabilities, like the random model's.

    One completion is not trained on, and one group has no KL penalty.
    """
    rng, groups = np.random.default_rng(seed), []
    for group_id in range(num_groups):
        completions = []
        for index in range(k):
            tokens = rng.integers(3, 60, int(rng.integers(1, 9))).tolist()
            logprobs = -np.log(64) + 0.15 * rng.normal(size=len(tokens))
            completions.append(make_completion(index, tokens, logprobs=logprobs.tolist()))
        prompt = make_prompt(group_id, rng.integers(3, 60, int(rng.integers(2, 6))).tolist())
        rewards = [reward] * k if reward is not None else [1.0, 0.0, *rng.normal(size=k - 2)]
        mask = [not (group_id == 1 and index == 0) for index in range(k)]
        group = make_group(completions, group_id=group_id, prompt=prompt)
        groups.append(make_scored(group, rewards, train_mask=mask, kl_mask=group_id != 2))
    return groups


def config_for(model, **learner):
    made = make_config(model, **{"learning_rate": 1e-3, "max_grad_norm": 0.5, **learner})
    made = made.model_copy(update={"rollout": made.rollout.model_copy(update={"max_completion_tokens": LIMIT})})
    assert made.learner.problems(top_p=1.0) == []
    return made


@pytest.mark.parametrize(("num_ranks", "zero_stage", "max_tokens"), [(2, 2, 20), *others((1, 0, 10_000))])
@pytest.mark.parametrize("name", [*QUICK, *others(*(name for name in CONFIGURATIONS if name not in QUICK))])
def test_real_ranks_agree_with_a_plain_learner_over_two_steps(model, tmp_path, name, num_ranks, zero_stage, max_tokens):
    """Compare losses, gradient norms and weights, for 2 ranks with small micro-batches and 1 rank with large ones."""
    config = config_for(model, **CONFIGURATIONS[name])
    plain = PlainLearner(model, config.learner, LIMIT)
    before = plain.weights().clone()
    wanted = [plain.step(make_groups(seed)) for seed in range(2)]
    config = config_for(model, num_ranks=num_ranks, zero_stage=zero_stage, **CONFIGURATIONS[name])
    with Ranks(config) as ranks:
        sums = [ranks.step(make_batch(make_groups(seed), seed), max_tokens) for seed in range(2)]
        weights = ranks.weights(tmp_path / "model")
    for found, expected in zip(sums, wanted, strict=True):
        assert found.num_updates == config.learner.updates_per_step
        assert found.loss == pytest.approx(expected.loss, rel=1e-4, abs=1e-6)
        assert found.grad_norm == pytest.approx(expected.grad_norm, rel=1e-4)
        assert found.mean("value_loss") == pytest.approx(expected.value_loss, rel=1e-4)
    assert sums[-1].sums["clipped"] > 0 or not config.learner.loss.options, "the bounds are not reached"
    assert sums[-1].sums["value_clipped"] > 0 or name != "ppo with a critic"
    assert float((weights - plain.weights()).norm() / (plain.weights() - before).norm()) <= 1e-3


def train(config, batches, directory):
    """Train on the batches, and return each step's statistics and the final weights."""
    with Ranks(config) as ranks:
        return [ranks.step(batch) for batch in batches], ranks.weights(directory)


INFINITE = [np.inf, 0.0]
"""Rewards that make the loss non-finite."""
HUGE = [1.6e38, -1.6e38]
"""Rewards that give a loss of 0 but a non-finite gradient. The advantages of 3.2e38 still fit in float32."""


def bad_group(rewards, group_id=77):
    return make_scored(make_group([[5, 6], [7, 8]], group_id=group_id), rewards)


def bad_batch(rewards):
    return make_batch([bad_group(rewards)])


@pytest.mark.slow
@pytest.mark.parametrize(("zero_stage", "num_ranks"), [(2, 2), (3, 3), (0, 2), (1, 2)])
def test_a_skipped_update_leaves_weights_and_optimizer_as_they_were_on_all_ranks(
    model, tmp_path, zero_stage, num_ranks
):
    """The next step is bitwise identical to one without the skipped update, including the learning rate schedule.

    With three ranks, the shards contain padding.
    """
    config = config_for(model, zero_stage=zero_stage, num_ranks=num_ranks, non_finite="skip", warmup_steps=4)
    good = [make_batch(make_groups(seed), seed) for seed in range(2)]
    _, wanted = train(config, good, tmp_path / "wanted")
    sums, found = train(config, [good[0], bad_batch(INFINITE), bad_batch(HUGE), good[1]], tmp_path / "found")
    assert [(s.num_updates, s.num_skipped) for s in sums] == [(1, 0), (0, 1), (0, 1), (1, 0)]
    assert torch.equal(wanted, found)


@pytest.mark.slow
@pytest.mark.parametrize("offload", ["none", "optimizer"])
def test_non_finite_policy_gradient_also_skips_the_critic_step(model, tmp_path, offload):
    settings = {"algorithm": "ppo", "critic": {"learning_rate": 1e-3}, "offload": offload}
    config = config_for(model, non_finite="skip", **settings)
    first, second, third = [make_batch(make_groups(seed), seed) for seed in range(3)]
    expected, wanted = train(config, [first, third], tmp_path / "wanted")
    with Ranks(config, BadGradientRank) as ranks:
        ranks.step(first)
        ranks.all("spoil", True)
        skipped = ranks.step(second)
        ranks.all("spoil", False)
        found = ranks.step(third)
        weights = ranks.weights(tmp_path / "found")
    assert (skipped.num_updates, skipped.num_skipped) == (0, 1)
    assert repr(found) == repr(expected[1])
    assert torch.equal(wanted, weights)


def test_within_a_step_only_the_update_that_is_not_finite_is_skipped(model):
    """The second of two updates contains the group with the infinite reward."""
    groups = [make_groups()[0], bad_group(INFINITE)]
    with Ranks(config_for(model, updates_per_step=2, non_finite="skip")) as ranks:
        sums = ranks.step(make_batch(groups))
    assert (sums.num_updates, sums.num_skipped, sums.left_out) == (1, 1, (1,))
    assert sums.num_tokens == sum(len(c.token_ids) for c in groups[0].group.completions)
    assert np.isfinite([sums.loss, sums.grad_norm, *sums.sums.values()]).all()


@pytest.mark.parametrize("rewards", [INFINITE, HUGE])
def test_stopping_names_the_groups_of_the_update(model, rewards):
    """An infinite loss names only its own group. A non-finite gradient names all groups of the update."""
    groups = [*make_groups(num_groups=2), bad_group(rewards)]
    with Ranks(config_for(model)) as ranks:
        with pytest.raises(NonFiniteLoss) as caught:
            ranks.step(make_batch(groups))
        with pytest.raises(NonFiniteLoss):
            ranks.answer(1, "step")
    assert "in the update on groups 0, 1, 77; the optimizer step was skipped" in str(caught.value)
    assert ("groups 77)" in str(caught.value)) == (rewards is INFINITE)
    assert str(caught.value).count("step was skipped") == 1


def test_nan_sampler_logprobs_end_the_run_even_if_bad_updates_are_skipped(model):
    """The loss stays finite, because it does not use these log-probabilities."""
    group = make_groups()[0]
    group.group.completions[0].rollout_logprobs[0] = np.nan
    with Ranks(config_for(model, non_finite="skip", kl={"coefficient": 0.1})) as ranks:
        with pytest.raises(LearnerError, match="rollout.dtype"):
            ranks.step(make_batch([group]))
        with pytest.raises(LearnerError):
            ranks.answer(1, "step")


@pytest.mark.slow
@pytest.mark.parametrize("zero_stage", [2, 3])
def test_a_critic_and_an_adaptive_coefficient_continue_from_a_checkpoint_bit_for_bit(model, tmp_path, zero_stage):
    """Compare the weights and all statistics, including the critic's loss, the KL and the KL coefficient."""
    kl = {"coefficient": 0.1, "target": 1e-4, "horizon": 20}
    settings = {"algorithm": "ppo", "kl": kl, "updates_per_step": 2, "critic": {"learning_rate": 1e-3}}
    config = config_for(model, zero_stage=zero_stage, warmup_steps=5, **settings)
    batches = [make_batch(make_groups(seed), seed) for seed in range(4)]
    with Ranks(config) as ranks:
        for batch in batches[:2]:
            ranks.step(batch)
        ranks.save(tmp_path, {"step": 2})
        unbroken = [ranks.step(batch) for batch in batches[2:]], ranks.weights(tmp_path / "unbroken")
    with Ranks(config) as ranks:
        assert ranks.all("load", str(tmp_path)) == [{"step": 2}] * 2
        resumed = [ranks.step(batch) for batch in batches[2:]], ranks.weights(tmp_path / "resumed")
    assert repr(unbroken[0]) == repr(resumed[0])
    assert torch.equal(unbroken[1], resumed[1])
    coefficients = [sums.kl_coefficient for sums in resumed[0]]
    assert len({0.1, *coefficients}) == 3
