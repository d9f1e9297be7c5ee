"""Decides how a run responds to a failure. `attempts.py` carries out the decision.

The sampler pool and the voting service replace single workers themselves. This module sees the failures that remain.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto

from quorum.configs.schema import RunConfig
from quorum.errors import FailureKind, LearnerError, LearnerOutOfMemory, QuorumError, RankFailure

FIRST_STEPS = 5
"""The number of steps after a start in which a device failure leads to safe mode.

Every GPU feature has run by then. The learner, for example, starts to fill its spare memory in the third step.
"""
RESTARTABLE = (RankFailure, LearnerOutOfMemory)
"""The errors after which the learner can restart while the other actors keep running.

A restart would not fix other errors, such as a damaged checkpoint, a non-finite loss or a full disk.
"""


class Phase(Enum):
    """The progress that the run has made with its current actors."""

    START = auto()
    FIRST_STEPS = auto()
    LATER = auto()


class Action(Enum):
    """A response to a failure. Each restart continues from the latest checkpoint."""

    STOP = auto()
    RESTART_LEARNER = auto()
    REDUCE_LEARNER_MEMORY = auto()
    """Restart the learner with settings that need less memory."""
    SAFE_MODE = auto()
    """Restart all actors in safe mode."""


@dataclass(frozen=True, slots=True)
class Situation:
    """The facts besides the error on which a response depends."""

    config: RunConfig
    phase: Phase
    can_halve_micro_batch: bool = True
    num_learner_restarts: int = 0
    """The number of learner restarts since the latest checkpoint."""


def choose_action(error: QuorumError, situation: Situation) -> Action:
    """Return the least response that may get the run past `error`."""
    config = situation.config
    may_restart = situation.phase is not Phase.START and situation.num_learner_restarts < config.learner.max_restarts
    if isinstance(error, LearnerError) and not config.learner.max_restarts:
        return Action.STOP
    if may_restart and can_reduce_memory(error, situation):
        return Action.REDUCE_LEARNER_MEMORY
    if error.kind is FailureKind.DEVICE and config.run.safe_mode == "auto" and situation.phase is not Phase.LATER:
        return Action.SAFE_MODE
    return Action.RESTART_LEARNER if may_restart and isinstance(error, RankFailure) else Action.STOP


def can_reduce_memory(error: QuorumError, situation: Situation) -> bool:
    """Return whether `error` is an out-of-memory error in training, and a setting that needs less memory is left."""
    if not isinstance(error, LearnerOutOfMemory) or situation.phase is Phase.START:
        return False
    return error.has_kept_layers or situation.can_halve_micro_batch


def advice(error: QuorumError, situation: Situation) -> list[str]:
    """Return notes for the user on an error that stops the run."""
    learner = situation.config.learner
    notes = []
    if isinstance(error, LearnerOutOfMemory) and not situation.can_halve_micro_batch:
        notes.append(
            f"The micro-batch budget was already halved, to {learner.max_tokens_per_micro_batch} tokens. Lower "
            "learner.max_tokens_per_micro_batch or rollout.max_completion_tokens, set "
            "learner.gradient_checkpointing=true, use learner.zero_stage=3 with learner.offload, or add learner ranks."
        )
    elif isinstance(error, RESTARTABLE) and situation.num_learner_restarts >= learner.max_restarts:
        notes.append(f"The learner has no restarts left (learner.max_restarts={learner.max_restarts}).")
    if error.kind is FailureKind.DEVICE and not situation.config.is_safe:
        notes.append("Resuming with run.safe_mode=always may avoid this failure.")
    return notes
