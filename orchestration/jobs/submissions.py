"""Builds and validates the submission of a new, forked or resumed run."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from quorum.configs.load import (
    apply_override,
    check_overrides,
    given_value,
    migrated_overrides,
    override_values,
    preset_names,
    show_override,
)
from quorum.configs.schema import DeadlineSection, RunConfig
from quorum.configs.secrets import refuse_secrets
from quorum.configs.trust import EVERYTHING, TRUSTED, consents
from quorum.errors import ConfigError, DataError, ResourceError
from quorum.migration import migrated_arguments
from quorum.utils.deadline import run_within

from ..config_loader import load_run_config
from ..records.fork_record import CHECKPOINT_PATH
from ..records.run_config import stored_config
from .client import SUBMIT_SECONDS, Job, Submission, job_variables, require_ray
from .runtime_env import check_runtime_env, merge_runtime_envs
from .supervisor import config_argument, resume_overrides
from .upload_checks import check_needed_files, named_paths, resumed_paths

_ALLOWED = re.compile(r"[a-z0-9]([a-z0-9._-]{0,61}[a-z0-9])?")


def check_name(name: str) -> str:
    """Return `name` if it is safe to use in job IDs and URLs. Raise ConfigError otherwise."""
    if not _ALLOWED.fullmatch(name):
        raise ConfigError(
            f"{name!r} is not a valid run name. Pass --name NAME with at most 63 lower-case letters, digits, '.', '_' "
            "and '-', starting and ending with a letter or digit."
        )
    return name


def name_of_dir(run_dir: str) -> str:
    """Derive a run name from the last component of a run directory. The caller validates it with `check_name`."""
    return re.sub(r"[^a-z0-9._-]+", "-", run_dir.rstrip("/").rpartition("/")[2].lower()).strip("-._")


STOP_DEADLINES = ("learn_seconds", "save_seconds", "stop_seconds")
"""The timeout settings whose sum determines how long a job may take to stop (its grace period) before Ray kills it.

