"""A test `Updater` whose models are lookup tables, so that each token's log-probability is a separate parameter.

Every token has a unique ID, which indexes the tables. The optimizer is plain gradient descent.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from quorum.configs.schema import LearnerSection
from quorum.learner.batching import StepFactors, StepSums, needs_reference, plan_step
from quorum.learner.update import LearnerModels, Updater
from quorum.types import TrainingBatch
from tests.support.builders import make_completion, make_group, make_prompt, make_receipt, make_scored
from tests.support.integration.learner_processes import make_config
from tests.support.learner.objective_reference import World

PROMPT = (10_000, 10_001)
RATE = 5.0
"""The learning rate. It moves log-probabilities by about 0.1, so that clipping takes effect in later updates."""


class TableEngine:
    """A fake training engine that runs gradient descent on one table and records the gradients."""

    world_size = 1
    device = torch.device("cpu")

    def __init__(self, table: Tensor) -> None:
        self.table, self.gradients = table, []

    @contextlib.contextmanager
    def accumulation(self) -> Iterator[None]:
        yield

    def backward(self, loss: Tensor, *, is_last: bool) -> None:
        if loss.requires_grad:
            loss.backward()

    def has_finite_gradient(self) -> bool:
        return bool(self.table.grad.isfinite().all())

    def sample_masters(self) -> Tensor:
        return self.table.detach().clone()

    def release(self) -> None:
        pass

    def discard(self) -> None:
        self.table.grad = None

    def step(self, learning_rate: float) -> float:
        gradient = self.table.grad.clone()
        self.gradients.append(gradient.numpy())
        self.table.data -= learning_rate * gradient
        self.table.grad = None
        return float(gradient.norm())


class TableLearner:
    """A single learner rank that uses lookup tables instead of neural networks."""

    def __init__(self, world: World, section: LearnerSection, *, has_policy_pass: bool = True) -> None:
        self.world = world
        self.logprobs = torch.tensor(world.policy, dtype=torch.float64, requires_grad=True)
        self.entropies = torch.tensor(world.entropies, dtype=torch.float64, requires_grad=True)
        self.values = torch.tensor(world.values, dtype=torch.float64, requires_grad=True)
        self.engine, self.critic_engine = TableEngine(self.logprobs), TableEngine(self.values)
        reference = torch.tensor(world.reference, dtype=torch.float64)
        models = LearnerModels(torch.nn.Identity(), self.engine, self._policy)  # type: ignore[arg-type]
        if needs_reference(section.kl):
            models = replace(models, reference=lambda b: (reference[_tokens(b)],))
        if section.algorithm.name == "ppo":
            models = replace(models, critic_engine=self.critic_engine, critic=lambda b: (self.values[_tokens(b)],))
        rates = {"learning_rate": RATE, "critic": section.critic.model_copy(update={"learning_rate": RATE})}
        made = make_config(Path("unused"), **section.model_copy(update=rates).model_dump())
        rollout = made.rollout.model_copy(update={"max_completion_tokens": world.limit})
        self.config = made.model_copy(update={"rollout": rollout})
        self.updater = Updater(models, self.config, lambda phase: None)
        self.updater.has_policy_pass = has_policy_pass

    def _policy(self, batch, want_entropy_gradient: bool = False) -> tuple[Tensor, Tensor]:
        entropies = self.entropies if want_entropy_gradient else self.entropies.detach()
        return self.logprobs[_tokens(batch)], entropies[_tokens(batch)]

    def step(self, max_tokens: int = 10_000, guard_factor: float = 1.0) -> StepSums:
        """Run the step's updates in micro-batches of at most `max_tokens` tokens."""
        section = self.config.learner.model_copy(update={"max_tokens_per_micro_batch": max_tokens})
        batch = batch_of(self.world)
        [orders] = plan_step(batch, self.config.model_copy(update={"learner": section}))
        return self.updater.run(replace(orders, factors=StepFactors(guard_factor)), dict(enumerate(batch.groups)))


def _tokens(batch) -> Tensor:
    return torch.from_numpy(np.asarray(batch.targets, dtype=np.int64))


def batch_of(world: World) -> TrainingBatch:
    """Convert a `World` to the training batch that the learner receives."""
    scored = []
    for group, has_kl in enumerate(world.has_kl):
        mine = [c for c in world.completions if c.group == group]
        completions = [
            make_completion(
                index,
                list(c.tokens),
                logprobs=world.rollout[list(c.tokens)].tolist(),
                finish_reason="length" if c.is_cut else "stop",
            )
            for index, c in enumerate(mine)
        ]
        made = make_group(completions, group_id=group, prompt=make_prompt(group, PROMPT))
        mask = [c.is_trained for c in mine]
        scored.append(make_scored(made, [c.reward for c in mine], train_mask=mask, kl_mask=has_kl))
    receipts = tuple(map(make_receipt, scored))
    return TrainingBatch(step=3, branch=0, groups=tuple(one.group for one in scored), receipts=receipts)
