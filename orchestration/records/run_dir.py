"""Creates, locks and reads run directories. While a run is active, its driver holds the lock and updates `run.json`."""

from __future__ import annotations

import fcntl
import json
import os
import shutil
import socket
import subprocess
import time
import uuid
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import IO, Any

from quorum import __version__
from quorum.configs.load import read_places
from quorum.configs.places import PLACES_FILE, Places
from quorum.configs.schema import RunConfig
from quorum.configs.sections import given_settings
from quorum.configs.setting_names import all_settings
from quorum.errors import (
    ConfigError,
    DataError,
    Interrupted,
    NothingToLearn,
    ResourceError,
    StageError,
    StoppedByGuard,
    StorageError,
)
from quorum.host.machine import SUBMITTED_AS, copy_environment
from quorum.migration import RULES, migrated_info
from quorum.utils.storage import storage_errors, write_atomic
from quorum.utils.terminal import shell_quote

from .code_record import record_code
from .fetch_record import read_fetch_record
from .jsonl import as_fields
from .remote_logs import FOLDER as PARTS
from .run_end import saved_step
from .setting_rows import TYPED, SettingRow
from .settings_log import Authorship, read_log, record_rows, record_start
from .split_record import write_split_record
from .stretches import Stretch, stretch_rows

COMMIT = "QUORUM_COMMIT"
"""The environment variable that tells a submitted Ray job the Git commit of its source code.

The job cannot ask Git, because the code is sent to the cluster without the repository.
"""
_GIT_SECONDS = 10.0
SAMPLE_FILE = "first_prompt.json"
"""The name of the file in the run directory that shows the first prompt as the model sees it."""
ACCOUNT_FILE = "account.json"
SUBDIRECTORIES = ("groups", "audit", "checkpoints")
TRACKERS_FILE = "sinks.json"
"""The file in the run directory that records what each experiment tracker has received, for use after a resume."""
FETCH_FOLDER = ".fetched.tmp"
"""The folder that receives a remote copy before its files move into an existing, empty run directory."""
FORK_FOLDER = ".forked.tmp"
"""The same for the files of a fork."""
OUTDATED_FOLDER = ".outdated"
"""The folder that keeps a directory's files after the run has continued elsewhere."""
IN_EMPTY_DIRECTORY = frozenset({"lost+found", "lock", FETCH_FOLDER, FORK_FOLDER, OUTDATED_FOLDER})
"""The entries that belong to no run. A new volume has the first of them."""


@dataclass(frozen=True, slots=True)
class RunInfo:
    """The contents of `run.json`: a run's identity, its state and its current driver process."""

    run_id: str
    namespace: str
    incarnation: int
    """The attempt number, which rises with every resume, learner restart and rollback."""
    branch: int
    address: str
    """Address of the run's Ray cluster.

    It starts as the value of `cluster.address`, and is replaced with the actual HOST:PORT once the actors have started.
    """
    driver_pid: int
    started_at: str
    quorum_version: str
    state: str = "running"
    """One of running, done, interrupted, failed or stopped (by the guard). A killed run keeps the state "running"."""
    message: str = ""
    """Why the run ended early. It is empty for a run that is running or done."""
    prompts_hash: str = ""
    """Hash of the training prompts, as the latest attempt rendered them. It is empty for an evaluation-only run."""
    submitted_as: str = ""
    """The name under which the run was submitted as a cluster job, or empty if it was started directly."""
    commit: str = ""
    """The Git commit of the Quorum code that last started or resumed the run.

    It ends in "-dirty" if the code had local changes, and is "unknown" outside a Git repository.
    """
    readers: int = 1
    """The value of `quorum.migration.RULES` in the release that last started or resumed the run."""
    restarts: int = 0
    """The number of attempts that followed a failure. A rollback or a resume after a stop does not count."""
    copy_id: str = ""
    """The ID that replaces `run_id` in experiment trackers if this directory is a copy of a run, otherwise empty."""
    drivers: tuple[str, ...] = ()
    """The stored form of `lineage`. It is empty until the first resume."""
    reached_hours: float = 0.0
    """The value of `run.max_hours` that has ended the run, or 0 if none has."""
    host: str = ""
    """The name of the latest driver's machine. It is empty in runs up to release 0.10."""
    final_step: int | None = None
    """The number of steps after which training has ended, or None while it may go on. Later rows are superseded."""

    @property
    def lineage(self) -> tuple[str, ...]:
        """The IDs of the drivers that have written this directory, oldest first. A copy begins a new lineage."""
        return self.drivers or (self.run_id,)

    def resume_command(self, path: Path) -> str:
        """Return the shell command that resumes the run stored in `path`."""
        return (
            f"quorum resume {self.submitted_as}" if self.submitted_as else f"quorum train --resume {shell_quote(path)}"
        )

    @property
    def rank_namespace(self) -> str:
        """The Ray namespace of the learner ranks, which changes at every restart. Other actors stay in `namespace`."""
        return _namespace(self.run_id, self.incarnation)


