"""Client for Ray's job server: build a run's submission, query its state and follow its log.

Every call to the server has a timeout.
"""

from __future__ import annotations

import difflib
import json
import logging
import os
import re
import shlex
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from importlib.util import find_spec
from pathlib import Path
from typing import Any, TypeVar

from quorum.configs.load import apply_override, check_overrides, preset_names
from quorum.configs.schema import DeadlineSection, RunConfig
from quorum.configs.secrets import refuse_secrets
from quorum.configs.trust import EVERYTHING, TRUSTED, consents
from quorum.deadline import run_within
from quorum.errors import ConfigError, DataError, QuorumError, ResourceError, first_line

from ..cluster.scaling import use_token
from ..config_loader import load_run_config
from ..records.run_dir import COMMIT, commit, resolve_run
from .runtime_env import check_runtime_env, merge_runtime_envs
from .supervisor import resume_overrides
from .upload_checks import HOW_TO_EXCLUDE, NOT_UPLOADED, check_needed_files, check_upload

# ---- Names of submitted runs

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


# ---- The client

T = TypeVar("T")
CALL_SECONDS, SUBMIT_SECONDS = 30.0, 600.0
"""Timeouts for an ordinary request and for a submission, which includes uploading the working directory."""
ADDRESS_VARIABLES = ("RAY_API_SERVER_ADDRESS", "RAY_ADDRESS")
NAME, RUN, WORDS, NUMBER = "quorum_name", "quorum_run", "quorum_words", "quorum_number"
DEADLINES, CHANGES = "quorum_deadlines", "quorum_changes"
"""Keys under which Quorum stores a run's details in the metadata of its Ray job.

- NAME, RUN and NUMBER: the run's name, its directory and the submission number.
- WORDS: the arguments of `quorum train`, as JSON.
- DEADLINES: the timeouts for stopping the job, as JSON.
- CHANGES: the setting overrides for a resumed run, as JSON.
"""
RUNTIME_ENV = "quorum_runtime_env"
"""The key in a Ray job's metadata that holds the user's runtime environment as JSON, for `quorum resume` to reuse."""
ENDED = ("succeeded", "failed", "stopped")
SUPERVISOR = ("python", "-m", "quorum.orchestration.jobs.supervisor")
_LOST = ("JOB_SUPERVISOR_ACTOR_DIED", "JOB_SUPERVISOR_ACTOR_UNKNOWN_FAILURE")
_KILLED = 137
# Matches the lines that Ray itself writes at the start of every job log.
_RAY_LINES = re.compile(r"^.* job_manager\.py:\d+ -- (Runtime env is setting up|Running entrypoint).*(\n|\Z)", re.M)
_SERVER_ERROR = re.compile(r"[^:]*status code 5\d\d")
_TOO_LARGE = re.compile(r"[^:]*status code 413")


@dataclass(frozen=True, slots=True)
class Submission:
    """Everything that is sent to the cluster to start or resume one run."""

    name: str
    run: str
    """The absolute path of the run directory."""
    words: tuple[str, ...]
    """The CONFIG argument and the overrides for `quorum train`."""
    retries: int
    """The number of times that a failed training process is restarted. Each new checkpoint resets the count."""
    working_dir: str | None
    """The directory to upload for the driver and the actors. None means that the nodes already have everything."""
    resume: bool = False
    """Whether to continue the run if it exists. The overrides in `words` then apply to the resumed run."""
    again: bool = False
    """Whether the run was submitted before, and is now resubmitted by `quorum resume` or after a node failure.

    If the run directory exists, the run then resumes with its stored configuration and ignores the original arguments.
    """
    overrides: tuple[str, ...] = ()
    """Additional setting overrides that apply every time the job starts the driver, including after a failure."""
    env: Mapping[str, str] = field(default_factory=dict)
    deadlines: Mapping[str, float] = field(default_factory=dict)
    """The run's timeouts in seconds, by name. When the job is stopped, Ray waits for their sum plus a margin.

    After that time, Ray kills the job.
    """
    driver_cpus: float = 0.0
    """CPUs to reserve for the driver.

    With 0, Ray runs the driver on the head node. Otherwise it may choose any node.
    """
    runtime_env: Mapping[str, Any] = field(default_factory=dict)
    """The Ray runtime environment that the user gave. Its environment variables take precedence over Quorum's."""

    @property
    def changes(self) -> tuple[str, ...]:
        """The setting overrides that this submission applies to the stored configuration of an existing run."""
        return (*(resume_overrides(self.words) if self.resume else ()), *self.overrides)

    @property
    def entrypoint(self) -> str:
        """The job's shell command. It starts a supervisor process, which restarts training after a failure."""
        sets = [f"--set={override}" for override in self.overrides]
        known = ["--resume"] if self.resume else ["--again"] if self.again else []
        options = ["--run", self.run, "--name", self.name, "--retries", str(self.retries), *known, *sets]
        return shlex.join([*SUPERVISOR, *options, "--", *self.words])


