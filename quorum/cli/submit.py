"""Commands for runs that are Ray jobs: `quorum submit`, `logs`, `stop`, `status` and `resume`."""

from __future__ import annotations

import os
import re
import sys
import time
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, TextIO

import typer

from ..errors import ConfigError, ResourceError
from ..utils.terminal import format_table, print_escaped, shell_quote
from .common import Address, Data, Gpus, Model, split_arguments

if TYPE_CHECKING:
    from quorum.orchestration.jobs.client import Job, Jobs, Submission

Retries = Annotated[
    int, typer.Option("--retries", min=0, help="How many times to restart a failed driver from the same checkpoint.")
]
NoWait = Annotated[bool, typer.Option("--no-wait", help="Return once the job is submitted.")]
DriverCpus = Annotated[
    float,
    typer.Option(
        "--driver-cpus",
        min=0,
        help="CPUs to reserve for the driver. With 0 it runs on the head node; otherwise on any node.",
    ),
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
_PROGRESS_LINE = re.compile(r"^\[[\d:]+\] (step \d+/\d+: .*|.* \(\d+ s\)(?:; .*)?)$", re.MULTILINE)


def submit(
    config: Annotated[
        str | None,
        typer.Argument(help="Preset name, or YAML file in the working directory. Optional with --model or --fork."),
    ] = None,
    overrides: Annotated[
        list[str] | None,
        typer.Argument(help="Overrides as section.field=value. run.dir must be an absolute path that all nodes share."),
    ] = None,
    address: Address = None,
    name: Annotated[
        str | None, typer.Option("--name", help="Name of the run. The default is the name of its directory.")
    ] = None,
    retries: Retries = 3,
    no_wait: NoWait = False,
    working_dir: Annotated[
        str, typer.Option("--working-dir", help="Directory to upload to all nodes, or `none` to upload nothing.")
    ] = ".",
    driver_cpus: DriverCpus = 0.0,
    resume: Annotated[
        bool,
        typer.Option(
            "--resume",
            help="Continue the run in run.dir or run.copy_to if it exists, with the overrides and any edits of CONFIG.",
        ),
    ] = False,
    fork: Annotated[
        str | None,
        typer.Option(
            "--fork",
            metavar="CHECKPOINT",
            help="Fork the run from RUN/checkpoints/step-N, an absolute path that all nodes share. Needs run.dir=NEW.",
        ),
    ] = None,
    env: Env = None,
    runtime_env: RuntimeEnvOption = None,
    model: Model = None,
    data: Data = None,
    gpus: Gpus = None,
) -> None:
    """Submit a run to a Ray cluster, print its log and exit with its exit code. Ctrl-C does not stop the run.

    The run is retried automatically in two cases. If its driver (the main process) is killed or fails with exit code 1
    or 5, the driver restarts from the last checkpoint. This happens at most --retries times per checkpoint.

    If the job's node is lost while this command is waiting, the command submits the job again. This also happens at
    most --retries times.

    If the cluster requires authentication, Ray's token is read from your environment. Set all other secrets on the
    cluster's nodes.
    """
    from quorum.orchestration.jobs.client import Jobs
    from quorum.orchestration.jobs.submissions import submission_from_config, submission_of_fork

    from ..inputs.job_paths import path_in_job
    from ..inputs.options import with_options

    upload, environment = parse_job_options(working_dir, runtime_env, env)
    config, overrides = split_arguments(config, overrides)
    if config is None and model is None and not overrides and fork is None:
        raise ConfigError("There is nothing to submit. Name a preset or a YAML file, or pass --model and --data.")
    locate = partial(path_in_job, upload, environment)
    words = with_options(config, overrides, model=model, data=data, gpus=gpus, is_resumed=bool(fork), locate=locate)
    build = submission_from_config if fork is None else partial(submission_of_fork, fork)
    wanted = build(
        config,
        words,
        name=name,
        retries=retries,
        working_dir=upload,
        driver_cpus=driver_cpus,
        resume=resume,
        runtime_env=environment,
    )
    _submit(Jobs(address), wanted, "run directory", no_wait=no_wait)


def _submit(jobs: Jobs, wanted: Submission, what: str, *, no_wait: bool) -> None:
    """Submit a run. Unless `no_wait` is set, follow its log and exit with its exit code.

    `what` is the phrase that precedes the run's directory in the confirmation message.
    """
    job = jobs.submit(wanted)
    print_escaped(f"Submitted job {job.id}; {what} {job.run}", flush=True)
    if no_wait:
        print_escaped(next_steps(job))
        return
    raise typer.Exit(follow_and_report(jobs, job, wanted))


def parse_job_options(
    working_dir: str, runtime_env: str | None, env: list[str] | None
) -> tuple[Path | None, dict[str, Any]]:
    """Parse --working-dir, --runtime-env and --env. Return (directory to upload or None, Ray runtime environment)."""
    from quorum.orchestration.jobs.client import require_ray
    from quorum.orchestration.jobs.runtime_env import user_runtime_env

    require_ray()
    environment = user_runtime_env(runtime_env, env or [])
    chosen = _pop_working_dir(environment, None if working_dir == "." else working_dir)
    return parse_working_dir(chosen or "."), environment


def _pop_working_dir(runtime_env: dict[str, Any], option: str | None) -> str | None:
    """Return the directory to upload, from --working-dir (`option`) or else from the Ray runtime environment.

    The key `working_dir` is removed from `runtime_env`. The function raises ConfigError if the two directories differ.
    """
    in_file = runtime_env.pop("working_dir", None)
    if in_file is not None and option is not None and Path(in_file).resolve() != Path(option).resolve():
        raise ConfigError(f"--working-dir is {option}, but --runtime-env sets working_dir to {in_file}. Remove one.")
    return option or in_file


def parse_working_dir(working_dir: str) -> Path | None:
    """Convert the value of --working-dir to a directory, or to None if nothing should be uploaded."""
    if working_dir == NO_UPLOAD:
        return None
    if not Path(working_dir).is_dir():
        raise ConfigError(
            f"--working-dir {working_dir} is not a directory. Give a directory, or `{NO_UPLOAD}` to upload nothing."
        )
    return Path(working_dir)


def follow_and_report(jobs: Jobs, job: Job, resubmit: Submission | None = None, *, order: str = "") -> int:
    """Print a job's log until it ends. Return its exit code, or 130 if the user detaches with Ctrl-C.

    Args:
        jobs: The connection to the cluster.
        job: The job to follow.
        resubmit: The submission to send again if the job's node fails.
        order: Empty if the job is a training run. If the job only delivers a request to a live run, this names the
            request for use in messages, as in "the request for 4 samplers".
    """
    from quorum.orchestration.jobs.following import follow

    try:
        ended = follow(jobs, job, show, resubmit=resubmit)
    except KeyboardInterrupt:
        told = f" is still running.\n{next_steps(job)}"
        if order:
            told = f": {order} remains in effect. Check it with `quorum logs {job.name} --follow`."
        print_escaped(f"\nRun {job.name}{told}", file=sys.stderr)
        return 130
    if not order:
        print_escaped(f"Run {ended.name} {ended.end} (exit code {ended.exit_code}).", flush=True)
    elif ended.exit_code:
        print_escaped(f"Run {job.name}: {order} ended with exit code {ended.exit_code}.", flush=True)
    if ended.state == "failed" and ended.code is None:
        print_escaped(ended.message, file=sys.stderr)
    return ended.exit_code


def show(text: str) -> None:
    """Print a piece of a log immediately."""
    sys.stdout.write(text)
    sys.stdout.flush()


def next_steps(job: Job) -> str:
    """Return a hint with the commands that watch and stop the run."""
    name = job.name
    return f"Follow it with `quorum logs {name} --follow`, or stop it with `quorum stop {name}`."


def logs(
    name: Annotated[str, typer.Argument(help="Name of a submitted run.")],
    follow: Annotated[
        bool, typer.Option("--follow", "-f", help="Keep printing until the run ends, then exit with its exit code.")
    ] = False,
    address: Address = None,
) -> None:
    """Print the log of a run's last submission, including the driver's output and any restarts."""
    from quorum.orchestration.jobs.client import Jobs

    jobs = Jobs(address)
    job = jobs.submissions_named(name)[-1]
    if follow:
        raise typer.Exit(follow_and_report(jobs, job))
    sys.stdout.write(jobs.log(job.id))


def stop(
    name: Annotated[str, typer.Argument(help="Name of a submitted run.")],
    wait: Annotated[
        float, typer.Option("--wait", min=0, metavar="SECONDS", help="How long to wait for the run to stop.")
    ] = 600.0,
    address: Address = None,
) -> None:
    """Stop a submitted run. It finishes the current update, saves a checkpoint and is not retried.

    Continue it later with `quorum resume`. If the run is still stopping after --wait, this command exits with code 4
    and the stop request remains in effect.
    """
    from quorum.orchestration.jobs.client import Jobs
    from quorum.orchestration.records.checkpoint import checkpoint_steps

    jobs = Jobs(address)
    job = jobs.submissions_named(name)[-1]
    if not job.is_live:
        print_escaped(f"Nothing to stop: run {name} {job.end} (exit code {job.exit_code}).")
        return
    jobs.stop(job.id)
    began = time.monotonic()
    while (job := jobs.job(job.id)).is_live:
        if time.monotonic() - began > wait:
            raise ResourceError(
                f"Run {name} is still stopping after {wait:g} s. The stop request remains in effect. The run has a "
                "grace period to finish its update and save a checkpoint, after which Ray kills it. See `quorum "
                f"logs {name}`."
            )
        time.sleep(LOOK_SECONDS)
    print_escaped(
        f"Run {name} {job.end} after {time.monotonic() - began:.1f} s. Continue it with `quorum resume {name}`."
    )
    saved = checkpoint_steps(Path(job.run))
    if saved or not os.path.isdir(job.run):  # This machine may not mount the run directory.
        last = f"--step {saved[-1]}" if saved else "checkpoint.export=last"
        command = f"quorum export {shell_quote(job.run)} OUT {last}"
        print_escaped(f"To get the model of its last checkpoint, run `{command}`.")


def status(
    name: Annotated[str | None, typer.Argument(help="Name of a submitted run. Omit it to list all runs.")] = None,
    address: Address = None,
) -> None:
    """Show the state, age, completed steps, directory and time left of all submitted runs.

    With NAME, the command shows every submission of that run instead. For a local run, use `quorum top`.
    """
    from quorum.orchestration.jobs.client import Jobs

    jobs = Jobs(address)
    if name is None:
        latest = sorted({job.name: job for job in jobs.all()}.values(), key=lambda job: job.name)
        print_escaped(submissions(latest) if latest else f"No runs have been submitted to {jobs.address}.")
        _print_progress(jobs, latest, sys.stderr)  # Standard output holds only the table.
        return
    found = jobs.submissions_named(name)
    print_escaped(submissions(found))
    for line in details(found[-1]):
        print_escaped(line)
    _print_progress(jobs, found[-1:])


def _print_progress(jobs: Jobs, shown: list[Job], file: TextIO | None = None) -> None:
    """Print each live run's progress and time left. Use the job's log if this machine cannot read the run directory."""
    from quorum.orchestration.records.progress_file import read_progress

    for job in (job for job in shown if job.is_live and job.node):
        text = read_progress(Path(job.run)).text
        with suppress(ResourceError):  # The job's node may be unreachable.
            for line in [text] if text else _PROGRESS_LINE.findall(jobs.log(job.id))[-1:]:
                print_escaped(f"Run {job.name}: {line}", file=file)


def submissions(jobs: list[Job]) -> str:
    """Format the table of `quorum status`, with one row per Ray job. Only a run's latest job shows completed steps."""
    last = {job.name: job.number for job in sorted(jobs, key=lambda job: job.number)}
    rows = [("name", "state", "since", "submission", "code", "steps", "run directory")]
    for job in jobs:
        code = "-" if job.is_live else str(job.exit_code)
        done = steps_done(job.run) if job.number == last[job.name] else None
        steps = "-" if done is None else str(done)
        rows.append((job.name, job.state, format_age(job), str(job.number), code, steps, job.run))
    return format_table(rows)


def format_age(job: Job) -> str:
    """Format the time since the job ended, or since it was submitted if it is still live."""
    seconds = max(0.0, time.time() - (job.ended or job.started))
    for unit, size in (("d", 86400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * size:
            return f"{seconds / size:.0f} {unit}"
    return f"{seconds:.0f} s"


def steps_done(run: str) -> int | None:
    """Return the number of completed steps, or None if the run has no metrics that this machine can read."""
    from .top import last_values

    try:
        step = last_values(Path(run))[0]
    except (OSError, ValueError):
        return None
    return None if step is None else step + 1


def details(job: Job) -> list[str]:
    """Return the lines below the status table: the job's node, its failure message and how to resume it."""
    lines = [
        f"job {job.id} on node {job.node[:8]}" if job.node else f"job {job.id} has not been scheduled on a node yet"
    ]
    if job.state == "failed":
        lines.append(job.cause)
    if job.state in ("failed", "stopped"):
        lines.append(f"Continue it with `quorum resume {job.name}`.")
    return lines


def resume(
    name: Annotated[str, typer.Argument(help="Name of a submitted run that was stopped, failed or lost its node.")],
    overrides: Annotated[
        list[str] | None,
        typer.Argument(help="Overrides as section.field=value, limited to those that `train --resume` accepts."),
    ] = None,
    address: Address = None,
    retries: Retries = 3,
    no_wait: NoWait = False,
    working_dir: Annotated[
        str | None, typer.Option("--working-dir", help="Directory to upload to all nodes, or `none` to upload nothing.")
    ] = None,
    driver_cpus: DriverCpus = 0.0,
    env: Env = None,
    runtime_env: RuntimeEnvOption = None,
) -> None:
    """Resume a submitted run from its last checkpoint, reusing the completions that it saved after that checkpoint.

    If the original submission uploaded a directory, this command uploads the current directory. That directory must
    be the same one or contain the run's CONFIG file. To upload a different one, use --working-dir. The --env and
    --runtime-env options of the earlier submission still apply.

    Run names are known only to the cluster that the run was submitted to. To resume on a new cluster, use `quorum
    submit CONFIG run.dir=... --resume`.
    """
    from quorum.orchestration.jobs.client import Jobs
    from quorum.orchestration.jobs.runtime_env import user_runtime_env
    from quorum.orchestration.jobs.submissions import directory_to_upload, submission_from_job

    jobs = Jobs(address)
    environment = user_runtime_env(runtime_env, env or [])
    working_dir = _pop_working_dir(environment, working_dir)
    before = jobs.submissions_named(name)[-1]
    jobs.require_ended(before)
    chosen = parse_working_dir(working_dir) if working_dir is not None else directory_to_upload(before)
    wanted = submission_from_job(
        before, overrides or [], retries=retries, working_dir=chosen, driver_cpus=driver_cpus, runtime_env=environment
    )
    print_escaped(f"Uploading {chosen.resolve()}" if chosen is not None else "Uploading nothing.", flush=True)
    _submit(jobs, wanted, "resuming", no_wait=no_wait)
