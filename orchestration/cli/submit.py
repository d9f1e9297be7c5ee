"""`quorum submit`: a run as a job of a Ray cluster."""

from __future__ import annotations

import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from quorum.errors import ConfigError, ResourceError
from quorum.orchestration.cli.common import Address, table
from quorum.terminal import tell

if TYPE_CHECKING:
    from quorum.orchestration.jobs.client import Job, Jobs, Submission

Retries = Annotated[
    int, typer.Option("--retries", min=0, help="How often a driver that died goes on from its last checkpoint.")
]
NoWait = Annotated[bool, typer.Option("--no-wait", help="Return once the job is submitted.")]
DriverCpus = Annotated[
    float, typer.Option("--driver-cpus", min=0, help="For the driver: with any it may be on every node.")
]
Env = Annotated[
    list[str] | None,
    typer.Option(
        "--env", metavar="NAME=VALUE", help="Set an environment variable for the driver and all actors. Repeatable."
    ),
]
RuntimeEnvOption = Annotated[
    str | None,
    typer.Option(
        "--runtime-env",
        metavar="FILE",
        help="Ray runtime environment (env_vars, pip, py_modules and so on), as a YAML file or inline JSON.",
    ),
]
LOOK_SECONDS = 0.5
NO_UPLOAD = "none"


def submit(
    config: Annotated[str, typer.Argument(help="Preset name, or YAML file in the working directory.")],
    overrides: Annotated[
        list[str] | None, typer.Argument(help="section.field=value; run.dir must be a path that all nodes share.")
    ] = None,
    address: Address = None,
    name: Annotated[str | None, typer.Option("--name", help="Of the run; by default its directory's.")] = None,
    retries: Retries = 3,
    no_wait: NoWait = False,
    working_dir: Annotated[
        str, typer.Option("--working-dir", help="Uploaded for all nodes; `none` where they have everything.")
    ] = ".",
    driver_cpus: DriverCpus = 0.0,
    resume: Annotated[
        bool, typer.Option("--resume", help="Go on with the run in run.dir if there is one; CONFIG is not read then.")
    ] = False,
    env: Env = None,
    runtime_env: RuntimeEnvOption = None,
) -> None:
    """Submit a run to a Ray cluster, show its log and end with its exit code. Ctrl-C leaves it running.

    A driver that is killed or fails (exit codes 1 and 5) is resumed from the last checkpoint, from each at most
    --retries times; a job that is lost with its node is submitted again while this command waits, as often. Ray's token
    and all secrets come from the environment.
    """
    from quorum.orchestration.jobs.client import Jobs, of_config, require_ray
    from quorum.orchestration.jobs.runtime_env import user_runtime_env

    require_ray()
    environment = user_runtime_env(runtime_env, env or [])
    wanted = of_config(
        config,
        overrides or [],
        name=name,
        retries=retries,
        working_dir=uploaded(_pop_working_dir(environment, None if working_dir == "." else working_dir) or "."),
        driver_cpus=driver_cpus,
        resume=resume,
        runtime_env=environment,
    )
    _submit(Jobs(address), wanted, "run directory", no_wait=no_wait)


def _submit(jobs: Jobs, wanted: Submission, what: str, *, no_wait: bool) -> None:
    """Ends with the run's exit code, unless nobody waits."""
    job = jobs.submit(wanted)
    tell(f"submitted {job.id}; {what} {job.run}", flush=True)
    if no_wait:
        tell(next_steps(job))
        return
    raise typer.Exit(followed(jobs, job, wanted))


def _pop_working_dir(runtime_env: dict[str, Any], option: str | None) -> str | None:
    """Remove `working_dir` from a runtime environment and return it, or else the value of --working-dir."""
    in_file = runtime_env.pop("working_dir", None)
    if in_file is not None and option is not None and Path(in_file).resolve() != Path(option).resolve():
        raise ConfigError(f"--working-dir is {option}, but --runtime-env sets working_dir to {in_file}. Remove one.")
    return option or in_file


def uploaded(working_dir: str) -> Path | None:
    """The directory that --working-dir means."""
    if working_dir == NO_UPLOAD:
        return None
    if not Path(working_dir).is_dir():
        raise ConfigError(f"--working-dir {working_dir} is no directory; give one, or `{NO_UPLOAD}` to upload nothing")
    return Path(working_dir)


def followed(jobs: Jobs, job: Job, resubmit: Submission | None = None, *, order: str = "") -> int:
    """Show a job's log to its end. Returns the run's exit code; 130 when Ctrl-C ended the showing. `order` is what the
    job only has a live run do, in words."""
    from quorum.orchestration.jobs.client import follow

    try:
        ended = follow(jobs, job, show, resubmit=resubmit)
    except KeyboardInterrupt:
        told = f" goes on.\n{next_steps(job)}"
        if order:
            told = f": {order} stands; see what became of it with `quorum logs {job.name} --follow`"
        tell(f"\nrun {job.name}{told}", file=sys.stderr)
        return 130
    if not order:
        tell(f"run {ended.name} {ended.end}, exit code {ended.exit_code}", flush=True)
    elif ended.exit_code:
        tell(f"run {job.name}: {order} ended with exit code {ended.exit_code}", flush=True)
    if ended.state == "failed" and ended.code is None:
        tell(ended.message, file=sys.stderr)
    return ended.exit_code


def show(text: str) -> None:
    """Print a part of a log as it comes."""
    sys.stdout.write(text)
    sys.stdout.flush()


def next_steps(job: Job) -> str:
    """What to call to watch a run and to end it."""
    name = job.name
    return f"watch it: quorum logs {name} --follow; how it stands: quorum status {name}; end it: quorum stop {name}"


