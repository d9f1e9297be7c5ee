"""Decides how a run responds to a failure. `attempts.py` carries out the decision.

The sampler pool and the voting service replace single workers themselves. This module sees the failures that remain.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto

from quorum.configs.run_sections import SafePart
from quorum.configs.schema import RunConfig
from quorum.errors import (
    FailureKind,
    LearnerError,
    LearnerOutOfMemory,
    QuorumError,
    RankFailure,
    RolloutError,
    WeightSyncError,
)

FIRST_STEPS = 5
"""The number of steps after a start in which a device failure leads to safe mode.

Every GPU feature has run by then. The learner, for example, starts to fill its spare memory in the third step.
"""
MAX_FULL_RESTARTS = 3
"""The number of times in a row that all actors restart because a voting worker was killed while it started."""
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
    RESTART_ALL = auto()
    SPLIT_SAMPLERS = auto()
    """Restart all actors, without the tensor parallelism that Quorum had chosen."""
    SAFE_LEARNER = auto()
    """Restart the learner in safe mode."""
    SAFE_ENGINE = auto()
    """Restart all actors, with engines that run eagerly."""
    SAFE_MEMORY = auto()
    """Restart all actors, with engines that take less GPU memory."""


SAFE_PARTS: dict[Action, SafePart] = {
    Action.SAFE_LEARNER: "learner",
    Action.SAFE_ENGINE: "engine",
    Action.SAFE_MEMORY: "memory",
}
"""The part of safe mode that each action turns on."""


@dataclass(frozen=True, slots=True)
class Response:
    """An action that the run has taken, and the kind of failure that caused it."""

    kind: FailureKind
    action: Action


@dataclass(frozen=True, slots=True)
class Situation:
    """The facts besides the error on which a response depends."""

    config: RunConfig
    phase: Phase
    can_halve_micro_batch: bool = True
    earlier: tuple[Response, ...] = ()
    """The responses to failures since the latest checkpoint."""
    can_split_samplers: bool = False
    can_start_recomputing: bool = False

    @property
    def num_learner_restarts(self) -> int:
        """The number of earlier responses that count towards `learner.max_restarts`."""
        return sum(one.action in (Action.RESTART_LEARNER, Action.REDUCE_LEARNER_MEMORY) for one in self.earlier)


def choose_action(error: QuorumError, situation: Situation) -> Action:
    """Return the least disruptive action that may let the run continue after `error`."""
    if isinstance(error, LearnerError):
        return _after_learner_failure(error, situation)
    if error.kind.is_start_timeout and Response(error.kind, Action.RESTART_ALL) not in situation.earlier:
        return Action.RESTART_ALL
    if error.kind is FailureKind.KILLED:
        num_restarts = situation.earlier.count(Response(error.kind, Action.RESTART_ALL))
        return Action.RESTART_ALL if num_restarts < MAX_FULL_RESTARTS else Action.STOP
    if situation.can_split_samplers and _may_be_tensor_parallelism(error, situation.phase):
        return Action.SPLIT_SAMPLERS
    return _safer_mode(error, situation) or Action.STOP


def _may_be_tensor_parallelism(error: QuorumError, phase: Phase) -> bool:
    """Return whether tensor parallelism may have caused `error`, which is not the learner's."""
    if phase is Phase.START:  # The cause need not be the device. For example, vLLM cannot split every model.
        has_engine_failed = error.kind in (FailureKind.ENGINE_START, FailureKind.GPU_START_TIMEOUT)
        return has_engine_failed or error.kind.is_device_failure or isinstance(error, RolloutError)
    return phase is Phase.FIRST_STEPS and (error.kind.is_device_failure or isinstance(error, WeightSyncError))


def _after_learner_failure(error: LearnerError, situation: Situation) -> Action:
    limit = situation.config.learner.max_restarts
    if not limit:
        return Action.STOP
    has_restarts = situation.num_learner_restarts < limit
    if has_restarts and can_reduce_memory(error, situation):
        return Action.REDUCE_LEARNER_MEMORY
    if error.kind.is_start_timeout and Response(error.kind, Action.RESTART_LEARNER) not in situation.earlier:
        return Action.RESTART_LEARNER if has_restarts else Action.STOP
    if safer := _safer_mode(error, situation):
        return safer
    # Ranks that have never started would fail in the same way again, unless they were killed.
    may_succeed = situation.phase is not Phase.START or error.kind is FailureKind.KILLED
    return Action.RESTART_LEARNER if has_restarts and may_succeed and isinstance(error, RankFailure) else Action.STOP


def _safer_mode(error: QuorumError, situation: Situation) -> Action | None:
    """Return the action that turns on a further part of safe mode, if one may help and is allowed."""
    if situation.phase is Phase.LATER or situation.config.run.safe_mode == "never":
        return None
    return next(iter(_untried_mitigations(error, situation.config)), None)


def _untried_mitigations(error: QuorumError, config: RunConfig) -> list[Action]:
    """Return the safe-mode actions that may avoid `error` and are not in use, with the most promising one first."""
    if isinstance(error, LearnerError):
        mitigations = {
            FailureKind.DEVICE: [Action.SAFE_LEARNER],
            FailureKind.GPU_START_TIMEOUT: [Action.SAFE_LEARNER],
            FailureKind.ENGINE_MEMORY: [Action.SAFE_MEMORY],
        }
    else:
        mitigations = {
            FailureKind.DEVICE: [Action.SAFE_ENGINE, Action.SAFE_MEMORY],
            FailureKind.GPU_START_TIMEOUT: [Action.SAFE_ENGINE],
            FailureKind.ENGINE_MEMORY: [Action.SAFE_MEMORY, Action.SAFE_ENGINE],  # CUDA graphs take memory too.
        }
    return [action for action in mitigations.get(error.kind, []) if SAFE_PARTS[action] not in config.safe_parts]


def can_reduce_memory(error: QuorumError, situation: Situation) -> bool:
    """Return whether `error` is an out-of-memory error in training, and a setting that needs less memory is left."""
    if not isinstance(error, LearnerOutOfMemory) or situation.phase is Phase.START:
        return False
    return error.has_kept_layers or situation.can_start_recomputing or situation.can_halve_micro_batch


def advice(error: QuorumError, situation: Situation) -> list[str]:
    """Return notes for the user on an error that stops the run."""
    learner = situation.config.learner
    notes = []
    if any(one.action in SAFE_PARTS for one in situation.earlier):
        notes.append("The run has stored its safe mode. After you fix the cause, resume with run.safe_mode=auto.")
    if isinstance(error, LearnerOutOfMemory) and not situation.can_halve_micro_batch:
        notes.append(
            f"The micro-batch budget was already halved, to {learner.max_tokens_per_micro_batch} tokens. Lower "
            "learner.max_tokens_per_micro_batch or rollout.max_completion_tokens, set "
            "learner.gradient_checkpointing=true, use learner.zero_stage=3 with learner.offload, or add learner ranks."
        )
    elif isinstance(error, RESTARTABLE) and situation.num_learner_restarts >= learner.max_restarts:
        notes.append(f"The learner has no restarts left (learner.max_restarts={learner.max_restarts}).")
    if _untried_mitigations(error, situation.config):
        notes.append("Resuming with run.safe_mode=always may avoid this failure.")
    return notes
