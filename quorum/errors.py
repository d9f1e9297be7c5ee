"""Quorum's exception hierarchy, its exit codes, and helpers that format errors and translate Ray's exceptions.

    QuorumError
    |-- ConfigError            invalid configuration or command line (exit 2)
    |   `-- NotTheOwner          another run or directory owns the remote copy (defined in remote_owner.py)
    |-- DataError              unusable prompts, model directory or ground-truth answers (exit 3)
    |   `-- NothingToLearn       almost no answers could be extracted from a run's first completions
    |-- ResourceError          too few CPUs, GPUs, disk space or ports, or another startup failure (exit 4)
    |-- StageError             a pipeline stage failed during the run (exit 5, checkpoint kept)
    |   |-- RolloutError
    |   |   |-- EngineTimeout      a sampler made no progress within its timeout
    |   |   `-- EngineDied         a sampler's engine or actor died
    |   |-- VotingError
    |   |-- WeightSyncError
    |   |   |-- StaleSamplerError
    |   |   `-- TransferAborted    another member of a weight transfer failed (defined in wire.py)
    |   |-- LearnerError
    |   |   |-- NonFiniteLoss
    |   |   |-- RankFailure        a learner rank died, failed or stalled; the ranks can be restarted
    |   |   `-- LearnerOutOfMemory an update ran out of memory; a smaller micro-batch may fit
    |   `-- StorageError           a write failed, for example on a full disk; earlier writes are kept
    |-- StoppedByGuard         the collapse guard stopped the run (exit 6, checkpoint saved)
    `-- Interrupted            Ctrl-C or SIGTERM (exit 130 / 143, checkpoint saved)

Each message states the problem, the offending value and the fix. Errors cross process boundaries, so every class must
be picklable. Each class therefore stores its constructor's arguments in `args`.
"""

from __future__ import annotations

import difflib
import re
import signal
from collections.abc import Iterable, Sequence
from enum import Enum, auto
from typing import Self

KILLED_FOR_MEMORY = "killed for memory"
"""Text that Quorum puts into an error message if Ray killed a process because its node ran out of memory."""
_USED = re.compile(r"running low on memory.*? was ([\d.]+)GB used / ([\d.]+)GB", re.DOTALL)
_USER = re.compile(r"^\d+\t([\d.]+)\t(?:ray::)?(\S+)", re.MULTILINE)
_NUM_USERS = 4


def _summarize_oom_kill(error: BaseException | None) -> str | None:
    """Condense Ray's long report of an out-of-memory kill into one line. Return None for any other error."""
    text = str(error)
    if (used := _USED.search(text)) is None:
        return None
    users = ", ".join(f"{name} {size}" for size, name in _USER.findall(text)[:_NUM_USERS])
    return f"{KILLED_FOR_MEMORY}: {used[1]} of {used[2]} GiB were in use, most by {users or 'unknown processes'}"


# Text in Ray's error message for an actor whose constructor failed.
_CREATION_FAILED = "error raised in its creation task"


def first_line(error: BaseException) -> str:
    """Return the first non-empty line of an exception's message, or the exception's type name if it has no message."""
    if (death := _summarize_oom_kill(error)) is not None:
        return death
    if _CREATION_FAILED in str(error):  # the constructor's traceback follows, with the cause on its last line
        return last_line(error)
    return next((line.strip() for line in str(error).splitlines() if line.strip()), type(error).__name__)


def last_line(error: BaseException | None) -> str:
    """Return the last line of an exception's message.

    Ray's error messages contain a traceback, and their last line states the actual cause.
    """
    if (death := _summarize_oom_kill(error)) is not None:
        return death
    lines = [line.strip() for line in str(error).splitlines() if line.strip()]
    return lines[-1][:300] if lines else type(error).__name__


def one_line(error: BaseException) -> str:
    """Return an exception's full message on one line, or the exception's type name if it has no message."""
    return " ".join(str(error).split()) or type(error).__name__


def join_names(names: Sequence[str], most: int = 8) -> str:
    """Join up to `most` names with commas, adding "and N more" for the rest."""
    more = f" and {len(names) - most:,} more" if len(names) > most else ""
    return f"{', '.join(names[:most])}{more}"