class RunDir:
    """A run directory that this process has opened and locked for exclusive use."""

    def __init__(self, path: Path, info: RunInfo, lock: IO[str]) -> None:
        self.path, self.info = path, info
        self._lock = lock

    @classmethod
    def create(cls, config: RunConfig, prompts_hash: str = "", authorship: Authorship | None = None) -> RunDir:
        """Create and lock a new run directory, or fill an empty one. It counts as a run once it has `run.json`.

        Without `authorship`, all given settings of `config` count as overrides.

        Raises:
            ConfigError: the directory is not empty, possibly because another driver has just created it.
            ResourceError: the directory cannot be created, or another driver is filling it.
        """
        path = config.run_path.absolute()
        if not is_vacant(path):
            raise already_exists_error(path)
        create = cls._create_in_place if path.exists() else cls._create_atomically
        run_id = uuid.uuid4().hex[:12]
        ours = _driver_fields(run_id, 0, config)
        info = RunInfo(run_id=run_id, branch=0, prompts_hash=prompts_hash, readers=RULES, **ours)
        authorship = authorship or Authorship(dict.fromkeys(all_settings() & given_settings(config), TYPED))
        try:
            return create(path, info, config, authorship)
        except (OSError, StorageError) as exc:
            if not is_vacant(path):
                raise already_exists_error(path) from exc
            cause = exc.__cause__ or exc
            raise cannot_create_error(path, getattr(cause, "strerror", None) or cause) from exc

    @classmethod
    def _create_atomically(cls, path: Path, info: RunInfo, config: RunConfig, authorship: Authorship) -> RunDir:
        beside = path.with_name(f".{path.name}.{info.run_id}.tmp")
        try:
            beside.mkdir(parents=True)
            run = cls(beside, info, _lock(beside))
            run._write_first_files(path, config, authorship)
            beside.rename(path)  # The lock moves with the directory. The rename fails if another run took the path.
        finally:
            shutil.rmtree(beside, ignore_errors=True)  # The temporary directory exists only after a failure.
        run.path = path
        return run

    @classmethod
    def _create_in_place(cls, path: Path, info: RunInfo, config: RunConfig, authorship: Authorship) -> RunDir:
        """Fill an empty directory. A rename would fail for a mount point, and would lose its permissions."""
        run = cls(path, info, _lock(path))
        with ExitStack() as on_failure:
            on_failure.callback(run.close)
            if not is_vacant(path):  # Another run has started and ended since the first check.
                raise already_exists_error(path)
            on_failure.callback(_remove_run_files, path)
            run._write_first_files(path, config, authorship)
            on_failure.pop_all()
        return run

    def _write_first_files(self, final_path: Path, config: RunConfig, authorship: Authorship) -> None:
        for name in SUBDIRECTORIES:
            (self.path / name).mkdir()
        self._record_inputs(config, Places().with_current(final_path, config))
        record_start(self.path, config, authorship, 0, 0)
        self._write_info()

    @classmethod
    def resume(
        cls,
        path: Path,
        config: RunConfig,
        stretch: Stretch | None = None,
        prompts_hash: str = "",
        authorship: Authorship | None = None,
    ) -> RunDir:
        """Lock the directory of an existing run in order to resume it, and record the restart in `run.json`.

        `stretch` holds the changes that affect results. `prompts_hash` replaces the stored hash unless it is empty.
        """
        path = path.absolute()
        lock = _lock(path)
        old = read_info(path)
        ours = _driver_fields(old.run_id, old.incarnation + 1, config)
        ours["restarts"] = old.restarts + (old.state in ("failed", "running"))  # A killed run is still "running".
        ours |= {"readers": RULES, "prompts_hash": prompts_hash or old.prompts_hash}
        run = cls(path, old, lock)
        places = read_places(path)
        driver = uuid.uuid4().hex[:12]
        is_copy = original_of(path) is not None
        ours["drivers"] = (driver,) if is_copy else (*old.lineage, driver)
        authorship = authorship or Authorship(read_log(path).request)
        begun = stretch_rows(path, old.incarnation + 1, stretch)
        step = saved_step(path) if stretch is None else stretch.step
        record_start(path, config, authorship, step, old.incarnation + 1, begun)
        if is_copy or _other_home(path, old, places):  # Recording the new place will hide the original.
            with storage_errors(path / TRACKERS_FILE):
                (path / TRACKERS_FILE).unlink(missing_ok=True)
            run._write_info(copy_id=uuid.uuid4().hex[:12], drivers=(driver,) if is_copy else old.drivers)
        run.info = replace(run.info, state="running", message="", **ours)
        run._record_inputs(config, places.with_current(path, config))
        run._write_info()
        return run

    def count_restart(self) -> None:
        """Record in `run.json` that the run recovers from a failure."""
        self._write_info(restarts=self.info.restarts + 1)

    def begin_incarnation(self) -> None:
        """Record in `run.json` that the learner has restarted, by incrementing the attempt number.

        Log rows carry this number, so that readers can pick the newer rows of a repeated step.
        """
        self._write_info(incarnation=self.info.incarnation + 1)

    def begin_with_new_actors(self) -> None:
        """Record in `run.json` that all actors restart, in a new Ray namespace. This begins a new attempt."""
        incarnation = self.info.incarnation + 1
        self._write_info(incarnation=incarnation, namespace=_namespace(self.info.run_id, incarnation))

    def record_settings(self, rows: Sequence[SettingRow], step: int | None = None) -> None:
        """Log changes of settings. They hold from `step`, which is by default that of the latest checkpoint."""
        step = saved_step(self.path) if step is None else step
        record_rows(self.path, [replace(row, step=step, incarnation=self.info.incarnation) for row in rows])

    def begin_branch(self, branch: int) -> None:
        """Record a rollback in `run.json`, and begin a new attempt. `branch` is the number of rollbacks so far.

        Readers then ignore the older log rows of the steps that were rolled back.
        """
        self._write_info(branch=branch, incarnation=self.info.incarnation + 1)

    def record_time_limit(self, hours: float) -> None:
        """Record in `run.json` that this value of `run.max_hours` has ended the training."""
        self._write_info(reached_hours=hours)

    def record_final_step(self, step: int | None) -> None:
        """Record in `run.json` that training has ended after `step` steps. None records that it goes on."""
        if step != self.info.final_step:
            self._write_info(final_step=step)

    def set_address(self, address: str) -> None:
        """Save the address of the run's Ray cluster in `run.json`."""
        self._write_info(address=address)

    def set_state(self, state: str, message: str = "") -> None:
        """Save the run's state and an optional explanation in `run.json`."""
        self._write_info(state=state, message=message)

    def _record_inputs(self, config: RunConfig, places: Places) -> None:
        """Store where the run is, which prompts it holds out and which code it uses, for later resumes."""
        write_atomic(self.path / PLACES_FILE, places.model_dump_json(indent=2) + "\n")
        write_split_record(self.path, config)
        record_code(self.path, config, self.info.incarnation)

    def _write_info(self, **changes: Any) -> None:
        self.info = replace(self.info, **changes)
        write_atomic(self.path / "run.json", json.dumps(asdict(self.info), indent=2) + "\n")

    @contextmanager
    def recording_end(self) -> Iterator[None]:
        """Save in `run.json` how the `with` block ended, then release the run's lock.

        The saved state is done, interrupted, stopped or failed.
        """
        try:
            yield
            self.set_state("done")
        except Interrupted as exc:
            is_training = bool(self.info.prompts_hash)
            has_saved = not is_training or (self.path / "checkpoints" / "latest").is_file()
            way_on = self.info.resume_command(self.path) if is_training else None
            named = Interrupted(exc.signum, way_on, has_saved=has_saved)
            self._record_failure(end_state(exc), str(named))
            raise named from exc
        except StoppedByGuard as exc:
            self._record_failure(end_state(exc), str(exc))
            raise
        except BaseException as exc:
            self._record_failure(end_state(exc), f"{type(exc).__name__}: {' '.join(str(exc).split())}")
            can_resume = self.info.prompts_hash and (self.path / "run.json").exists()
            if isinstance(exc, (StageError, NothingToLearn)) and can_resume:
                exc.add_note(f"Finished work has been saved. Resume with `{self.info.resume_command(self.path)}`")
            elif isinstance(exc, ResourceError) and can_resume:
                exc.add_note(f"After you fix the cause, continue with `{self.info.resume_command(self.path)}`")
            raise
        finally:
            self.close()

    def _record_failure(self, state: str, message: str) -> None:
        with suppress(StorageError):  # A full disk must not hide the error that ended the run.
            self.set_state(state, message)

    def close(self) -> None:
        """Release the lock so that another driver can open the run."""
        self._lock.close()


