"""Runs submitted to Ray's job server: what is sent, how a run stands, and following it to its end.

Every call is bounded, every failure says what to do.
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

from quorum.configs.consent import EVERYTHING, TRUSTED, consents
from quorum.configs.load import apply_override, check_overrides, preset_names
from quorum.configs.schema import DeadlineSection, RunConfig
from quorum.configs.secrets import refuse_secrets
from quorum.deadline import run_within
from quorum.errors import ConfigError, DataError, QuorumError, ResourceError, first_line
from quorum.orchestration.elastic.control import use_token
from quorum.orchestration.jobs.runtime_env import merge_runtime_envs
from quorum.orchestration.jobs.supervisor import overrides_of
from quorum.orchestration.jobs.upload_checks import HOW_TO_EXCLUDE, NOT_UPLOADED, check_needed_files, check_upload
from quorum.orchestration.planning.registries import load_run_config
from quorum.orchestration.records.run_dir import COMMIT, commit, resolve_run

# ---- Names of submitted runs: what they may look like, and the ids of their submissions.

_ALLOWED = re.compile(r"[a-z0-9]([a-z0-9._-]{0,61}[a-z0-9])?")


def check_name(name: str) -> str:
    """`name`, when it can be one: it becomes part of ids and of URLs. Raises ConfigError."""
    if not _ALLOWED.fullmatch(name):
        raise ConfigError(
            f"{name!r} cannot be the name of a run: use at most 63 lower-case letters, digits, '.', '_' and '-', "
            "first and last a letter or a digit (--name NAME)"
        )
    return name


def name_of_dir(run_dir: str) -> str:
    """A name made of the last part of a run directory; the caller checks it."""
    return re.sub(r"[^a-z0-9._-]+", "-", run_dir.rstrip("/").rpartition("/")[2].lower()).strip("-._")


# ---- The client

T = TypeVar("T")
CALL_SECONDS, SUBMIT_SECONDS = 30.0, 600.0
"""For an answer, and for a working directory to be uploaded."""
ADDRESS_VARIABLES = ("RAY_API_SERVER_ADDRESS", "RAY_ADDRESS")
NAME, RUN, WORDS, NUMBER = "quorum_name", "quorum_run", "quorum_words", "quorum_number"
DEADLINES, CHANGES = "quorum_deadlines", "quorum_changes"
"""Keys of a job's metadata: name, run directory, `train`'s words as JSON, number of the submission, and as JSON the
deadlines in seconds that a driver told to stop may use up, and `Submission.changes`."""
RUNTIME_ENV = "quorum_runtime_env"
"""Metadata key for `Submission.runtime_env`, stored as JSON so that `quorum resume` can send it again."""
ENDED = ("succeeded", "failed", "stopped")
SUPERVISOR = ("python", "-m", "quorum.orchestration.jobs.supervisor")
_LOST = ("JOB_SUPERVISOR_ACTOR_DIED", "JOB_SUPERVISOR_ACTOR_UNKNOWN_FAILURE")
_KILLED = 137
_RAY_LINES = re.compile(r"^.* job_manager\.py:\d+ -- (Runtime env is setting up|Running entrypoint).*(\n|\Z)", re.M)
"""Ray's own at the head of each log: they say nothing of the run."""
_SERVER_ERROR = re.compile(r"[^:]*status code 5\d\d")
_TOO_LARGE = re.compile(r"[^:]*status code 413")


@dataclass(frozen=True, slots=True)
class Submission:
    """What is sent to the cluster for one run."""

    name: str
    run: str
    """Run directory, absolute."""
    words: tuple[str, ...]
    """CONFIG and overrides of `train`."""
    retries: int
    """How often a driver that died is started again by the job itself."""
    working_dir: str | None
    """Uploaded for driver and actors; None: the nodes have Quorum and the configuration."""
    resume: bool = False
    """The run may have been started before; the overrides among `words` change how it goes on."""
    again: bool = False
    """It was submitted before with these words, which count only if it never began."""
    overrides: tuple[str, ...] = ()
    """For the resumed run."""
    env: Mapping[str, str] = field(default_factory=dict)
    deadlines: Mapping[str, float] = field(default_factory=dict)
    """That the time to stop was made of, in seconds; for `Job.deadlines`."""
    driver_cpus: float = 0.0
    """That the supervisor takes of a node: with any it may be placed on every node, with none it is on the head."""
    runtime_env: Mapping[str, Any] = field(default_factory=dict)
    """The user's Ray runtime environment. Its variables take precedence over `env`."""

    @property
    def changes(self) -> tuple[str, ...]:
        """Overrides that a run which was started before has only from this submission."""
        return (*(overrides_of(self.words) if self.resume else ()), *self.overrides)

    @property
    def entrypoint(self) -> str:
        """The shell command that supervises the run."""
        sets = [f"--set={override}" for override in self.overrides]
        known = ["--resume"] if self.resume else ["--again"] if self.again else []
        options = ["--run", self.run, "--name", self.name, "--retries", str(self.retries), *known, *sets]
        return shlex.join([*SUPERVISOR, *options, "--", *self.words])


