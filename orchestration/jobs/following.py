"""Follows a job's log, and resubmits a job whose node was lost."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, TypeVar

from quorum.errors import QuorumError, ResourceError

from .client import Job, Jobs, Submission

T = TypeVar("T")


LOOK_SECONDS = 1.0
MAX_LOG_TIME_FRACTION = 0.1
"""The largest fraction of its time that a command such as `quorum logs --follow` spends downloading a job's log.

Ray always returns the whole log, so the client polls less often as the log grows.
"""
SILENT_SECONDS = 300.0
"""How long the cluster may be unreachable before the client gives up. The job itself may keep running."""
Write = Callable[[str], None]


class OutageTolerantCaller:
    """Sends repeated requests to a cluster and tolerates outages of up to `SILENT_SECONDS`."""

    def __init__(self, advice: str) -> None:
        """Create a caller. `advice` tells the user what to do, and ends the error message if the cluster stays down."""
        self._advice, self._answered_at = advice, time.monotonic()

    def ask(self, question: Callable[[], T]) -> T | None:
        """Call `question`, which queries the cluster. Return its result, or None if the cluster is unreachable.

        Raises:
            ResourceError: No call has succeeded for `SILENT_SECONDS`.
        """
        try:
            answer = question()
        except ResourceError as exc:
            if time.monotonic() - self._answered_at > SILENT_SECONDS:
                raise ResourceError(
                    f"The cluster has been unreachable for {SILENT_SECONDS:g} s ({exc}); {self._advice}"
                ) from exc
            return None
        self._answered_at = time.monotonic()
        return answer


def follow(jobs: Jobs, job: Job, write: Write, *, resubmit: Submission | None = None) -> Job:
    """Pass a job's log to `write` as it grows, until the job ends.

    If the job's node dies and `resubmit` is given, that submission is sent as a replacement, and its log is followed
    next. The job is replaced at most `resubmit.retries` times.

    Returns:
        The final state of the last job.

    Raises:
        ResourceError: The cluster was unreachable for `SILENT_SECONDS`. The job may still be running.
    """
    num_left = resubmit.retries if resubmit is not None else 0
    while True:
        ended = _stream_log(jobs, job, write)
        if not ended.is_lost or resubmit is None or not num_left:
            return ended
        num_left -= 1
        job = _resubmit(jobs, ended, replace(resubmit, again=True))
        write(
            f"quorum: job {ended.id} was lost ({_loss_reason(ended)}) and was submitted again as {job.id}. "
            f"It resumes from the last checkpoint in {job.run}. Resubmissions left: {num_left}.\n"
        )


def run_command_as_job(
    jobs: Jobs,
    words: Sequence[str],
    write: Write,
    *,
    label: str,
    working_dir: Path | None,
    runtime_env: Mapping[str, Any] | None = None,
    named_paths: Sequence[str] = (),
) -> Job:
    """Run a `quorum` command with the arguments `words` as a Ray job, and return the finished job.

    The job's log is passed to `write` as it grows. Ctrl-C stops the job, because the job has no run name by which the
    user could stop it later.
    """
    job = jobs.submit_command(words, label, working_dir, runtime_env or {}, named_paths)
    try:
        return follow(jobs, job, write)
    except KeyboardInterrupt:
        jobs.stop(job.id)
        raise


def _resubmit(jobs: Jobs, lost: Job, wanted: Submission) -> Job:
    """Submit `wanted` in place of a job that died with its node, and return the new job.

    If the run already has a newer job, return that job instead. This happens if another client resubmitted the run, or
    if an earlier request succeeded but its response was lost. Raise ResourceError if the cluster stays unreachable.
    """
    line = OutageTolerantCaller(
        f"job {lost.id} was lost ({_loss_reason(lost)}). Continue with `quorum resume {lost.name}`."
    )

    def later() -> Job:
        known = [job for job in jobs.all() if job.name == lost.name and job.number > lost.number]
        return known[-1] if known else jobs.submit(wanted)

    while (job := line.ask(later)) is None:
        time.sleep(LOOK_SECONDS)
    return job


def _stream_log(jobs: Jobs, job: Job, write: Write) -> Job:
    """Pass new log text to `write` until the job ends, and return the job's final state."""
    command = f"quorum logs {job.name}" if job.name else f"ray job logs {job.id}"
    line = OutageTolerantCaller(f"job {job.id} may still be running. Check it with `{command} --follow`.")
    num_seen, next_look = 0, 0.0
    while True:
        now = line.ask(lambda: jobs.job(job.id))
        began = time.monotonic()
        if began >= next_look or (now is not None and not now.is_live):
            with suppress(QuorumError):  # The log's node may be gone or slow. The job's state decides when to stop.
                text = jobs.log(job.id)
                write(text[num_seen:])
                num_seen = max(num_seen, len(text))
            next_look = time.monotonic() + max(LOOK_SECONDS, (time.monotonic() - began) / MAX_LOG_TIME_FRACTION)
        if now is not None and not now.is_live:
            return now
        time.sleep(LOOK_SECONDS)


def _loss_reason(job: Job) -> str:
    return job.error or f"exit code {job.code}"
