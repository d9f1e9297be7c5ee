"""Lists the fixes for conflicts between settings that can be resolved in only one way."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from .learner_sections import LearnerSection

Fix = tuple[dict[str, Any], str]
"""Values by dotted name, and a reason that follows the word "because"."""


def possible_fixes(learner: LearnerSection, num_steps: int) -> Iterator[Fix]:
    """Yield each fix in the order in which it is tried, whether or not its conflict exists."""
    recompute = {"learner.old_logprobs": "recompute"}
    truncate = {"learner.importance.mode": "truncate"}
    off_policy = "the samplers' policy differs from the learner's"
    num_updates = num_steps * max(learner.updates_per_step, learner.epochs_per_step)
    yield {"learner.updates_per_step": learner.epochs_per_step}, "each epoch needs an update"
    yield recompute, "the other settings need the learner's own log-probabilities from before the update"
    yield truncate, off_policy
    yield truncate | recompute, off_policy
    yield {"learner.kl.place": "loss"}, "GRPO would amplify a KL penalty in the reward"
    yield {"learner.zero_stage": 3}, "only ZeRO-3 can offload the parameters"
    yield {"learner.decay_updates": num_updates}, "the learning rate should decay over the whole run"