@dataclass(frozen=True, slots=True)
class Job:
    """The state of one Ray job. Each submission or resubmission of a run creates a new job."""

    id: str
    name: str
    run: str
    words: tuple[str, ...]
    number: int
    state: str
    """One of pending, running, succeeded, failed and stopped."""
    message: str
    error: str
    """Ray's error type, or an empty string if there is none."""
    code: int | None
    """The entry point's exit code, or None if it has not exited."""
    started: float
    """The Unix time of the submission, in seconds."""
    ended: float | None
    node: str
    """The ID of the driver's node, or an empty string before the driver starts."""
    sent_env: Mapping[str, Any]
    """The job's runtime environment as stored by Ray. Uploaded directories appear in it as URIs."""
    deadlines: Mapping[str, float]
    """The run's timeouts in seconds, by name. When the job is stopped, Ray waits for their sum plus a margin.

    After that time, Ray kills the job. The mapping is empty for jobs that `quorum submit` did not create.
    """
    changes: tuple[str, ...] = ()
    """The setting overrides, such as "run.num_steps=200", with which this job resumed an existing run."""
    runtime_env: Mapping[str, Any] = field(default_factory=dict)
    """The Ray runtime environment that the user gave for this submission."""

    @property
    def working_dir(self) -> str | None:
        """The URI of the uploaded working directory, or None if nothing was uploaded."""
        return self.sent_env.get("working_dir")

    @property
    def is_live(self) -> bool:
        return self.state not in ENDED

    @property
    def end(self) -> str:
        """How the job ended, as a phrase for messages: "has succeeded", "has failed" or "was stopped"."""
        return "was stopped" if self.state == "stopped" else f"has {self.state}"

    @property
    def is_lost(self) -> bool:
        """Whether the job failed because its top-level process was killed or its node died, so it could not retry."""
        return self.state == "failed" and (self.error in _LOST or self.code in (_KILLED, -9))

    @property
    def exit_code(self) -> int:
        """The job's outcome as a shell exit code, which is normally the exit code of its `quorum train` process.

        A stopped job gives 143 (SIGTERM). A job that failed without an exit code gives 5 (training failed).
        """
        if self.state == "stopped":
            return 143
        if self.code is not None and self.code >= 0:
            return self.code
        return {"succeeded": 0}.get(self.state, 5)