def nearest(name: str, candidates: Iterable[str], cutoff: float = 0.6) -> str | None:
    """Return the candidate most similar to a mistyped name, or None if no similarity reaches `cutoff`."""
    matches = difflib.get_close_matches(name, list(candidates), n=1, cutoff=cutoff)
    return matches[0] if matches else None


class FailureKind(Enum):
    """The cause of a worker's failure, as far as recovery depends on it. The code that raises an error sets it."""

    DEVICE = auto()
    """GPU code raised an error or hung, or native code crashed."""
    ENGINE_MEMORY = auto()
    """An engine could not get or release its share of a GPU's memory."""
    ENGINE_START = auto()
    """An engine did not start, for a cause that no other kind describes."""
    START_TIMEOUT = auto()
    """A worker without a GPU did not start in time."""
    GPU_START_TIMEOUT = auto()
    """A worker on a GPU did not start in time. The cause may be slow storage, or a hang in GPU code."""
    KILLED = auto()
    """A worker's process or node ended without reporting an error."""
    OTHER = auto()

    @classmethod
    def start_timeout(cls, device: str) -> FailureKind:
        """Return the kind of a start timeout on `device`, which is "cpu" or "cuda"."""
        return cls.GPU_START_TIMEOUT if device == "cuda" else cls.START_TIMEOUT

    @property
    def is_device_failure(self) -> bool:
        """Whether the failure points to the GPU or to the code that runs on it."""
        return self in (FailureKind.DEVICE, FailureKind.ENGINE_MEMORY)

    @property
    def is_start_timeout(self) -> bool:
        """Whether a worker did not start in time, on any device."""
        return self in (FailureKind.START_TIMEOUT, FailureKind.GPU_START_TIMEOUT)


class QuorumError(Exception):
    """Base class of all errors that Quorum raises deliberately."""

    exit_code = 1
    kind = FailureKind.OTHER

    def of_kind(self, kind: FailureKind) -> Self:
        """Classify this error, and return it."""
        self.kind = kind
        return self


class ConfigError(QuorumError):
    """The configuration or command line is invalid. `problems` lists all problems that were found."""

    exit_code = 2

    def __init__(self, problems: list[str] | tuple[str, ...] | str) -> None:
        self.problems = (problems,) if isinstance(problems, str) else tuple(problems)
        super().__init__(self.problems)

    def __str__(self) -> str:
        if len(self.problems) == 1:
            return self.problems[0]
        return f"{len(self.problems)} problems:\n" + "\n".join(f"  - {problem}" for problem in self.problems)


class DataError(QuorumError):
    """The prompts, the ground-truth answers or the model directory cannot be used."""

    exit_code = 3


class NothingToLearn(DataError):
    """The run stopped early because the model's first completions have too few answers or majorities to train on."""


class ResourceError(QuorumError):
    """The machine or cluster lacks the resources for the run, or a component cannot start."""

    exit_code = 4


class StageError(QuorumError):
    """Rollout, voting, learning or another stage failed during the run.

    The completions generated so far and the last checkpoint are kept.
    """

    exit_code = 5


class RolloutError(StageError):
    """The samplers (rollout workers) could not generate a prompt's completions."""


class EngineTimeout(RolloutError):
    """A sampler made no progress within its timeout."""


class EngineDied(RolloutError):
    """A sampler's inference engine or Ray actor died."""


class VotingError(StageError):
    """A voting worker failed."""


class WeightSyncError(StageError):
    """New policy weights did not reach every sampler."""


class StaleSamplerError(WeightSyncError):
    """A sampler has a different version of the policy weights than a generation request requires."""

    def __init__(self, sampler_id: str, held: int, required: int) -> None:
        super().__init__(sampler_id, held, required)
        self.sampler_id, self.held, self.required = sampler_id, held, required

    def __str__(self) -> str:
        return (
            f"sampler {self.sampler_id} holds policy version {self.held}, the request needs {self.required}; "
            "the last weight sync did not finish on it"
        )


class LearnerError(StageError):
    """A learner rank failed."""


class NonFiniteLoss(LearnerError):
    """The loss or gradient is NaN or infinite, so the optimizer step was skipped."""


class RankFailure(LearnerError):
    """A learner rank died, stalled or failed unexpectedly. The ranks can be restarted from the last checkpoint."""


