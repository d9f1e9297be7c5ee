"""Times one configuration in a child process, so that a crash or a hang ends only that trial."""

from __future__ import annotations

import os
import signal
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from multiprocessing.connection import Connection
from pathlib import Path

from quorum.configs.choices import Choice
from quorum.configs.sections import changed
from quorum.orchestration.setup.choosers.draft import COMPLETION
from quorum.orchestration.setup.resolve import resolve

from ..errors import QuorumError, StageError, one_line
from ..utils.signals import signals_postponed
from .harness import BenchProcess, training_loop
from .rehearsal import run_pilot
from .run import FIXED_SAMPLERS, check_undisturbed, without_side_effects
from .tune_speedup import UPDATES, Timing, timing_of

_WITHOUT_EVALUATION = ("evaluation.data=[]", "checkpoint.keep_best=0", "guard.on_warning=[]", "guard.on_alarm=[]")
STOP_SECONDS = 10.0
"""The time in which a trial may release its actors and withdraw its request for nodes, before it is killed."""


@dataclass(frozen=True, slots=True)
class TrialRequest:
    """A short training run to time."""

    source: str | None
    overrides: Sequence[str]
    run_dir: Path
    steps: int
    warm_up: int
    provisional: Sequence[Choice] = ()
    """The trial only runs the pilot if this is set. It returns the completion limit under its setting's name."""


def run_trial(request: TrialRequest, seconds: float) -> Timing:
    """Time a run, and end all of its processes. Its output goes to a log file next to its directory.

    Raises:
        TimeoutError: The run did not finish within `seconds`.
        StageError: The run failed.
    """
    deadline = time.monotonic() + seconds
    # A trial may download the model, and Ray finds a running cluster through the usual temporary folder.
    offline = os.environ.get("HF_HUB_OFFLINE", "")
    env, log = {"HF_HUB_OFFLINE": offline, "TMPDIR": tempfile.gettempdir()}, request.run_dir.with_suffix(".log")
    cleanup = ExitStack()
    try:
        with signals_postponed():
            process = cleanup.enter_context(BenchProcess("the trial", serve_trial, request, env=env, log=log))
            cleanup.callback(_await_exit, process)
        try:
            reply: Timing | str = process.wait_for_reply(seconds)
        except BaseException as error:
            process.send_signal(signal.SIGTERM)
            if isinstance(error, StageError) and time.monotonic() >= deadline:
                raise TimeoutError(f"It was stopped at its time limit of {seconds:.0f} s.") from error
            raise
    finally:
        with signals_postponed():
            cleanup.close()
    if isinstance(reply, str):
        raise StageError(reply)
    return reply


def _await_exit(process: BenchProcess) -> None:
    with suppress(StageError):  # The process sends no further result, so the wait ends when its pipe closes.
        process.wait_for_reply(STOP_SECONDS)


def serve_trial(pipe: Connection, request: TrialRequest) -> None:
    """Run in the child process: take the steps, and send their timing or the message of an error."""
    os.setsid()  # Only the parent gets Ctrl-C. A second signal would interrupt this run's cleanup.
    try:
        limits = [choice.override for choice in request.provisional]
        job = resolve(request.source, [*request.overrides, *limits, *FIXED_SAMPLERS, *_WITHOUT_EVALUATION]).config
        config = without_side_effects(job)
        num_steps = request.warm_up + request.steps
        # The extra steps are never taken. They keep asynchronous samplers busy during the last measured step.
        planned = num_steps + config.rollout.max_off_policy_steps
        with training_loop(changed(config, {"run.dir": str(request.run_dir), "run.num_steps": planned})) as loop:
            if request.provisional:
                run_pilot(loop, request.provisional)
                pipe.send({COMPLETION: loop.config.rollout.max_completion_tokens})
                return
            rows = [loop.step() for _ in range(num_steps)][request.warm_up :]
            check_undisturbed(rows, loop.actors.plan.num_samplers, request.warm_up)
            if config.run.mode == "train" and not any(row[UPDATES] for row in rows):
                raise StageError(
                    "No measured step updated the policy, so the learner's speed is unknown. Raise --steps, or set "
                    "run.mode=rollout_only to tune only the samplers."
                )
            pipe.send(timing_of(rows))
    except QuorumError as error:
        pipe.send(one_line(error))