class Jobs:
    """A connection to one cluster's job server, for managing the runs submitted there."""

    def __init__(self, address: str | None = None) -> None:
        """Connect to the job server at `address`, which has the form http://HOST:8265.

        If `address` is None, it is read from the environment variable RAY_API_SERVER_ADDRESS or RAY_ADDRESS.

        Raises:
            ConfigError: No address was given or found in the environment.
            ResourceError: Ray is not installed, the server is unreachable, or Ray's token is missing or wrong.
        """
        self.address = _resolve_address(address)
        require_ray()
        use_token()
        with _hide_address_variables(address is not None):
            self._client = self._request(lambda: _client(self.address))

    def submit(self, wanted: Submission) -> Job:
        """Submit a run. Raise ConfigError if a run with the same name or directory is still pending or running."""
        before = self.all()
        for job in before:
            if job.name == wanted.name or job.run == wanted.run:
                self.require_ended(job)
        number = 1 + max((job.number for job in before if job.name == wanted.name), default=0)
        metadata = {NAME: wanted.name, RUN: wanted.run, WORDS: json.dumps(wanted.words), NUMBER: str(number)}
        metadata |= {DEADLINES: json.dumps(dict(wanted.deadlines)), CHANGES: json.dumps(wanted.changes)}
        metadata[RUNTIME_ENV] = json.dumps(dict(wanted.runtime_env))
        return self._send(
            f"quorum-{wanted.name}-{number}",  # IDs are unique, so only one of two simultaneous clients succeeds.
            wanted.entrypoint,
            metadata,
            working_dir=wanted.working_dir,
            runtime_env=merge_runtime_envs({"env_vars": wanted.env} if wanted.env else {}, wanted.runtime_env),
            cpus=wanted.driver_cpus,
        )

    def require_ended(self, job: Job) -> None:
        """Raise ConfigError if the job is still pending or running."""
        if job.is_live:
            raise ConfigError(
                f"Run {job.name!r} is {job.state} at {self.address}, so it cannot be submitted again yet. It uses the "
                f"directory {job.run}. Follow it with `quorum logs {job.name} --follow`, or stop it with "
                f"`quorum stop {job.name}`. To start a separate run, choose another --name and run.dir."
            )

    def run_command(self, job: Job, entrypoint: str, label: str) -> Job:
        """Run the shell command `entrypoint` as a new Ray job, using the same code and environment as `job`.

        Return the new job, whose ID contains `label`. The new job keeps the run name and run directory of `job`, but is
        not listed among the training runs.
        """
        new_id = f"{job.id}-{label}-{os.urandom(4).hex()}"
        sent = self._send(new_id, entrypoint, {}, working_dir=job.working_dir, runtime_env=job.sent_env, cpus=0)
        return replace(sent, name=job.name, run=job.run)

    def submit_command(
        self, words: Sequence[str], label: str, working_dir: Path | None, runtime_env: Mapping[str, Any]
    ) -> Job:
        """Start a `quorum` command with the arguments `words` as a Ray job whose ID contains `label`.

        The job is not retried, and `quorum status` does not list it.
        """
        refuse_secrets({"command line": list(words)})
        return self._send(
            f"quorum-{label}-{os.urandom(4).hex()}",
            shlex.join(["python", "-m", "quorum", *words]),
            {},
            working_dir=None if working_dir is None else str(working_dir),
            runtime_env=merge_runtime_envs({"env_vars": _job_variables({}, working_dir)}, runtime_env),
            cpus=0,
        )

    def _send(
        self,
        new_id: str,
        entrypoint: str,
        metadata: dict[str, str],
        *,
        working_dir: str | None,
        runtime_env: Mapping[str, Any],
        cpus: float,
    ) -> Job:
        environment = {name: value for name, value in runtime_env.items() if name != "working_dir"}
        if working_dir is not None:
            environment["working_dir"] = working_dir
            if "://" not in working_dir:
                excludes = runtime_env.get("excludes", [])
                environment["excludes"] = [*NOT_UPLOADED, *excludes]
                run_within(SUBMIT_SECONDS, lambda: check_upload(Path(working_dir), excludes), f"reading {working_dir}")
        self._request(
            lambda: self._client.submit_job(
                entrypoint=entrypoint,
                submission_id=new_id,
                runtime_env=environment,
                metadata=metadata,
                entrypoint_num_cpus=cpus or None,
            ),
            SUBMIT_SECONDS,
        )
        return self.job(new_id)

    def all(self) -> list[Job]:
        """Return the Ray jobs of all submitted Quorum runs, oldest first. Other jobs on the cluster are omitted."""
        found = [_parse_job(details) for details in self._request(self._client.list_jobs)]
        return sorted((job for job in found if job.name), key=lambda job: (job.started, job.number))

    def submissions_named(self, name: str) -> list[Job]:
        """Return all Ray jobs of the run called `name`, oldest first.

        If there are none, raise a ConfigError that suggests similar names.
        """
        every = self.all()
        found = sorted((job for job in every if job.name == name), key=lambda job: job.number)
        if not found:
            names = sorted({job.name for job in every})
            if not names:
                raise ConfigError(
                    f"There is no run {name!r} at {self.address}: nothing was submitted there with `quorum submit`."
                )
            near = ", ".join(difflib.get_close_matches(name, names, 3, 0.4) or names[:3])
            raise ConfigError(
                f"There is no run {name!r} at {self.address}. Did you mean {near}? `quorum status` lists all runs."
            )
        return found

    def job(self, job_id: str) -> Job:
        """Fetch the current state of a Ray job from the server."""
        return _parse_job(self._request(lambda: self._client.get_job_info(job_id)))

    def log(self, job_id: str) -> str:
        """Return a Ray job's whole log. Raise ResourceError if the server or the job's node is unreachable."""
        return _RAY_LINES.sub("", str(self._request(lambda: self._client.get_job_logs(job_id))))

    def stop(self, job_id: str) -> bool:
        """Ask Ray to stop a job, without waiting. Return whether the job was running."""
        return bool(self._request(lambda: self._client.stop_job(job_id)))

    def _request(self, call: Callable[[], T], seconds: float = CALL_SECONDS) -> T:
        import ray.exceptions

        try:
            return run_within(seconds, call, "a response from Ray's job server")
        except ray.exceptions.AuthenticationError as exc:
            raise ResourceError(
                f"Ray's job server at {self.address} requires a valid token ({first_line(exc)}). Set "
                "RAY_AUTH_MODE=token, and provide the token in ~/.ray/auth_token, in the file that "
                "RAY_AUTH_TOKEN_PATH names, or in RAY_AUTH_TOKEN."
            ) from exc
        except (ConnectionError, OSError, TimeoutError) as exc:
            raise ResourceError(
                f"Cannot reach Ray's job server at {self.address} ({first_line(exc)[:300]}). Pass --address "
                "http://HEAD:8265 for a head node that runs the dashboard. On Kubernetes, first run `kubectl "
                "port-forward service/NAME-head-svc 8265`."
            ) from exc
        except (RuntimeError, ValueError) as exc:
            raise _translate_server_error(self.address, exc) from exc