def end_state(error: BaseException | None) -> str:
    """Return the state of a run that `error` has ended. None stands for a run that has finished."""
    if isinstance(error, Interrupted):
        return "interrupted"
    if isinstance(error, StoppedByGuard):
        return "stopped"
    return "done" if error is None else "failed"


def is_vacant(path: Path) -> bool:
    """Return whether a new run may use `path`, because nothing is there or it is an empty directory."""
    try:
        return IN_EMPTY_DIRECTORY.issuperset(os.listdir(path))
    except OSError:
        return not os.path.exists(path)


def _remove_run_files(path: Path) -> None:
    """Empty a directory again after a run could not be created in it."""
    for name in set(os.listdir(path)) - IN_EMPTY_DIRECTORY:
        if name in SUBDIRECTORIES:
            (path / name).rmdir()
        else:
            (path / name).unlink()


def cannot_create_error(path: Path, why: object) -> ResourceError:
    """Return the error to raise when a run directory cannot be created."""
    return ResourceError(
        f"Cannot create run directory {path} ({why}). Nothing was started. Choose another directory with run.dir=..., "
        "or make it or its parent directory writable."
    )


def already_exists_error(path: Path) -> ConfigError:
    """Return the error to raise when a run directory is taken. For a training run, it suggests resuming."""
    is_training = (path / "run.json").is_file() and read_info(path).prompts_hash
    way_on = f", or continue that run with `quorum train --resume {shell_quote(path)}`" if is_training else ""
    return ConfigError(f"Run directory {path} already exists. Choose a new or empty one with run.dir=...{way_on}")