def logs(
    name: Annotated[str, typer.Argument(help="A submitted run.")],
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Go on until it ends, with its exit code.")] = False,
    address: Address = None,
) -> None:
    """Print the log of a run's last submission: its driver's output and what became of drivers that died."""
    from quorum.orchestration.jobs.client import Jobs

    jobs = Jobs(address)
    job = jobs.of_name(name)[-1]
    if follow:
        raise typer.Exit(followed(jobs, job))
    sys.stdout.write(jobs.log(job.id))


def stop(
    name: Annotated[str, typer.Argument(help="A submitted run.")],
    wait: Annotated[
        float, typer.Option("--wait", min=0, metavar="SECONDS", help="How long to wait until it has ended.")
    ] = 600.0,
    address: Address = None,
) -> None:
    """End a submitted run: its driver finishes the update it is in, saves a checkpoint and ends; it is not retried.

    `quorum resume` goes on with it. Exit code 4 when it has not ended in time: the order stands.
    """
    from quorum.orchestration.jobs.client import Jobs

    jobs = Jobs(address)
    job = jobs.of_name(name)[-1]
    if not job.is_live:
        tell(f"run {name} {job.end} already (exit code {job.exit_code})")
        return
    jobs.stop(job.id)
    began = time.monotonic()
    while (job := jobs.job(job.id)).is_live:
        if time.monotonic() - began > wait:
            raise ResourceError(
                f"run {name} has not ended {wait:g} s after it was told to; the order stands, Ray kills it in the "
                f"end: see `quorum logs {name}`"
            )
        time.sleep(LOOK_SECONDS)
    tell(f"run {name} {job.end} after {time.monotonic() - began:.1f} s; go on with it: quorum resume {name}")


def status(
    name: Annotated[str | None, typer.Argument(help="A submitted run; left out: all.")] = None, address: Address = None
) -> None:
    """Show how submitted runs stand: state, age, submissions, steps done and directory; of one run every submission."""
    from quorum.orchestration.jobs.client import Jobs

    jobs = Jobs(address)
    if name is None:
        latest = sorted({job.name: job for job in jobs.all()}.values(), key=lambda job: job.name)
        tell(submissions(latest) if latest else f"nothing submitted to {jobs.address}")
        return
    found = jobs.of_name(name)
    tell(submissions(found))
    for line in details(found[-1]):
        tell(line)


def submissions(jobs: list[Job]) -> str:
    """A line for each submission; the run's steps stand at its last one."""
    last = {job.name: job.number for job in sorted(jobs, key=lambda job: job.number)}
    rows = [("name", "state", "since", "submission", "code", "steps", "run directory")]
    for job in jobs:
        code = "-" if job.is_live else str(job.exit_code)
        done = steps_done(job.run) if job.number == last[job.name] else None
        steps = "-" if done is None else str(done)
        rows.append((job.name, job.state, age(job), str(job.number), code, steps, job.run))
    return table(rows)


def age(job: Job) -> str:
    """Since it was submitted, or since it ended."""
    seconds = max(0.0, time.time() - (job.ended or job.started))
    for unit, size in (("d", 86400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * size:
            return f"{seconds / size:.0f} {unit}"
    return f"{seconds:.0f} s"


def steps_done(run: str) -> int | None:
    """As its metrics say; None where the run directory is not seen from here, or has none yet."""
    from quorum.orchestration.cli.top import last_values

    try:
        step = last_values(Path(run))[0]
    except (OSError, ValueError):
        return None
    return None if step is None else step + 1


def details(job: Job) -> list[str]:
    """What the table has no room for: node, why it ended, how to go on."""
    lines = [f"job {job.id} on node {job.node[:8]}" if job.node else f"job {job.id}: not placed yet"]
    if job.state == "failed":
        lines.append(job.message.strip().splitlines()[-1][:300] if job.message.strip() else "no message")
    if job.state in ("failed", "stopped"):
        lines.append(f"go on with it: quorum resume {job.name}")
    return lines


def resume(
    name: Annotated[str, typer.Argument(help="A submitted run that is over: stopped, failed, or lost with its node.")],
    overrides: Annotated[
        list[str] | None, typer.Argument(help="section.field=value; operational fields, as for `train --resume`.")
    ] = None,
    address: Address = None,
    retries: Retries = 3,
    no_wait: NoWait = False,
    working_dir: Annotated[
        str | None, typer.Option("--working-dir", help="Uploaded for all nodes; `none` where they have everything.")
    ] = None,
    driver_cpus: DriverCpus = 0.0,
    env: Env = None,
    runtime_env: RuntimeEnvOption = None,
) -> None:
    """Submit a run again, from its last checkpoint; the groups finished since then are taken from its log.

    Where a directory was uploaded for it, the current one is uploaded if it holds the run's CONFIG file; otherwise say
    which with --working-dir. Where none was, none is.

    A cluster that was started anew knows no names: `quorum submit CONFIG run.dir=... --resume` goes on there.
    """
    from quorum.orchestration.jobs.client import Jobs, directory_to_upload, of_job
    from quorum.orchestration.jobs.runtime_env import user_runtime_env

    jobs = Jobs(address)
    environment = user_runtime_env(runtime_env, env or [])
    working_dir = _pop_working_dir(environment, working_dir)
    before = jobs.of_name(name)[-1]
    jobs.require_over(before)
    chosen = uploaded(working_dir) if working_dir is not None else directory_to_upload(before)
    wanted = of_job(
        before, overrides or [], retries=retries, working_dir=chosen, driver_cpus=driver_cpus, runtime_env=environment
    )
    tell(f"uploads {chosen.resolve()}" if chosen is not None else "uploads nothing", flush=True)
    _submit(jobs, wanted, "goes on with", no_wait=no_wait)