def require_ray() -> None:
    """Raise ResourceError if Ray is not installed. Submitting and watching jobs needs no other optional package."""
    if find_spec("ray") is None:
        raise ResourceError(
            "Ray is not installed. To submit and watch jobs from this machine, install Quorum's client extra: run "
            "`pip install '.[client]'` in its source tree. To train on this machine too, run `quorum install`."
        )


def _translate_server_error(address: str, exc: Exception) -> Exception:
    text = " ".join(str(exc).split())
    if "already exists" in text:
        return ConfigError(f"Another client submitted the same run to {address} just now. See `quorum status`.")
    if _TOO_LARGE.match(text):
        return ConfigError(
            f"The working directory is too large for {address} or a proxy in front of it ({text[:200]}). "
            f"{HOW_TO_EXCLUDE}"
        )
    if _SERVER_ERROR.match(text):
        return ResourceError(
            f"Ray's job server at {address} failed ({text[:600]}). Try again. If the error persists, see "
            "/tmp/ray/session_latest/logs/dashboard.log on the head node."
        )
    return DataError(f"Ray's job server at {address} refused the request: {text[:600]}")


def _resolve_address(given: str | None) -> str:
    found = given or next((value for name in ADDRESS_VARIABLES if (value := os.environ.get(name))), "")
    if not found:
        raise ConfigError(
            "No cluster address was given. Pass --address http://HEAD:8265 or set RAY_ADDRESS. To train on this "
            "machine, use `quorum train`."
        )
    return found if "://" in found or found == "auto" or not given else f"http://{found}"


