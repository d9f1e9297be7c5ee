"""Turns the errors of a failed call to the learner ranks into the one error that explains the failure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

from quorum.errors import (
    FailureKind,
    LearnerOutOfMemory,
    QuorumError,
    RankFailure,
    first_line,
    was_killed,
)
from quorum.host.device_failures import classify, find_crash

READ_SECONDS = 20.0
"""Timeout for reading a dead rank's output on another node."""
READ_BYTES = 1 << 18
"""The number of bytes at the end of a dead rank's output that are searched for a crash report."""


def explain_failure(
    errors: Mapping[int, Exception], phase: str, pids: Sequence[int], output_files: Sequence[tuple[str, str]]
) -> QuorumError:
    """Return the error that best explains why a call to the ranks failed.

    When one rank dies, the other ranks' collectives fail too. A death is therefore reported in preference to other
    errors.

    Args:
        errors: Ray's error for each rank that failed.
        phase: a description of the call.
        pids: each rank's process ID. The list is empty until the ranks are placed.
        output_files: each rank's node ID and the path of its standard error. The list may be empty too.
    """
    import ray

    def of_type(kind: type[Exception]) -> dict[int, Exception]:
        return {rank: error for rank, error in errors.items() if isinstance(error, kind)}

    if starved := of_type(ray.exceptions.OutOfMemoryError):
        names, first = " and ".join(f"rank {rank}" for rank in starved), next(iter(starved.values()))
        return LearnerOutOfMemory(f"learner {names} ran out of memory during {phase} ({first_line(first)})")
    if dead := of_type(ray.exceptions.RayActorError):
        names = " and ".join(f"rank {rank} (pid {pids[rank] if pids else None})" for rank in dead)
        crashes = [find_crash(_read_output(*output_files[rank])) if output_files else None for rank in dead]
        if all(crashes):  # If one rank was killed, NCCL may have aborted the others.
            return RankFailure(f"learner {names} crashed during {phase}: {crashes[0]}").of_kind(FailureKind.DEVICE)
        death = RankFailure(f"learner {names} died during {phase}: {first_line(next(iter(dead.values())))}")
        return death.of_kind(FailureKind.KILLED if all(map(was_killed, dead.values())) else FailureKind.OTHER)
    causes = {rank: getattr(error, "cause", error) for rank, error in errors.items()}
    if own := [cause for cause in causes.values() if isinstance(cause, QuorumError)]:
        return own[0]
    messages = {rank: f"{type(cause).__name__}: {cause}" for rank, cause in causes.items()}
    on_device = [rank for rank, text in messages.items() if classify(text, str(errors[rank])).is_device_failure]
    rank = (on_device or list(messages))[0]
    failure = RankFailure(f"learner rank {rank} failed during {phase}: {messages[rank]}")
    return failure.of_kind(FailureKind.DEVICE if on_device else FailureKind.OTHER)


def _read_output(node_id: str, path: str) -> str:
    """Return the end of the file `path` on a Ray node. The result is empty if the node or the file is gone."""
    import ray
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

    if node_id == ray.get_runtime_context().get_node_id():
        return _tail(path)
    there = NodeAffinitySchedulingStrategy(node_id=node_id, soft=False)
    task = ray.remote(num_cpus=0, max_retries=0, scheduling_strategy=there)(_tail)
    try:
        return ray.get(task.remote(path), timeout=READ_SECONDS)
    except ray.exceptions.RayError:
        return ""


def _tail(path: str) -> str:
    if not Path(path).is_file():
        return ""
    with open(path, "rb") as file:
        file.seek(max(0, Path(path).stat().st_size - READ_BYTES))
        return file.read().decode(errors="replace")
