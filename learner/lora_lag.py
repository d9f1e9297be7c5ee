"""Estimates how long samplers lag behind a LoRA learner because merged weights are rounded. Imports no torch.

The learner applies the adapters separately from the base weights. Samplers receive the sum, rounded to `rollout.dtype`.
Base weights that are stored in 16 bits are already representable, so a small change is rounded back to the old value.
"""

from __future__ import annotations

import math

from quorum.configs.schema import RunConfig

HALF_KEPT_CHANGE = {"bfloat16": 2e-5, "float16": 2.5e-6}
"""Root mean square of a weight change of which rounding keeps one half, by the samplers' dtype. The values hold for
base weights with a standard deviation of 0.02."""
TOLERATED_STEPS = 10
"""Longest estimated lag, in training steps, that causes no warning."""
TYPICAL_HIDDEN_SIZE = 4096


def estimate_lag_steps(config: RunConfig, hidden_size: int = TYPICAL_HIDDEN_SIZE) -> float:
    """Return the number of steps until the samplers' weights contain half of the adapters' change.

    The estimate is optimistic. It assumes that every update moves each entry of the adapter's matrix B by the full
    learning rate in the same direction. It is 0 if the run has no trained adapters or its samplers use float32.
    """
    learner, lora = config.learner, config.learner.lora
    threshold = HALF_KEPT_CHANGE.get(config.rollout.dtype)
    if threshold is None or not lora.rank or not learner.learning_rate or config.run.mode != "train":
        return 0.0
    # peft initializes A uniformly with variance 1 / (3 * inputs), and an entry of B A is a sum of `rank` products.
    change_per_update = lora.alpha / lora.rank * learner.learning_rate * math.sqrt(lora.rank / (3 * hidden_size))
    return threshold / (change_per_update * learner.updates_per_step)


def rounding_warning(config: RunConfig, hidden_size: int = TYPICAL_HIDDEN_SIZE) -> str | None:
    """Return a warning if the estimated lag exceeds `TOLERATED_STEPS`, and otherwise None."""
    steps, learning_rate = estimate_lag_steps(config, hidden_size), config.learner.learning_rate
    if steps <= TOLERATED_STEPS:
        return None
    sufficient = 1.05 * learning_rate * steps / TOLERATED_STEPS  # The factor covers rounding to two digits.
    return (
        f"Samplers receive the LoRA adapters merged into {config.rollout.dtype} weights, which rounds small updates "
        f"away. With learner.learning_rate={learning_rate:g}, they will have less than half of the learned change for "
        f"about the first {steps:.0f} steps or longer (estimated for 16-bit base weights and hidden size "
        f"{hidden_size}). Set learner.learning_rate to {sufficient:.1e} or more, or set rollout.dtype=float32."
    )