@contextmanager
def _hide_address_variables(is_given: bool) -> Iterator[None]:
    """Temporarily unset RAY_ADDRESS and RAY_API_SERVER_ADDRESS if the user gave an address (`is_given`).

    Otherwise, Ray would use those environment variables instead of the given address.
    """
    taken = {name: os.environ.pop(name) for name in ADDRESS_VARIABLES if is_given and name in os.environ}
    try:
        yield
    finally:
        os.environ.update(taken)


def _client(address: str) -> Any:
    from ray.job_submission import JobSubmissionClient

    for name in ("ray.dashboard.modules.dashboard_sdk", "ray._private.runtime_env"):
        logging.getLogger(name).setLevel(logging.ERROR)  # Hide Ray's notes about packing the upload.
    return JobSubmissionClient(address)


def _parse_job(details: Any) -> Job:
    metadata = details.metadata or {}
    return Job(
        id=details.submission_id or "",
        name=metadata.get(NAME, ""),
        run=metadata.get(RUN, ""),
        words=tuple(json.loads(metadata.get(WORDS, "[]"))),
        number=int(metadata.get(NUMBER, "0")),
        state=str(details.status.value).lower(),
        message=details.message or "",
        error=details.error_type or "",
        code=details.driver_exit_code,
        started=(details.start_time or 0) / 1000,
        ended=details.end_time / 1000 if details.end_time else None,
        node=details.driver_node_id or "",
        sent_env=details.runtime_env or {},
        deadlines=json.loads(metadata.get(DEADLINES, "{}")),
        changes=tuple(json.loads(metadata.get(CHANGES, "[]"))),
        runtime_env=json.loads(metadata.get(RUNTIME_ENV, "{}")),
    )


# ---- Building and validating submissions

STOP_DEADLINES = ("learn_seconds", "save_seconds", "stop_seconds")
"""The timeout settings whose sum determines how long a job may take to stop (its grace period) before Ray kills it.

The grace period should let the driver finish its update and save a checkpoint. It can be too short, because
`learn_seconds` covers only one micro-batch and a slow save can outlast `save_seconds`. A resumed run then repeats the
steps that were not saved.
"""
STOP_SPARE_SECONDS = 60
"""A safety margin, in seconds, that is added to the time that a job gets to stop before Ray kills it."""


