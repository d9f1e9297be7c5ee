"""Counts the bytes that ZeRO exchanges between the learner's ranks."""

from __future__ import annotations

import math
from typing import NamedTuple

from quorum.configs.schema import RunConfig
from quorum.learner.batching import KL_SAMPLE_SHARE, needs_critic, needs_reference

from .memory import FLOAT, Sharded, sharded_policy
from .shape import ModelShape


class Traffic(NamedTuple):
    """The total size in bytes of the full tensors in each kind of collective operation."""

    gathered: float = 0.0
    reduce_scattered: float = 0.0
    all_reduced: float = 0.0

    def sent_bytes(self, num_ranks: int) -> float:
        """Return the bytes that each rank of a ring sends. An all-reduce is a reduce-scatter and a gather."""
        return (1 - 1 / num_ranks) * (self.gathered + self.reduce_scattered + 2 * self.all_reduced)


def step_traffic(config: RunConfig, shape: ModelShape, micro_batches: int) -> Traffic:
    """Count the traffic of a step in which each rank runs `micro_batches` micro-batches per update."""
    section = config.learner
    before = micro_batches * (needs_reference(section.kl) + config.has_policy_pass)
    for_update_kl = section.epochs_per_step * math.ceil(KL_SAMPLE_SHARE * micro_batches)
    models = [_model_traffic(sharded_policy(config, shape), micro_batches, before + for_update_kl)]
    if needs_critic(section):
        models.append(_model_traffic(Sharded(section, shape.num_parameters), micro_batches, micro_batches))
    return Traffic(*(section.updates_per_step * sum(kind) for kind in zip(*models, strict=True)))


def _model_traffic(model: Sharded, micro_batches: int, forward_passes: int) -> Traffic:
    """Count one update of a model in all epochs, and `forward_passes` further passes without gradients."""
    stage, epochs = model.section.stage, model.section.epochs_per_step
    reductions = epochs * (1 if stage == 0 or model.is_reduced_late else micro_batches)
    gradients = reductions * FLOAT * model.trained
    if stage == 3:  # Every forward or backward pass gathers the weights.
        passes = 2 * epochs * micro_batches + forward_passes
        return Traffic(gathered=passes * model.weight * (model.trained + model.frozen), reduce_scattered=gradients)
    return Traffic(gathered=epochs * model.weight * model.trained if stage else 0.0, all_reduced=gradients)