The grace period should let the driver finish its update and save a checkpoint. It can be too short, because
`learn_seconds` covers only one micro-batch and a slow save can outlast `save_seconds`. A resumed run then repeats the
steps that were not saved.
"""


def submission_from_config(
    config: str | None,
    overrides: Sequence[str],
    *,
    name: str | None,
    retries: int,
    working_dir: Path | None,
    driver_cpus: float,
    resume: bool = False,
    runtime_env: Mapping[str, Any] | None = None,
) -> Submission:
    """Build and validate the submission of a run from its configuration.

    Args:
        config: A preset name or YAML file. A file must be inside `working_dir`, or have an absolute path if nothing is
            uploaded. None stands for the defaults.
        overrides: Entries of the form `section.field=value`.
        name: The run's name. None derives it from run.dir.
        retries: See `Submission.retries`.
        working_dir: The directory to upload to every node, or None to upload nothing.
        driver_cpus: See `Submission.driver_cpus`.
        resume: Continue the run in run.dir if there is one, with these overrides and any edits of `config`.
        runtime_env: The user's Ray runtime environment.

    Raises:
        ConfigError: The configuration, the name or a path cannot be used on a cluster, or a value contains a secret.
    """
    resolved = load_run_config(config, overrides)
    words = arguments_on_cluster(resolved, config, overrides, working_dir, runtime_env or {})
    refuse_secrets({"configuration": resolved.model_dump(mode="json"), "command line": words, "--name": name or ""})
    deadlines = _stop_deadlines(resolved.deadlines)
    return Submission(
        name=check_name(name or name_of_dir(resolved.run.dir)),
        run=resolved.run.dir,
        words=tuple(words),
        retries=retries,
        resume=resume,
        working_dir=None if working_dir is None else str(working_dir),
        env=job_variables(deadlines, working_dir) | {TRUSTED: consents() if resume else EVERYTHING},
        runtime_env=runtime_env or {},
        named_paths=() if working_dir is None else tuple(named_paths(resolved, config_argument(words), working_dir)),
        deadlines=deadlines,
        driver_cpus=driver_cpus,
    )


def submission_of_fork(
    checkpoint: str,
    config: str | None,
    overrides: Sequence[str],
    *,
    name: str | None,
    retries: int,
    working_dir: Path | None,
    driver_cpus: float,
    resume: bool = False,
    runtime_env: Mapping[str, Any] | None = None,
) -> Submission:
    """Build the submission of a run that is forked from `checkpoint`.

    This machine may not see the parent, so only the driver checks the overrides against its settings. See
    `submission_from_config` for the other arguments.
    """
    if not checkpoint.startswith("/") or not CHECKPOINT_PATH.fullmatch(checkpoint):
        raise ConfigError(
            f"--fork needs the absolute path of a checkpoint that all nodes can read, got {checkpoint}. Give a path "
            "such as /shared/runs/NAME/checkpoints/step-000016."
        )
    check_overrides(overrides)
    run_dir = str(given_value(None, overrides, "run.dir") or "")
    if not run_dir:
        raise ConfigError(f"A fork from {checkpoint} needs its own directory. Add run.dir=/shared/runs/NEW.")
    check_run_dir(run_dir)
    source = None if config is None else _remote_config_name(config, working_dir)
    address = [] if given_value(None, overrides, "cluster.address") else ["cluster.address=auto"]
    words = [*filter(None, [source]), *overrides, *address]
    refuse_secrets({"command line": words, "--name": name or ""})
    parent = Path(checkpoint).parents[1]
    inherited = stored_config(parent) if os.path.isfile(parent / "run.json") else None
    deadlines = _changed_deadlines({} if inherited is None else _stop_deadlines(inherited.deadlines), overrides)
    paths = []
    if working_dir is not None:
        paths += resumed_paths(source, override_values(overrides), working_dir)
        paths += [] if inherited is None else named_paths(inherited, None, working_dir)
    return Submission(
        name=check_name(name or name_of_dir(run_dir)),
        run=run_dir,
        words=tuple(words),
        retries=retries,
        resume=resume,
        working_dir=None if working_dir is None else str(working_dir),
        env=job_variables(deadlines, working_dir) | {TRUSTED: consents()},
        runtime_env=runtime_env or {},
        named_paths=tuple(paths),
        deadlines=deadlines,
        driver_cpus=driver_cpus,
        fork=checkpoint,
    )


def submission_from_job(
    job: Job,
    overrides: Sequence[str],
    *,
    retries: int,
    working_dir: Path | None,
    driver_cpus: float,
    runtime_env: Mapping[str, Any] | None = None,
) -> Submission:
    """Build the submission that resumes the run of an earlier job.

    `runtime_env` is merged into the earlier job's runtime environment. `overrides` cannot be checked against the run's
    stored configuration here, because this machine may not see the run directory. The driver does that check later. See
    `submission_from_config` for the other arguments.
    """
    if not job.node or job.code in (DataError.exit_code, ResourceError.exit_code):
        # The earlier driver ended before storing its overrides.
        overrides = [*migrated_overrides(job.changes), *overrides]
    check_overrides(overrides)
    merged_env = merge_runtime_envs(job.runtime_env, runtime_env or {})
    check_runtime_env(merged_env)  # Ray reads the requirements files again, and they may have changed.
    deadlines = _changed_deadlines(job.deadlines, overrides)
    words = migrated_overrides(migrated_arguments(job.words))
    typed = override_values([*resume_overrides(words), *job.changes, *overrides])
    newly_named = [] if working_dir is None else resumed_paths(config_argument(words), typed, working_dir)
    # An earlier job created this run from the user's settings, unless a fork took them from its parent.
    approvals = consents() if job.fork else EVERYTHING
    return Submission(
        name=job.name,
        run=job.run,
        words=tuple(map(show_override, words)),  # The stored run has any secret in them.
        retries=retries,
        again=True,
        overrides=tuple(overrides),
        working_dir=None if working_dir is None else str(working_dir),
        env=job_variables(deadlines, working_dir) | {TRUSTED: approvals},
        runtime_env=merged_env,
        named_paths=tuple(sorted({*job.named_paths, *newly_named})),
        fork=job.fork,
        deadlines=deadlines,
        driver_cpus=driver_cpus,
    )


def directory_to_upload(job: Job) -> Path | None:
    """Choose the directory to upload when a run is resumed without --working-dir.

    Return the current directory if the earlier job uploaded one, and None (no upload) otherwise.

    Raises:
        ConfigError: The current directory is not the uploaded one and lacks the earlier job's configuration file.
            Uploading it could run different code.
    """
    if not job.working_dir:
        return None
    if job.uploaded_from == str(Path.cwd()) or Path(config_argument(job.words) or "").is_file():
        return Path()
    raise ConfigError(
        f"Run {job.name!r} was submitted with an upload of {job.uploaded_from or 'an unknown directory'}, but the "
        f"current directory is {Path.cwd()}. Pass --working-dir DIRECTORY, or --working-dir none if the nodes have "
        "everything."
    )


def check_run_dir(run_dir: str) -> None:
    """Raise ConfigError unless `run_dir` is an absolute path, which can refer to the same directory on every node."""
    if "://" in run_dir:
        raise ConfigError(
            f"run.dir is {run_dir}, but object stores lack the file locks and renames that a run needs. Use a path "
            "that is mounted on all nodes (NFS, Lustre, a ReadWriteMany volume). To keep a copy of the run in the "
            "object store, set run.copy_to."
        )
    if not run_dir.startswith("/"):
        raise ConfigError(
            f"run.dir is {run_dir}, a relative path, which would lie in the job's temporary copy of the working "
            "directory. Use an absolute path that is mounted on all nodes, such as run.dir=/shared/runs/NAME."
        )


def _stop_deadlines(deadlines: DeadlineSection) -> dict[str, float]:
    return {name: getattr(deadlines, name) for name in STOP_DEADLINES}


def _changed_deadlines(earlier: Mapping[str, float], overrides: Sequence[str]) -> dict[str, float]:
    """Return the timeouts, by setting name, that determine how long a job may take to stop.

    `overrides` are applied to the `earlier` timeouts, for example "deadlines.save_seconds=900".
    """
    tree: dict[str, Any] = {"deadlines": dict(earlier)}
    for word in overrides:
        apply_override(tree, word)
    return _stop_deadlines(DeadlineSection.model_validate(tree["deadlines"]))


def arguments_on_cluster(
    loaded: RunConfig,
    config: str | None,
    overrides: Sequence[str],
    working_dir: Path | None,
    runtime_env: Mapping[str, Any],
) -> list[str]:
    """Return the configuration name and the overrides to pass to a `quorum` command that runs inside a Ray job.

    `loaded` is the result of loading `config` with `overrides`.

    Raises:
        ConfigError: run.dir cannot be shared by the nodes, or the upload leaves out a file that the run needs.
    """
    check_run_dir(loaded.run.dir)
    name = None if config is None else _remote_config_name(config, working_dir)
    excludes = runtime_env.get("excludes", [])
    if working_dir is not None:
        require_ray()
        run_within(
            SUBMIT_SECONDS, lambda: check_needed_files(loaded, name, working_dir, excludes), f"reading {working_dir}"
        )
    address = ["cluster.address=auto"] if loaded.cluster.address == "local" else []
    return [*filter(None, [name]), *overrides, *address]


def _remote_config_name(config: str, working_dir: Path | None) -> str:
    """Return the CONFIG argument as it must be written on the cluster.

    The result is a preset name, a path relative to the uploaded `working_dir`, or an absolute path.
    """
    path = Path(config)
    if config in preset_names() and not path.is_file():
        return config
    if working_dir is None:
        if path.is_absolute():
            return config
        raise ConfigError(
            f"{config} is a relative path, but no working directory is uploaded. Give the file's absolute path on "
            "storage that the nodes share, or a preset name."
        )
    try:
        return str(path.resolve().relative_to(working_dir.resolve()))
    except ValueError as exc:
        raise ConfigError(
            f"{config} is outside the uploaded working directory {working_dir}. Move it there, or choose another "
            "directory with --working-dir."
        ) from exc
