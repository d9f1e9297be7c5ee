"""Client for Ray's job server, which submits, finds and stops the jobs of runs.

Every call to the server has a timeout.
"""

from __future__ import annotations

import difflib
import json
import logging
import os
import re
import shlex
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, TypeVar
from urllib.parse import urlsplit

from quorum.configs.secrets import refuse_secrets
from quorum.errors import ConfigError, DataError, ResourceError, first_line
from quorum.utils.deadline import run_within
from quorum.utils.terminal import print_status

from ..records.run_dir import COMMIT, commit, resolve_run
from .read_files import loads_code_unnamed
from .runtime_env import merge_runtime_envs
from .supervisor import resume_overrides
from .upload import PROJECT, select_upload
from .upload_checks import HOW_TO_EXCLUDE, check_upload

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
UPLOADED_FROM = "quorum_uploaded_from"
"""The key in a Ray job's metadata that holds `Job.uploaded_from` as JSON."""
NAMED_PATHS = "quorum_named_paths"
"""The key in a Ray job's metadata that holds `Submission.named_paths` as JSON."""
FORK = "quorum_fork"
"""The key in a Ray job's metadata that holds `Submission.fork`."""
ENDED = ("succeeded", "failed", "stopped")
SUPERVISOR = ("python", "-m", "quorum.orchestration.jobs.supervisor")
_LOST = ("JOB_SUPERVISOR_ACTOR_DIED", "JOB_SUPERVISOR_ACTOR_UNKNOWN_FAILURE")
_KILLED = 137
# Matches the lines that Ray itself writes at the start of every job log.
_RAY_LINES = re.compile(
    r"^(.* job_manager\.py:\d+ -- )?(Runtime env is setting up|Running entrypoint for job).*(\n|\Z)", re.M
)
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

    If the run directory exists, the run then ignores the original overrides. It gets the edits of its CONFIG file.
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
    named_paths: tuple[str, ...] = ()
    """The paths in `working_dir` that the settings name, in the form that `select_upload` takes."""
    fork: str = ""
    """The absolute path of the checkpoint from which the run is forked. It is empty for any other run."""

    @property
    def changes(self) -> tuple[str, ...]:
        """The setting overrides that this submission applies to the stored configuration of an existing run."""
        return (*(resume_overrides(self.words) if self.resume else ()), *self.overrides)

    @property
    def entrypoint(self) -> str:
        """The job's shell command. It starts a supervisor process, which restarts training after a failure."""
        sets = [f"--set={override}" for override in self.overrides]
        known = ["--resume"] if self.resume else ["--again"] if self.again else []
        fork = ["--fork", self.fork] if self.fork else []
        options = ["--run", self.run, "--name", self.name, "--retries", str(self.retries), *known, *fork, *sets]
        return shlex.join(["exec", *SUPERVISOR, *options, "--", *self.words])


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
    uploaded_from: str | None = None
    """The absolute path that the uploaded directory has on the submitting machine, if it is known."""
    named_paths: tuple[str, ...] = ()
    """See `Submission.named_paths`."""
    fork: str = ""
    """See `Submission.fork`."""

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
    def cause(self) -> str:
        """Why the job failed: Quorum's last error in the log that Ray's message quotes, or else the last line."""
        _, prefix, error = self.message.rpartition("quorum: error: ")
        if prefix:
            return error.strip()
        return self.message.strip().rpartition("\n")[2][:300] or "no message"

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
        self._printed_notes: set[str] = set()
        require_ray()
        with _hide_address_variables(address is not None):
            self._client = self._request(lambda: _client(self.address))

    def submit(self, wanted: Submission) -> Job:
        """Submit a run. Raise ConfigError if a run with the same name or directory is still pending or running."""
        before = self.all()
        for job in before:
            if job.name == wanted.name or job.run == wanted.run:
                self.require_ended(job)
        number = 1 + max((job.number for job in before if job.name == wanted.name), default=0)
        # A stored run keeps the functions and files that earlier commands gave it, and passes them on to a fork.
        continued = [Path(wanted.run)] if wanted.resume else []
        continued += [Path(wanted.fork).parents[1]] if wanted.fork else []
        earlier = (path for job in before if Path(job.run) in continued for path in job.named_paths)
        wanted = replace(wanted, named_paths=tuple(sorted({*wanted.named_paths, *earlier})))
        metadata = {NAME: wanted.name, RUN: wanted.run, WORDS: json.dumps(wanted.words), NUMBER: str(number)}
        metadata |= {DEADLINES: json.dumps(dict(wanted.deadlines)), CHANGES: json.dumps(wanted.changes)}
        metadata[RUNTIME_ENV] = json.dumps(dict(wanted.runtime_env))
        if wanted.fork:
            metadata[FORK] = wanted.fork
        if wanted.working_dir is not None:
            metadata[UPLOADED_FROM] = json.dumps(str(Path(wanted.working_dir).resolve()))
            metadata[NAMED_PATHS] = json.dumps(wanted.named_paths)
        return self._send(
            f"quorum-{wanted.name}-{number}",  # IDs are unique, so only one of two simultaneous clients succeeds.
            wanted.entrypoint,
            metadata,
            working_dir=wanted.working_dir,
            runtime_env=merge_runtime_envs({"env_vars": wanted.env} if wanted.env else {}, wanted.runtime_env),
            cpus=wanted.driver_cpus,
            named_paths=wanted.named_paths,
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
        self,
        words: Sequence[str],
        label: str,
        working_dir: Path | None,
        runtime_env: Mapping[str, Any],
        named_paths: Sequence[str] = (),
    ) -> Job:
        """Start a `quorum` command with the arguments `words` as a Ray job whose ID contains `label`.

        The job is not retried, and `quorum status` does not list it. See `Submission` for `named_paths`.
        """
        refuse_secrets({"command line": list(words)})
        return self._send(
            f"quorum-{label}-{os.urandom(4).hex()}",
            shlex.join(["python", "-m", "quorum", *words]),
            {},
            working_dir=None if working_dir is None else str(working_dir),
            runtime_env=merge_runtime_envs({"env_vars": job_variables({}, working_dir)}, runtime_env),
            cpus=0,
            named_paths=named_paths,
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
        named_paths: Sequence[str] = (),
    ) -> Job:
        environment = {name: value for name, value in runtime_env.items() if name != "working_dir"}
        excludes = runtime_env.get("excludes", [])
        with TemporaryDirectory(prefix="quorum-upload-") as scratch:
            if working_dir is not None:
                if os.path.isdir(working_dir) and loads_code_unnamed(Path(working_dir), runtime_env):
                    named_paths = [*named_paths, PROJECT]
                environment["working_dir"] = self._stage(working_dir, Path(scratch, "work"), excludes, named_paths)
            if modules := environment.get("py_modules"):
                environment["py_modules"] = [
                    self._stage(module, Path(scratch, str(index)), excludes, [PROJECT])
                    for index, module in enumerate(modules)
                ]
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

    def _stage(self, source: str, scratch: Path, excludes: Sequence[str], named_paths: Sequence[str]) -> str:
        """Return a folder in `scratch` with the files of the directory `source` that may be uploaded.

        A URI or a single file is returned unchanged.
        """
        if not os.path.isdir(source):
            return source
        upload = run_within(
            SUBMIT_SECONDS, lambda: select_upload(Path(source), excludes, named_paths), f"reading {source}"
        )
        check_upload(upload)
        for note in upload.notes():
            if note not in self._printed_notes:  # An experiment uploads the same directory for each run.
                self._printed_notes.add(note)
                print_status(note)
        staged = scratch / upload.top.name  # A package is imported by the name of its folder.
        upload.link_into(staged)
        return str(staged)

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
                f"Ray's job server at {self.address} requires a valid token ({first_line(exc)}). Provide the token in "
                "~/.ray/auth_token, in the file that RAY_AUTH_TOKEN_PATH names, or in RAY_AUTH_TOKEN. If the cluster "
                "runs without authentication, set RAY_AUTH_MODE=disabled instead."
            ) from exc
        except (ConnectionError, OSError, TimeoutError) as exc:
            raise ResourceError(
                f"Cannot reach Ray's job server at {self.address} ({first_line(exc)[:300]})."
                f"{_proxy_advice(self.address)} Pass --address http://HEAD:8265 for a head node that runs the "
                "dashboard. On Kubernetes, first run `kubectl port-forward service/NAME-head-svc 8265`."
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


def _proxy_advice(address: str) -> str:
    """Return sentences to append to an error if requests to `address` go through a proxy, or an empty string.

    The proxy's URL is left out, because it may contain a password.
    """
    from requests.utils import should_bypass_proxies  # Ray's client sends its requests with this library.

    try:
        url = urlsplit(address)
        if not url.hostname or should_bypass_proxies(address, None):
            return ""
    except ValueError:  # The address is malformed.
        return ""
    for name in (f"{url.scheme}_proxy", f"{url.scheme.upper()}_PROXY", "all_proxy", "ALL_PROXY"):
        if os.environ.get(name):
            return (
                f" The request went to the proxy that the environment variable {name} names. To connect directly, "
                f"add {url.hostname} to the variable no_proxy."
            )
    return ""


def _translate_server_error(address: str, exc: Exception) -> Exception:
    text = " ".join(str(exc).split())
    if "already exists" in text:
        return ConfigError(f"Another client submitted the same run to {address} just now. See `quorum status`.")
    if _TOO_LARGE.match(text):
        return ConfigError(
            f"The working directory is too large for {address} or a proxy in front of it ({text[:200]}). "
            f"{HOW_TO_EXCLUDE}"
        )
    if "No available agent" in text:
        return ResourceError(
            f"Ray's job server at {address} has no agent to start the job. If the cluster has just started, try "
            "again. Otherwise, another Ray instance on the head node, such as a local run, may have taken the agent's "
            "port. Restart the head with `--dashboard-agent-listen-port` set to a free port."
        )
    if _SERVER_ERROR.match(text):
        return ResourceError(
            f"Ray's job server at {address} failed ({text[:600]}). Try again. If the error persists, see "
            "/tmp/ray/session_latest/logs/dashboard.log on the head node." + _proxy_advice(address)
        )
    return DataError(f"Ray's job server at {address} refused the request: {text[:600]}{_proxy_advice(address)}")


def _resolve_address(given: str | None) -> str:
    found = given or next((value for name in ADDRESS_VARIABLES if (value := os.environ.get(name))), "")
    if not found:
        raise ConfigError(
            "No cluster address was given. Pass --address http://HEAD:8265 or set RAY_ADDRESS. For a run on this "
            "machine, use `quorum train`, `quorum top RUN` or `quorum train --resume RUN`."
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
        uploaded_from=json.loads(metadata.get(UPLOADED_FROM, "null")),
        named_paths=tuple(json.loads(metadata.get(NAMED_PATHS, "[]"))),
        fork=metadata.get(FORK, ""),
    )


STOP_SPARE_SECONDS = 60
"""A safety margin, in seconds, that is added to the time that a job gets to stop before Ray kills it."""


def job_variables(deadlines: Mapping[str, float], working_dir: Path | None) -> dict[str, str]:
    """Return the environment variables that Quorum sets for a Ray job.

    One tells Ray how long to wait before killing a stopping job, based on the timeouts in `deadlines`. If a directory
    is uploaded, another holds the Git commit of Quorum's source.
    """
    wait = {"RAY_JOB_STOP_WAIT_TIME_S": str(int(sum(deadlines.values()) + STOP_SPARE_SECONDS))}
    return wait if working_dir is None else wait | {COMMIT: commit()}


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