@dataclass(frozen=True, slots=True)
class Job:
    """One submission of a run, as Ray tells it."""

    id: str
    name: str
    run: str
    words: tuple[str, ...]
    number: int
    state: str
    """pending, running, succeeded, failed or stopped"""
    message: str
    error: str
    """Ray's kind of error; empty without one."""
    code: int | None
    """Exit code of the entry point."""
    started: float
    """Unix time in seconds."""
    ended: float | None
    node: str
    """Id of the node that the driver is on; empty before it starts."""
    sent_env: Mapping[str, Any]
    """The runtime environment as Ray holds it, with URIs in place of the uploaded directories."""
    deadlines: Mapping[str, float]
    """Of the run, in seconds, those that `quorum stop` waits for; empty where they were not sent."""
    changes: tuple[str, ...] = ()
    """See `Submission.changes`."""
    runtime_env: Mapping[str, Any] = field(default_factory=dict)
    """See `Submission.runtime_env`."""

    @property
    def working_dir(self) -> str | None:
        """The URI of the uploaded working directory, or None if nothing was uploaded."""
        return self.sent_env.get("working_dir")

    @property
    def is_live(self) -> bool:
        return self.state not in ENDED

    @property
    def end(self) -> str:
        """How it ended, to be put after the run's name: "has failed"."""
        return "was stopped" if self.state == "stopped" else f"has {self.state}"

    @property
    def is_lost(self) -> bool:
        """Whether supervisor and driver are gone with their node, or were killed together."""
        return self.state == "failed" and (self.error in _LOST or self.code in (_KILLED, -9))

    @property
    def exit_code(self) -> int:
        """Of the run, as `quorum train` would have given it: 143 after `stop`, 5 when it was lost."""
        if self.state == "stopped":
            return 143
        if self.code is not None and self.code >= 0:
            return self.code
        return {"succeeded": 0}.get(self.state, 5)


