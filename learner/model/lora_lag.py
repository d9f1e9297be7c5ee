"""Estimates how many steps pass before LoRA training has an effect on samplers that use 16-bit weights.

The learner keeps the adapters separate from the base weights, so even a tiny update changes its output. Samplers
instead receive the base weights plus the adapters, rounded to `rollout.dtype`. A 16-bit base weight plus a tiny change
rounds back to the same base weight. The samplers therefore stay close to the base model until the change has grown.

This module does not import torch.
"""

from __future__ import annotations

import math

from quorum.configs.schema import RunConfig

HALF_KEPT_CHANGE = {"bfloat16": 2e-5, "float16": 2.5e-6}
"""For each 16-bit dtype, how large a weight update must be for half of it to survive rounding to that dtype.

The size of an update is its root mean square over a weight matrix. The values assume that the base weights have a
standard deviation of 0.02.
"""
TOLERATED_STEPS = 10
"""The number of steps by which 16-bit samplers may lag behind LoRA training before the user gets a warning.

The lag arises because small updates are rounded away when the adapters are merged into 16-bit weights.
"""
TYPICAL_HIDDEN_SIZE = 4096


def estimate_lag_steps(config: RunConfig, hidden_size: int = TYPICAL_HIDDEN_SIZE) -> float:
    """Estimate how many training steps pass before the samplers see half of the weight change that LoRA has learned.

    Samplers round the merged weights to 16 bits, which erases small changes. The real number of steps is likely higher,
    because the estimate assumes that every update moves the adapter as far as the learning rate allows.

    The result is 0 if the run trains no adapters, its samplers use float32, or the merge is dithered.
    """
    learner, lora = config.learner, config.learner.lora
    threshold = HALF_KEPT_CHANGE.get(config.rollout.dtype)
    if threshold is None or not lora.rank or not learner.learning_rate or config.run.mode != "train":
        return 0.0
    if config.dithers_merges:
        return 0.0
    # peft initializes A uniformly with variance 1 / (3 * inputs), and an entry of B A is a sum of `rank` products.
    change_per_update = lora.alpha / lora.rank * learner.learning_rate * math.sqrt(lora.rank / (3 * hidden_size))
    return threshold / (change_per_update * learner.updates_per_step)


def rounding_warning(config: RunConfig, hidden_size: int = TYPICAL_HIDDEN_SIZE) -> str | None:
    """Return a warning if rounding would hide LoRA updates from the samplers for more than `TOLERATED_STEPS` steps.

    Otherwise, return None.
    """
    steps, learning_rate = estimate_lag_steps(config, hidden_size), config.learner.learning_rate
    if steps <= TOLERATED_STEPS:
        return None
    sufficient = 1.05 * learning_rate * steps / TOLERATED_STEPS  # The factor covers rounding to two digits.
    dither = "learner.dither=true, or set " if config.rollout.dtype == "bfloat16" else ""
    return (
        f"Samplers receive the LoRA adapters merged into {config.rollout.dtype} weights, which rounds small updates "
        f"away. With learner.learning_rate={learning_rate:g}, they will have less than half of the learned change for "
        f"about the first {steps:.0f} steps or longer (estimated for 16-bit base weights and hidden size "
        f"{hidden_size}). Set {dither}learner.learning_rate to {sufficient:.1e} or more, or set rollout.dtype=float32."
    )