def resolve_run(run: str) -> Path:
    """Return the absolute directory of a run, given its path or its name under `runs/`.

    Raises DataError if there is no such run.
    """
    for candidate in (Path(run), Path("runs") / run):
        if (candidate / PARTS).is_dir():
            raise DataError(
                f"{candidate} is the remote copy of a run that has not ended, so its records are stored in parts. "
                f"Give its URL to `quorum train --resume` or `quorum report`: {candidate.absolute().as_uri()}"
            )
        if (candidate / "run.json").is_file():
            return candidate.absolute()
    known = sorted(p.parent.name for p in Path("runs").glob("*/run.json"))
    hint = f" Available runs: {', '.join(known[:8])}" if known else ""
    raise DataError(
        f"No run found at {run}. Give a directory that contains run.json, or the name of a run under runs/.{hint}"
    )


def is_locked(path: Path) -> bool:
    """Return whether a driver currently holds the run's lock, on any machine that shares the directory."""
    try:
        with open(path / "lock", encoding="utf-8") as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    except OSError:
        return False
    return False


def read_info(path: Path) -> RunInfo:
    """Read a run's `run.json`. Raises DataError if it is missing or malformed."""
    try:
        fields = json.loads((path / "run.json").read_text(encoding="utf-8"))
        return RunInfo(**as_fields(migrated_info(fields)))
    except (OSError, ValueError, TypeError, AttributeError) as exc:
        raise DataError(
            f"Run directory {path} has no readable run.json ({exc}). Check the path, or restore the file."
        ) from exc