class LearnerOutOfMemory(LearnerError):
    """A learner rank ran out of memory during an update. A smaller `learner.max_tokens_per_micro_batch` may fit."""

    has_kept_layers = False
    """Whether the rank had turned activation checkpointing off for some layers, to use its spare memory."""


class StorageError(StageError):
    """A write to the run directory failed. Earlier writes are kept."""


class StoppedByGuard(QuorumError):
    """The collapse guard saved a checkpoint and stopped the run."""

    exit_code = 6

    def __init__(self, message: str, best_step: int) -> None:
        """Create the error.

        `best_step` is the step of the checkpoint with the highest estimated accuracy. Step 0 is the base model.
        """
        super().__init__(message, best_step)
        self.message, self.best_step = message, best_step

    def __str__(self) -> str:
        return self.message


class Interrupted(QuorumError):
    """A signal such as Ctrl-C or SIGTERM stopped the run. A checkpoint is saved first if any step has finished."""

    def __init__(self, signum: int, way_on: str | None = None, *, has_saved: bool = True) -> None:
        """Create the error for the signal number `signum`.

        `way_on` is the shell command that the user can run to resume training. `has_saved` says whether a checkpoint
        exists.
        """
        super().__init__(signum, way_on)
        self.signum, self.way_on, self.has_saved = signum, way_on, has_saved

    @property
    def exit_code(self) -> int:  # type: ignore[override]
        return 128 + self.signum

    def __str__(self) -> str:
        way_on = f"; continue with `{self.way_on}`" if self.way_on else ""
        when = "" if self.has_saved else " before the first step finished, so there is no checkpoint yet"
        return f"stopped by {signal.Signals(self.signum).name}{when}{way_on}"


def translate(exc: BaseException, who: str, default: type[QuorumError]) -> QuorumError:
    """Convert a Ray exception from a remote call into a Quorum error. `who` names the actor in the message.

    If the actor raised a Quorum error, the result has the same class. If the actor or its node died, the result is an
    `EngineDied`. Any other failure becomes an error of the class `default`.
    """
    cause = getattr(exc, "cause", None)
    if isinstance(cause, StaleSamplerError):
        return cause
    if isinstance(cause, StageError):
        return type(cause)(f"{who}: {cause}").of_kind(cause.kind)
    if isinstance(cause, QuorumError):
        return cause
    if is_actor_death(exc):
        return EngineDied(f"{who} is gone: {first_line(exc)}")
    return default(f"{who} failed: {reason(exc)}")


def storage_error(exc: BaseException, what: str) -> StorageError:
    """Convert the exception from a failed Ray call that reads or writes saved completions into a StorageError.

    `what` describes the operation. The message has the form "could not WHAT: CAUSE".
    """
    cause = getattr(exc, "cause", None)
    return cause if isinstance(cause, StorageError) else StorageError(f"could not {what}: {last_line(exc)}")


def is_actor_death(exc: BaseException) -> bool:
    """Return whether a Ray call failed because its actor or node died, or an object that it needed was lost."""
    from ray import exceptions

    gone = (
        exceptions.RayActorError,
        exceptions.ObjectLostError,
        exceptions.NodeDiedError,
        exceptions.LocalRayletDiedError,
        exceptions.OutOfMemoryError,  # killed by Ray's memory monitor
    )
    return isinstance(exc, gone)


def was_killed(exc: BaseException) -> bool:
    """Return whether a Ray actor died for a reason other than its constructor's error or a lack of memory."""
    from ray import exceptions

    would_recur = getattr(exc, "actor_init_failed", False) or isinstance(exc, exceptions.OutOfMemoryError)
    return is_actor_death(exc) and not would_recur


def kind_of(exc: BaseException) -> FailureKind:
    """Return the kind of a Quorum error, which may be wrapped in the error of a Ray call."""
    cause = getattr(exc, "cause", None) or exc
    return cause.kind if isinstance(cause, QuorumError) else FailureKind.OTHER


def reason(exc: BaseException) -> str:
    """Return the cause of a failed Ray call on one line, using the actor's exception instead of Ray's wrapper."""
    return first_line(getattr(exc, "cause", None) or exc)
