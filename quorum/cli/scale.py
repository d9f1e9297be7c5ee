"""The `quorum scale` command, which changes the number of samplers in a running run."""

from __future__ import annotations

import shlex
import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from ..errors import ConfigError, ResourceError
from ..utils.terminal import print_escaped
from .common import Address

if TYPE_CHECKING:
    from quorum.orchestration.cluster.scaling import RunControl
    from quorum.orchestration.jobs.client import Job, Jobs

POLL_SECONDS = 0.5
REPEAT_SECONDS = 30.0
"""The interval at which the samplers' states are printed again if they have not changed."""
READY = "ready"
GONE = ("dead", "retired")
"""The states of a sampler that has permanently left the run."""


def scale(
    run: Annotated[str, typer.Argument(help="The run's directory, its name under runs/, or its job name.")],
    samplers: Annotated[int, typer.Option("--samplers", "-n", min=1, help="Target number of samplers.")],
    wait: Annotated[
        float | None,
        typer.Option(
            "--wait",
            min=0,
            metavar="SECONDS",
            help="How long to wait for the samplers. The default is the run's deadlines.start_seconds.",
        ),
    ] = None,
    no_wait: Annotated[bool, typer.Option("--no-wait", help="Return as soon as the request is sent.")] = False,
    address: Address = None,
) -> None:
    """Change the number of samplers in a running run, without pausing it or losing groups.

    New samplers receive the current weights while the others keep working. A sampler that is removed finishes its
    groups or returns them to the queue. When scaling down, Quorum prefers to remove samplers in a way that frees whole
    nodes. The command says if the run's measurements show that the added samplers cannot shorten a step.

    The exit code is 4 if the run cannot be reached, or if the samplers are not ready in time. After such a timeout, the
    run keeps working toward the requested number.

    For a run started with `quorum submit`, the request is sent as a short Ray job on the run's cluster. The command
    therefore works from any machine that can reach Ray's job server.
    """
    from quorum.orchestration.cluster.scaling import connected
    from quorum.orchestration.jobs.client import submitted_run
    from quorum.orchestration.records.run_config import stored_config
    from quorum.orchestration.records.run_dir import resolve_run

    if (found := submitted_run(run, address)) is not None:
        raise typer.Exit(_scale_through_job(*found, samplers, wait, no_wait))
    path = resolve_run(run)
    with connected(path) as control:
        if wait is None and not no_wait:
            wait = stored_config(path).deadlines.start_seconds
        seen: list[str] = control.status().get("events", [])
        print_escaped(f"run {path.name}: {control.scale(samplers)}", flush=True)
        if wait is not None and not no_wait:
            _wait_until_scaled(control, path, samplers, wait, seen)


def _scale_through_job(jobs: Jobs, job: Job, num_samplers: int, wait: float | None, no_wait: bool) -> int:
    """Run `quorum scale` as a second Ray job on a submitted run's cluster, and return that job's exit code."""
    if not job.is_live:
        raise ConfigError(
            f"Run {job.name} {job.end} (exit code {job.exit_code}), so it has no samplers. Continue it with "
            f"`quorum resume {job.name} rollout.num_samplers={num_samplers}`."
        )
    from .submit import follow_and_report

    words = ["scale", job.run, "--samplers", str(num_samplers), *([] if wait is None else ["--wait", f"{wait:g}"])]
    command = ["python", "-m", "quorum", *words, *(["--no-wait"] if no_wait else [])]
    order = jobs.run_command(job, shlex.join(command), "scale")
    return follow_and_report(jobs, order, order=f"the request for {num_samplers} samplers")


def _wait_until_scaled(control: RunControl, path: Path, num_samplers: int, seconds: float, seen: list[str]) -> None:
    """Wait until exactly `num_samplers` samplers are ready, printing the run's status changes and events meanwhile.

    `seen` holds earlier events, which are not printed. Raises ResourceError if the wait exceeds `seconds`.
    """
    from quorum.orchestration.cluster.scaling import sampler_count

    began = shown_at = time.monotonic()
    shown = ""
    while True:
        status = control.status()
        events: list[str] = status.get("events", [])
        for event in new_events(seen, events):
            print_escaped(f"  {event}", flush=True)
        seen = events
        line = describe_samplers(status)
        if line != shown or time.monotonic() - shown_at >= REPEAT_SECONDS:
            shown, shown_at = line, time.monotonic()
            step = f", step {status['step']}" if status else ""
            print_escaped(f"  {shown_at - began:5.1f} s  {line}{step}", flush=True)
        if is_reached(status, num_samplers):
            print_escaped(
                f"run {path.name}: {sampler_count(num_samplers)} READY after {time.monotonic() - began:.1f} s"
            )
            return
        if time.monotonic() - began > seconds:
            raise ResourceError(
                f"Run {path} did not reach {num_samplers} ready samplers within {seconds:g} s ({line}). The request "
                "stays in effect. Wait longer with --wait, or check the run's output for the cause."
            )
        time.sleep(POLL_SECONDS)


def is_reached(status: dict[str, Any], num_samplers: int) -> bool:
    """Return whether scaling to `num_samplers` has finished, according to the run's live `status`.

    The run must have that number as its target and have exactly that many samplers, all of them ready.
    """
    here = [state for state in status.get("samplers", {}).values() if state not in GONE]
    wanted, ready = status.get("num_wanted"), status.get("num_ready")
    return wanted == num_samplers and ready == num_samplers and len(here) == num_samplers


def describe_samplers(status: dict[str, Any]) -> str:
    """Summarize the samplers' states, for example "2 of 3 READY (sampler-2 STARTING: starting its engine)"."""
    if not status:
        return "no status from the driver yet"
    others = []
    for name, state in status["samplers"].items():
        if state not in (READY, *GONE):
            phase = status.get("details", {}).get(name, {}).get("phase")
            others.append(f"{name} {state.upper()}" + (f": {phase}" if phase else ""))
    named = f" ({', '.join(others)})" if others else ""
    return f"{status['num_ready']} of {status['num_wanted']} READY{named}"


def new_events(before: list[str], after: list[str]) -> list[str]:
    """Return the events that were added between two snapshots of the run's event log.

    The log drops its oldest entries, so the function finds where the end of `before` overlaps the start of `after`.
    """
    for dropped in range(len(before) + 1):
        kept = before[dropped:]
        if after[: len(kept)] == kept:
            return after[len(kept) :]
    return after