def descend_from(path: Path, driver: str) -> None:
    """Add `driver` to the lineage of a fetched run. A driver may have died between its claim and its first upload."""
    lineage = read_info(path).lineage
    if driver not in lineage:
        fields = json.loads((path / "run.json").read_bytes())
        write_atomic(path / "run.json", json.dumps(fields | {"drivers": [*lineage, driver]}, indent=2) + "\n")


def original_of(path: Path) -> Path | None:
    """Return the directory from which `path` was copied since its last start. None if it was moved or fetched."""
    info = read_info(path)
    fetched = read_fetch_record(path)
    if fetched.run_dir is None or fetched.incarnation != info.incarnation:
        return _other_home(path, info, read_places(path))
    return fetched.run_dir if _also_holds_run(fetched.run_dir, path, info) else None


def last_home(path: Path) -> tuple[Path, str]:
    """Return the directory and the host at which the run was last started or fetched. An unknown host is empty."""
    info = read_info(path)
    fetched = read_fetch_record(path)
    if fetched.run_dir is not None and fetched.incarnation == info.incarnation:
        return fetched.run_dir, fetched.host
    history = read_places(path).history
    return history[-1].run_dir if history else path, info.host


def _other_home(path: Path, info: RunInfo, places: Places) -> Path | None:
    """Return the directory in which the run last ran, if it is not `path` and still holds the run."""
    if not places.history:
        return None
    last_path = places.history[-1].run_dir
    return last_path if _also_holds_run(last_path, path, info) else None


def _also_holds_run(other: Path, path: Path, info: RunInfo) -> bool:
    try:
        return not other.samefile(path) and read_info(other).run_id == info.run_id
    except (OSError, DataError):
        return False


def _driver_fields(run_id: str, incarnation: int, config: RunConfig) -> dict[str, Any]:
    """Return the `run.json` fields that identify this process as the run's driver, and its settings."""
    return {
        "namespace": _namespace(run_id, incarnation),
        "incarnation": incarnation,
        "address": config.cluster.address,
        "driver_pid": os.getpid(),
        "host": socket.gethostname(),
        "started_at": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
        "quorum_version": __version__,
        "submitted_as": os.environ.get(SUBMITTED_AS, ""),
        "commit": commit(),
        "reached_hours": 0.0,
        "final_step": None,
    }


def _namespace(run_id: str, incarnation: int) -> str:
    """Return the Ray namespace of a run that has been restarted `incarnation` times.

    Each restart needs a new namespace, because the names of killed actors stay reserved for a short time.
    """
    return f"quorum-{run_id}-{incarnation}"


def _lock(path: Path) -> IO[str]:
    """Acquire the run's lock, or raise a ResourceError that names the process holding it.

    The kernel releases the lock when the process exits.
    """
    with storage_errors(path / "lock"):
        file = open(path / "lock", "a+", encoding="utf-8")  # noqa: SIM115
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError as exc:
        file.seek(0)
        holder = file.read().strip() or "another process"
        file.close()
        raise ResourceError(f"Run {path} is in use by {holder}. Stop that process first.") from exc
    except OSError as exc:
        file.close()
        raise ResourceError(
            f"The file system of {path.parent} cannot lock files (flock: {exc.strerror}). A run needs a lock to keep "
            "a second driver out. Mount Lustre with the option `flock`. For NFS, use version 4 or start the lock "
            "service. Otherwise, choose a run.dir on another file system."
        ) from exc
    file.truncate(0)
    file.write(f"pid {os.getpid()}\n")
    file.flush()
    return file


def commit() -> str:
    """Return the Git commit of Quorum's source, with "-dirty" for local changes, or "unknown" outside a repository.

    Changes in docs/results do not count, because an experiment publishes there between its runs.
    """
    if told := os.environ.get(COMMIT):
        return told
    try:
        head = _git("rev-parse", "HEAD")
        changes = _git("status", "--porcelain", "--untracked-files=no", "--", ":/", ":(top,exclude)docs/results")
    except (OSError, subprocess.SubprocessError):
        return "unknown"
    return f"{head}-dirty" if changes else head


def _git(*arguments: str) -> str:
    """Run a Git command in the repository that holds Quorum's source, and return its output."""
    command = ["git", "--no-optional-locks", "-C", str(Path(__file__).parent), *arguments]
    done = subprocess.run(
        command, capture_output=True, text=True, env=copy_environment(), timeout=_GIT_SECONDS, check=True
    )
    return done.stdout.strip()