class Jobs:
    """The submitted runs of a cluster."""

    def __init__(self, address: str | None = None) -> None:
        """Connect to a dashboard, http://HOST:8265; None takes RAY_API_SERVER_ADDRESS or RAY_ADDRESS. Raises
        ConfigError without any address, ResourceError where nobody answers or Ray's token is missing or wrong."""
        self.address = _address(address)
        require_ray()
        use_token()
        with _without_variables(address is not None):
            self._client = self._ask(lambda: _client(self.address))

    def submit(self, wanted: Submission) -> Job:
        """Start a run. Raises ConfigError when one of the same name or in the same directory is not over."""
        before = self.all()
        for job in before:
            if job.name == wanted.name or job.run == wanted.run:
                self.require_over(job)
        number = 1 + max((job.number for job in before if job.name == wanted.name), default=0)
        metadata = {NAME: wanted.name, RUN: wanted.run, WORDS: json.dumps(wanted.words), NUMBER: str(number)}
        metadata |= {DEADLINES: json.dumps(dict(wanted.deadlines)), CHANGES: json.dumps(wanted.changes)}
        metadata[RUNTIME_ENV] = json.dumps(dict(wanted.runtime_env))
        return self._send(
            f"quorum-{wanted.name}-{number}",  # Ray takes each id once: of two clients that submit it at once one fails
            wanted.entrypoint,
            metadata,
            working_dir=wanted.working_dir,
            runtime_env=merge_runtime_envs({"env_vars": wanted.env} if wanted.env else {}, wanted.runtime_env),
            cpus=wanted.driver_cpus,
        )

    def require_over(self, job: Job) -> None:
        """Raise ConfigError where a submission is not over."""
        if job.is_live:
            raise ConfigError(
                f"run {job.name!r} is {job.state} at {self.address} (run directory {job.run}): follow it with "
                f"`quorum logs {job.name} --follow`, end it with `quorum stop {job.name}`, or choose another "
                "--name and run.dir"
            )

    def run_command(self, job: Job, entrypoint: str, label: str) -> Job:
        """Start a command of `quorum` on the cluster beside a live run, with the run's own code.

        It is in no list; what is returned has the run's name all the same.
        """
        new_id = f"{job.id}-{label}-{os.urandom(4).hex()}"
        sent = self._send(new_id, entrypoint, {}, working_dir=job.working_dir, runtime_env=job.sent_env, cpus=0)
        return replace(sent, name=job.name, run=job.run)

    def submit_command(
        self, words: Sequence[str], label: str, working_dir: Path | None, runtime_env: Mapping[str, Any]
    ) -> Job:
        """Start `quorum WORDS` as a job with `label` in its ID. It is not retried or listed by `quorum status`."""
        refuse_secrets({"command line": list(words)})
        return self._send(
            f"quorum-{label}-{os.urandom(4).hex()}",
            shlex.join(["python", "-m", "quorum", *words]),
            {},
            working_dir=None if working_dir is None else str(working_dir),
            runtime_env=merge_runtime_envs({"env_vars": _environment({}, working_dir)}, runtime_env),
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
        self._ask(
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
        """Submissions of runs, oldest first; other jobs of the cluster are left out."""
        found = [_job(details) for details in self._ask(self._client.list_jobs)]
        return sorted((job for job in found if job.name), key=lambda job: (job.started, job.number))

    def of_name(self, name: str) -> list[Job]:
        """Submissions of one run, oldest first. Raises ConfigError with the nearest names when there are none."""
        every = self.all()
        found = sorted((job for job in every if job.name == name), key=lambda job: job.number)
        if not found:
            names = sorted({job.name for job in every})
            if not names:
                raise ConfigError(
                    f"no run {name!r} at {self.address}: nothing was submitted there with `quorum submit`"
                )
            near = ", ".join(difflib.get_close_matches(name, names, 3, 0.4) or names[:3])
            raise ConfigError(f"no run {name!r} at {self.address}; did you mean {near}? `quorum status` lists all")
        return found

    def job(self, job_id: str) -> Job:
        """How a submission stands."""
        return _job(self._ask(lambda: self._client.get_job_info(job_id)))

    def log(self, job_id: str) -> str:
        """All that a submission has written so far. ResourceError too while its node is not reached."""
        return _RAY_LINES.sub("", str(self._ask(lambda: self._client.get_job_logs(job_id))))

    def stop(self, job_id: str) -> bool:
        """Have a submission end; does not wait. Returns whether it was running."""
        return bool(self._ask(lambda: self._client.stop_job(job_id)))

    def _ask(self, call: Callable[[], T], seconds: float = CALL_SECONDS) -> T:
        import ray.exceptions

        try:
            return run_within(seconds, call, "an answer of Ray's job server")
        except ray.exceptions.AuthenticationError as exc:
            raise ResourceError(
                f"Ray's job server at {self.address} asks for its token ({first_line(exc)}): set RAY_AUTH_MODE=token "
                "and RAY_AUTH_TOKEN_PATH (a file) or RAY_AUTH_TOKEN in the environment, by default ~/.ray/auth_token"
            ) from exc
        except (ConnectionError, OSError, TimeoutError) as exc:
            raise ResourceError(
                f"Ray's job server at {self.address} is not reached ({first_line(exc)[:300]}): give --address "
                "http://HEAD:8265 of a Ray with its dashboard (`ray start --head`), through `kubectl port-forward "
                "service/NAME-head-svc 8265` on Kubernetes"
            ) from exc
        except (RuntimeError, ValueError) as exc:
            raise _refused(self.address, exc) from exc


def require_ray() -> None:
    """Raise ResourceError if Ray, the only package that a job client needs beyond the base install, is missing."""
    if find_spec("ray") is None:
        raise ResourceError(
            "Ray is not installed. To submit and watch jobs from this machine, install Quorum's client extra: run "
            "`pip install '.[client]'` in its source tree. To train on this machine too, run `quorum install`."
        )


def _refused(address: str, exc: Exception) -> Exception:
    text = " ".join(str(exc).split())
    if "already exists" in text:
        return ConfigError(f"the same run was submitted to {address} at the same time; `quorum status` shows it")
    if _TOO_LARGE.match(text):
        return ConfigError(
            f"the working directory is larger than {address}, or a proxy before it, takes ({text[:200]}). "
            f"{HOW_TO_EXCLUDE}"
        )
    if _SERVER_ERROR.match(text):
        return ResourceError(
            f"Ray's job server at {address} failed ({text[:600]}): try again; if it stays so, see dashboard.log in "
            "/tmp/ray/session_latest/logs of the head node"
        )
    return DataError(f"Ray's job server at {address} refused: {text[:600]}")


def _address(given: str | None) -> str:
    found = given or next((value for name in ADDRESS_VARIABLES if (value := os.environ.get(name))), "")
    if not found:
        raise ConfigError(
            "no cluster to ask: give --address http://HEAD:8265, or set RAY_ADDRESS; `quorum train` needs none"
        )
    return found if "://" in found or found == "auto" or not given else f"http://{found}"


@contextmanager
def _without_variables(is_given: bool) -> Iterator[None]:
    """Ray lets its variables overrule an address that was given; a command line means what it says."""
    taken = {name: os.environ.pop(name) for name in ADDRESS_VARIABLES if is_given and name in os.environ}
    try:
        yield
    finally:
        os.environ.update(taken)


def _client(address: str) -> Any:
    from ray.job_submission import JobSubmissionClient

    for name in ("ray.dashboard.modules.dashboard_sdk", "ray._private.runtime_env"):
        logging.getLogger(name).setLevel(logging.ERROR)  # ten lines on what was packed and left out
    return JobSubmissionClient(address)


def _job(details: Any) -> Job:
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


# ---- What a run's submission consists of, checked before anything is sent.

STOP_DEADLINES = ("learn_seconds", "save_seconds", "stop_seconds")
"""That a driver told to stop may use up. The first bounds a micro-batch and not the update that it finishes, the second
a disk's silence and not the checkpoint: what is allowed for both is a guess, and what takes longer is cut off and done
again."""
STOP_SPARE_SECONDS = 60
"""Beyond them, before Ray kills the driver."""


def of_config(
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
    """The submission of a new run.

    Args:
        config: preset name or YAML file; a file must be in the working directory, or absolute without one.
        name: of the run; None takes the last part of run.dir.
        working_dir: uploaded to every node; None uploads nothing.
        retries, driver_cpus: see `Submission`.
        resume: go on with the run that the directory holds, if any, with these overrides and its own configuration.

    Raises:
        ConfigError: the configuration, the name or a path cannot be used on a cluster, or a value holds a secret.
    """
    resolved = load_run_config(config, overrides)
    check_run_dir(resolved.run.dir)
    words = [_checked_config_name(resolved, config, working_dir, runtime_env or {}), *overrides]
    if resolved.cluster.address == "local":
        words.append("cluster.address=auto")  # a job's driver belongs to the cluster that it was submitted to
    refuse_secrets({"configuration": resolved.model_dump(mode="json"), "command line": words, "--name": name or ""})
    deadlines = _stop_deadlines(resolved.deadlines)
    return Submission(
        name=check_name(name or name_of_dir(resolved.run.dir)),
        run=resolved.run.dir,
        words=tuple(words),
        retries=retries,
        resume=resume,
        working_dir=None if working_dir is None else str(working_dir),
        env=_environment(deadlines, working_dir) | {TRUSTED: consents() if resume else EVERYTHING},
        runtime_env=runtime_env or {},
        deadlines=deadlines,
        driver_cpus=driver_cpus,
    )


def of_job(
    job: Job,
    overrides: Sequence[str],
    *,
    retries: int,
    working_dir: Path | None,
    driver_cpus: float,
    runtime_env: Mapping[str, Any] | None = None,
) -> Submission:
    """The submission that goes on with the run of an earlier one; see `of_config`.

    Overrides are checked against the schema; against the run's own configuration its driver does it.
    """
    if not job.node or job.code in (DataError.exit_code, ResourceError.exit_code):
        overrides = [*job.changes, *overrides]  # its driver never came to write them into the run's configuration
    refuse_secrets({"command line": list(overrides)})
    check_overrides(overrides)
    deadlines = _deadlines_of_job(job, overrides)
    return Submission(
        name=job.name,
        run=job.run,
        words=job.words,
        retries=retries,
        again=True,
        overrides=tuple(overrides),
        working_dir=None if working_dir is None else str(working_dir),
        env=_environment(deadlines, working_dir) | {TRUSTED: EVERYTHING},  # a job of that name began the run
        runtime_env=merge_runtime_envs(job.runtime_env, runtime_env or {}),
        deadlines=deadlines,
        driver_cpus=driver_cpus,
    )


def directory_to_upload(job: Job) -> Path | None:
    """What to upload for the run of an earlier submission where the user does not say; None uploads nothing.

    Raises:
        ConfigError: a directory was uploaded then, and the current one is not that: it would run other code.
    """
    if not job.working_dir:
        return None
    if job.words and Path(job.words[0]).is_file():
        return Path()
    raise ConfigError(
        f"run {job.name!r} was submitted with a directory that was uploaded, and the current one does not hold its "
        f"configuration file ({job.words[0] if job.words else 'unknown'}): give --working-dir DIRECTORY to upload, or "
        "--working-dir none where the nodes have everything"
    )


def check_run_dir(run_dir: str) -> None:
    """A submitted run's directory is a path that means the same on every node. Raises ConfigError."""
    if "://" in run_dir:
        raise ConfigError(
            f"run.dir is {run_dir}: object stores cannot hold a run, which needs locks and renames; give a path "
            "mounted on all nodes (NFS, Lustre, a ReadWriteMany volume)"
        )
    if not run_dir.startswith("/"):
        raise ConfigError(
            f"run.dir is {run_dir}: a submitted run's directory must be a path mounted on all nodes, written in full "
            "(run.dir=/shared/runs/NAME): a relative one would be in the job's temporary copy of the working directory"
        )


def _stop_deadlines(deadlines: DeadlineSection) -> dict[str, float]:
    return {name: getattr(deadlines, name) for name in STOP_DEADLINES}


def _deadlines_of_job(job: Job, overrides: Sequence[str]) -> dict[str, float]:
    """Those of the run, which the client may not see: as they were submitted, then overridden."""
    tree: dict[str, Any] = {"deadlines": dict(job.deadlines)}
    for word in overrides:
        apply_override(tree, word)
    return _stop_deadlines(DeadlineSection.model_validate(tree["deadlines"]))


def _environment(deadlines: Mapping[str, float], working_dir: Path | None) -> dict[str, str]:
    """How long Ray lets a driver that was told to stop finish its update, save, and end its actors; and which source
    was uploaded."""
    wait = {"RAY_JOB_STOP_WAIT_TIME_S": str(int(sum(deadlines.values()) + STOP_SPARE_SECONDS))}
    return wait if working_dir is None else wait | {COMMIT: commit()}


def config_on_cluster(
    config: str, overrides: Sequence[str], working_dir: Path | None, runtime_env: Mapping[str, Any] | None = None
) -> str:
    """Return the CONFIG argument for a job, after checking that the nodes will have the files that it needs.

    Raises:
        ConfigError: The configuration is invalid, or the upload leaves out a file that it needs.
    """
    return _checked_config_name(load_run_config(config, overrides), config, working_dir, runtime_env or {})


def _checked_config_name(
    loaded: RunConfig, config: str, working_dir: Path | None, runtime_env: Mapping[str, Any]
) -> str:
    """Do the work of `config_on_cluster` for a configuration that is already loaded."""
    name, excludes = _config_on_the_cluster(config, working_dir), runtime_env.get("excludes", [])
    if working_dir is not None:
        require_ray()
        run_within(
            SUBMIT_SECONDS, lambda: check_needed_files(loaded, name, working_dir, excludes), f"reading {working_dir}"
        )
    return name


def _config_on_the_cluster(config: str, working_dir: Path | None) -> str:
    """CONFIG as the driver is to be told: presets by name, files below the working directory relative to it."""
    path = Path(config)
    if config in preset_names() and not path.is_file():
        return config
    if working_dir is None:
        if path.is_absolute():
            return config
        raise ConfigError(
            f"{config}: without a working directory the nodes read the configuration themselves; give its full path on "
            "storage that they share, or a preset's name"
        )
    try:
        return str(path.resolve().relative_to(working_dir.resolve()))
    except ValueError as exc:
        raise ConfigError(
            f"{config} is not in the working directory {working_dir} that is uploaded: move it there, or give "
            "--working-dir"
        ) from exc


# ---- Following a run to its end: its log as it grows, and a new submission when its node is lost.

LOOK_SECONDS = 1.0
SHARE_OF_TIME = 0.1
"""Of it at most is spent on reading the log, which comes whole each time: a long log is read less often."""
SILENT_SECONDS = 300.0
"""Without any answer of the cluster before the client gives up; the job may go on."""
Write = Callable[[str], None]


class Line:
    """Questions to a cluster that may be silent for a while."""

    def __init__(self, way_on: str) -> None:
        """`way_on` is said to whoever gives up: what may go on, and how to see it."""
        self._way_on, self._heard = way_on, time.monotonic()

    def ask(self, question: Callable[[], T]) -> T | None:
        """The answer; None without one. Raises ResourceError after `SILENT_SECONDS` without any."""
        try:
            answer = question()
        except ResourceError as exc:
            if time.monotonic() - self._heard > SILENT_SECONDS:
                raise ResourceError(
                    f"the cluster has been silent for {SILENT_SECONDS:g} s ({exc}); {self._way_on}"
                ) from exc
            return None
        self._heard = time.monotonic()
        return answer


def follow(jobs: Jobs, job: Job, write: Write, *, resubmit: Submission | None = None) -> Job:
    """Write a submission's log, as it comes, until it ends. One that is lost with its node is submitted again as
    `resubmit`, at most `retries` times.

    Returns:
        The last submission, as it ended.

    Raises:
        ResourceError: the cluster was silent for `SILENT_SECONDS`; what runs there may go on.
    """
    num_left = resubmit.retries if resubmit is not None else 0
    while True:
        ended = _to_the_end(jobs, job, write)
        if not ended.is_lost or resubmit is None or not num_left:
            return ended
        num_left -= 1
        job = _submit_again(jobs, ended, replace(resubmit, again=True))
        write(
            f"quorum: job {ended.id} was lost ({_reason(ended)}); submitted again as {job.id}, from the last "
            f"checkpoint of {job.run}; {num_left} more times if needed\n"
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
    """Run `quorum WORDS` as a Ray job, pass its log to `write` as it grows, and return the finished job.

    Ctrl-C stops the job, because it has no run name by which the user could stop it later.
    """
    job = jobs.submit_command(words, label, working_dir, runtime_env or {})
    try:
        return follow(jobs, job, write)
    except KeyboardInterrupt:
        jobs.stop(job.id)
        raise


def _submit_again(jobs: Jobs, lost: Job, wanted: Submission) -> Job:
    """A submission after `lost`: made now, or found where the answer to it, or somebody else's, got lost. Raises
    ResourceError."""
    line = Line(f"job {lost.id} was lost ({_reason(lost)}); go on with its run: `quorum resume {lost.name}`")

    def later() -> Job:
        known = [job for job in jobs.all() if job.name == lost.name and job.number > lost.number]
        return known[-1] if known else jobs.submit(wanted)

    while (job := line.ask(later)) is None:
        time.sleep(LOOK_SECONDS)
    return job


def _to_the_end(jobs: Jobs, job: Job, write: Write) -> Job:
    """Write what its log gets longer by, until it is over; returns how it ended."""
    command = f"quorum logs {job.name}" if job.name else f"ray job logs {job.id}"
    line = Line(f"job {job.id} may go on: `{command} --follow`")
    num_seen, next_look = 0, 0.0
    while True:
        now = line.ask(lambda: jobs.job(job.id))
        began = time.monotonic()
        if began >= next_look or (now is not None and not now.is_live):
            with suppress(QuorumError):  # the node that has it is gone, or slow: how the job stands is asked for above
                text = jobs.log(job.id)
                write(text[num_seen:])
                num_seen = max(num_seen, len(text))
            next_look = time.monotonic() + max(LOOK_SECONDS, (time.monotonic() - began) / SHARE_OF_TIME)
        if now is not None and not now.is_live:
            return now
        time.sleep(LOOK_SECONDS)


def _reason(job: Job) -> str:
    return job.error or f"exit code {job.code}"


# ---- Which run is meant by a word: a directory of this machine, or the name of a submitted run.


def run_directory(run: str) -> Path:
    """Directory of a run of this machine, or of a submitted one (`submitted_run`) where it is seen from here. Raises
    DataError where it is not."""
    found = submitted_run(run, None)
    return resolve_run(run if found is None else found[1].run)


def submitted_run(run: str, address: str | None) -> tuple[Jobs, Job] | None:
    """The last submission that has the name `run`; None where it is a run of this machine.

    Args:
        run: a path, a name under runs/, or the name of a submitted run.
        address: of the cluster it was submitted to; when given, `run` is a name there. None: a run of this machine
            comes first, then the cluster that the environment names, if it names any.

    Raises:
        ConfigError, DataError: there is no such run, or no cluster to ask.
        ResourceError: the cluster is not reached.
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
        return jobs, jobs.of_name(run)[-1]
    except ConfigError as exc:
        raise ConfigError(f"{exc}; nor is it a run directory here") from exc