def submission_from_config(
    config: str,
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
            uploaded.
        overrides: Entries of the form `section.field=value`.
        name: The run's name. None derives it from run.dir.
        retries: See `Submission.retries`.
        working_dir: The directory to upload to every node, or None to upload nothing.
        driver_cpus: See `Submission.driver_cpus`.
        resume: Continue the run in run.dir if there is one, with its stored configuration and these overrides.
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
        env=_job_variables(deadlines, working_dir) | {TRUSTED: consents() if resume else EVERYTHING},
        runtime_env=runtime_env or {},
        deadlines=deadlines,
        driver_cpus=driver_cpus,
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
        overrides = [*job.changes, *overrides]  # The earlier driver ended before storing its overrides.
    refuse_secrets({"command line": list(overrides)})
    check_overrides(overrides)
    merged_env = merge_runtime_envs(job.runtime_env, runtime_env or {})
    check_runtime_env(merged_env)  # Ray reads the requirements files again, and they may have changed.
    deadlines = _deadlines_of_job(job, overrides)
    return Submission(
        name=job.name,
        run=job.run,
        words=job.words,
        retries=retries,
        again=True,
        overrides=tuple(overrides),
        working_dir=None if working_dir is None else str(working_dir),
        env=_job_variables(deadlines, working_dir) | {TRUSTED: EVERYTHING},  # An earlier job created this run.
        runtime_env=merged_env,
        deadlines=deadlines,
        driver_cpus=driver_cpus,
    )


def directory_to_upload(job: Job) -> Path | None:
    """Choose the directory to upload when a run is resumed without --working-dir.

    Return the current directory if the earlier job uploaded one, and None (no upload) otherwise.

    Raises:
        ConfigError: The current directory lacks the earlier job's configuration file. Uploading that directory
            could run different code.
    """
    if not job.working_dir:
        return None
    if job.words and Path(job.words[0]).is_file():
        return Path()
    raise ConfigError(
        f"Run {job.name!r} was submitted with an uploaded directory, but the current directory does not contain its "
        f"configuration file ({job.words[0] if job.words else 'unknown'}). Pass --working-dir DIRECTORY, or "
        "--working-dir none if the nodes have everything."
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


def _deadlines_of_job(job: Job, overrides: Sequence[str]) -> dict[str, float]:
    """Return the timeouts, by setting name, that determine how long `job` may take to stop.

    `overrides` are applied first, for example "deadlines.save_seconds=900".
    """
    tree: dict[str, Any] = {"deadlines": dict(job.deadlines)}
    for word in overrides:
        apply_override(tree, word)
    return _stop_deadlines(DeadlineSection.model_validate(tree["deadlines"]))


def _job_variables(deadlines: Mapping[str, float], working_dir: Path | None) -> dict[str, str]:
    """Return the environment variables that Quorum sets for a Ray job.

    One tells Ray how long to wait before killing a stopping job, based on the timeouts in `deadlines`. If a directory
    is uploaded, another holds the Git commit of Quorum's source.
    """
    wait = {"RAY_JOB_STOP_WAIT_TIME_S": str(int(sum(deadlines.values()) + STOP_SPARE_SECONDS))}
    return wait if working_dir is None else wait | {COMMIT: commit()}


def arguments_on_cluster(
    loaded: RunConfig, config: str, overrides: Sequence[str], working_dir: Path | None, runtime_env: Mapping[str, Any]
) -> list[str]:
    """Return the configuration name and the overrides to pass to a `quorum` command that runs inside a Ray job.

    `loaded` is the result of loading `config` with `overrides`.

    Raises:
        ConfigError: run.dir cannot be shared by the nodes, or the upload leaves out a file that the run needs.
    """
    check_run_dir(loaded.run.dir)
    name, excludes = _remote_config_name(config, working_dir), runtime_env.get("excludes", [])
    if working_dir is not None:
        require_ray()
        run_within(
            SUBMIT_SECONDS, lambda: check_needed_files(loaded, name, working_dir, excludes), f"reading {working_dir}"
        )
    return [name, *overrides, *(["cluster.address=auto"] if loaded.cluster.address == "local" else [])]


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


# ---- Following a job's log, and resubmitting a job whose node was lost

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
) -> Job:
    """Run a `quorum` command with the arguments `words` as a Ray job, and return the finished job.

    The job's log is passed to `write` as it grows. Ctrl-C stops the job, because the job has no run name by which the
    user could stop it later.
    """
    job = jobs.submit_command(words, label, working_dir, runtime_env or {})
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


# ---- Resolving a RUN argument to a local directory or a submitted run


def run_directory(run: str) -> Path:
    """Return the directory of a local or submitted run. Raise DataError if this machine cannot see it."""
    found = submitted_run(run, None)
    return resolve_run(run if found is None else found[1].run)


def submitted_run(run: str, address: str | None) -> tuple[Jobs, Job] | None:
    """Look up `run` on a cluster. Return the connection and the run's last submission, or None for a local run.

    Args:
        run: A path, a name under runs/, or the name of a submitted run.
        address: The address of Ray's job server. If it is None, a local run is looked for first. If there is no such
            run, the address is taken from RAY_API_SERVER_ADDRESS or RAY_ADDRESS.

    Raises:
        ConfigError, DataError: The run does not exist, or no cluster address is known.
        ResourceError: The cluster is unreachable.
    """
    if address is None:
        try:
            resolve_run(run)
        except DataError:
            if "/" in run or not any(os.environ.get(name) for name in ADDRESS_VARIABLES):
                raise
        else:
            return None
    jobs = Jobs(address)
    try:
        return jobs, jobs.submissions_named(run)[-1]
    except ConfigError as exc:
        raise ConfigError(f"{exc} This machine has no run directory with that name either.") from exc
