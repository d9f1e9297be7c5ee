"""The supervisor, a process that starts a submitted run's driver and restarts it after a failure.

    python -m quorum.orchestration.jobs.supervisor --run DIR --retries K [--resume | --again] [--fork CHECKPOINT]
        -- [CONFIG] [overrides]

The supervisor imports no large package, so it is small enough to survive when the driver runs out of memory. If
the supervisor dies, the kernel kills the driver too.

The supervisor exits with the driver's exit code, with one exception. If SIGKILL ended the driver, it exits with 5
instead of 137. Clients would take 137 to mean that the supervisor itself was killed.

A driver that receives a second stop signal exits without saving a checkpoint. The supervisor therefore forwards at most
one signal. It never forwards a signal from Ray, because Ray also signals the driver directly.

Ray counts a job as stopped only when all its processes have been reaped, and a container's first process may reap none.
The supervisor therefore adopts and reaps the driver's orphans. Start it with `exec`. Otherwise the stop signal ends
its parent shell, and nothing reaps the supervisor.
"""

from __future__ import annotations

import argparse
import ctypes
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

import psutil

from quorum.host.machine import SUBMITTED_AS
from quorum.utils.terminal import shell_quote

from ..records.copy_lag import LOG_FILE as UPLOAD_LOG

RETRIED = (1, 5)
"""The driver's exit codes that lead to a retry: 1 (an unexpected error) and 5 (a stage of training failed)."""
NO_RESOURCES = 4
"""The exit code of `quorum train` when the cluster lacks resources, such as GPUs.

If the run had enough resources earlier, training is restarted, because the cluster may replace a lost node. Otherwise
the job fails immediately.
"""
KEPT_FAILING = 5
"""The supervisor's exit code if SIGKILL ended the driver and no retries are left."""
FIRST_WAIT_SECONDS, LONGEST_WAIT_SECONDS = 2.0, 60.0
"""The first and the longest delay, in seconds, before a failed driver is restarted. Each retry doubles the delay.

A driver that lacked resources always gets the longest delay, because recovery from a lost node is slow. A file server
keeps the lost node's lock on the run directory for about 90 s, and a replacement node takes minutes to start.
"""
RESOURCE_WAIT_SECONDS = 3600.0
"""Seconds for which the supervisor waits for the cluster to replace lost nodes.

During this time, restarts caused by missing resources do not count toward the retry limit.
"""
FORK_OVERRIDE = "--fork-override="
"""The prefix with which the fetch command gets each override that the user has given to a fork."""
LOOK_SECONDS = 0.2
REAP_SECONDS = 10.0
"""The longest wait for the driver's orphans to exit after a stop."""
_STOPPING = (signal.SIGTERM, signal.SIGINT)
_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36


def should_retry(code: int, had_resources: bool) -> bool:
    """Return whether restarting a failed child process, such as `quorum train`, could succeed.

    Args:
        code: The child's return code. As in `subprocess`, a negative value is the signal that ended it.
        had_resources: Whether an earlier attempt or job of this run obtained its resources.
    """
    if code < 0:
        return -code not in _STOPPING
    return code in RETRIED or (code == NO_RESOURCES and had_resources)


def exit_code(code: int) -> int:
    """Convert a `subprocess` return code to a shell exit code, which is 128 plus the signal for a killed process."""
    return 128 - code if code < 0 else code


def config_argument(arguments: Sequence[str]) -> str | None:
    """Return the CONFIG among the arguments of `quorum train`, or None if they start with an override."""
    # `Path.is_file` would raise an error for an override that is longer than a file name can be.
    has_config = arguments and ("=" not in arguments[0] or os.path.isfile(arguments[0]))
    return arguments[0] if has_config else None


def resume_overrides(arguments: Sequence[str]) -> list[str]:
    """Return the setting overrides to apply to a resumed run, given the arguments of `quorum train`.

    The CONFIG argument and any override of run.dir are left out.
    """
    overrides = arguments[1:] if config_argument(arguments) else arguments
    return [word for word in overrides if word.partition("=")[0].strip() != "run.dir"]


def _editable_file(arguments: Sequence[str]) -> str | None:
    """Return the CONFIG among the arguments of `quorum train` if it is a file that only the user changes.

    A resume of a stored run rewrites that run's `config.yaml`, and those changes must not reach another run.
    """
    config = config_argument(arguments)
    if config is None or not os.path.isfile(config):
        return None
    is_stored = Path(config).name == "config.yaml" and Path(config).with_name("run.json").is_file()
    return None if is_stored else config


class Supervisor:
    """Restarts one run's driver until it succeeds, is stopped or has no retries left."""

    def __init__(
        self,
        run: Path,
        retries: int,
        command: Sequence[str],
        overrides: Sequence[str] = (),
        name: str = "",
        fetch_command: Sequence[str] = (),
        fork: str = "",
    ) -> None:
        """Prepare to supervise a run, without starting it.

        Args:
            run: The run directory.
            retries: How many times to restart the driver from the same checkpoint.
            command: The command that starts a driver. The arguments of `quorum train` are appended.
            overrides: Overrides for every attempt, including resumed ones.
            name: The name that `quorum resume` knows the run by, or an empty string if it has none.
            fetch_command: The command that restores a missing or outdated run directory from its remote copy. The
                directory and the arguments of `quorum train` are appended. If it is empty, nothing is fetched.
            fork: The checkpoint from which the run is forked, or an empty string for any other run.
        """
        self._run, self._retries, self._command = run, retries, tuple(command)
        self._overrides, self._name = tuple(overrides), name
        self._fetch_command = tuple(fetch_command)
        self._fork = fork
        self._stopped = False
        self._working_dir = Path.cwd()
        # Record the ancestors now. The stop signal may also end the shell between Ray and this process.
        self._ancestors = _ancestors()

    def drive(self, arguments: Sequence[str], *, resume: bool = False, again: bool = False) -> int:
        """Run the driver, with retries, and return the exit code of the last attempt.

        Args:
            arguments: The CONFIG argument and the overrides for a new run.
            resume: If the run exists, continue it and apply the overrides in `arguments`.
            again: If the run exists, continue it and ignore those overrides. Use this when a job is submitted again, so
                that they do not undo later changes. In both cases, the run gets the edits of a CONFIG file.
        """
        kept = resume_overrides(arguments) if resume else []
        if (resume or again) and (code := self._fetch_at_start(arguments, kept)):
            return code
        was_started = (resume or again) and self._is_started()
        if was_started and (file := _editable_file(arguments)):
            kept = [file, *kept]
        attempt, is_first, reached, missing_since = 0, True, self._latest_checkpoint(), None
        while True:
            code = self._run_child(
                [*self._command, *self._train_arguments(arguments, kept, resume or again or not is_first)]
            )
            had_resources = was_started or not is_first or self._has_generated()
            if code == 0 or self._stopped:
                return exit_code(code)
            if self._is_in_working_dir() and not should_retry(code, had_resources):
                return exit_code(code)
            if (now := self._latest_checkpoint()) != reached:  # A new checkpoint resets the retry count.
                attempt, reached = 0, now
            how = f"was ended by {signal.Signals(-code).name}" if code < 0 else f"ended with exit code {code}"
            missing_since = (missing_since or time.monotonic()) if code == NO_RESOURCES else None
            is_waiting = missing_since is not None and time.monotonic() - missing_since < RESOURCE_WAIT_SECONDS
            if attempt == self._retries and not (is_waiting and self._retries):
                _log(f"The driver {how}; all {self._retries} retries are used up. Run {self._resume_command()}.")
                return KEPT_FAILING if code == -signal.SIGKILL else exit_code(code)
            doubled = LONGEST_WAIT_SECONDS if code == NO_RESOURCES else FIRST_WAIT_SECONDS * 2**attempt
            seconds = min(LONGEST_WAIT_SECONDS, doubled)
            which = "trying again" if is_waiting else f"retry {attempt + 1} of {self._retries}"
            _log(f"The driver {how}; {which} in {seconds:g} s, from the last checkpoint in {self._run}.")
            if self._wait(seconds):
                return 128 + signal.SIGTERM
            if code := self._fetch_copy(arguments):  # The run directory may have been lost.
                return code
            attempt, is_first = attempt + (not is_waiting), False

    def reap_orphans(self) -> None:
        """After a stop, reap the adopted processes as they exit, for at most `REAP_SECONDS`."""
        deadline = time.monotonic() + REAP_SECONDS
        with suppress(ChildProcessError):  # No process is left.
            while self._stopped and time.monotonic() < deadline:
                pid, _ = os.waitpid(-1, os.WNOHANG)
                if not pid:
                    time.sleep(LOOK_SECONDS)

    def _fetch_copy(self, arguments: Sequence[str]) -> int:
        """Restore the run from `run.copy_to` if its directory is missing. Return 0 if the driver may start.

        `arguments` are those of `quorum train`. On failure, the result is the exit code for the job.

        If the remote storage is unreachable, the download is retried. Starting a new run instead would discard the
        progress in the remote copy.
        """
        if self._is_started():
            return 0
        return self._run_fetch(self._fork_overrides(arguments) if self._fork else arguments)

    def _fetch_at_start(self, arguments: Sequence[str], kept: Sequence[str]) -> int:
        """Do the same as `_fetch_copy`, and also replace a directory whose run has continued on another node.

        `kept` holds the overrides that apply to an existing run. A later retry replaces no directory, because a store
        that changes its owner during the job has been resumed by the user.
        """
        if not self._is_started():
            return self._fetch_copy(arguments)
        if not self._fork and not (self._run / UPLOAD_LOG).exists():
            return 0
        return self._run_fetch([*self._fork_overrides(arguments), *kept])

    def _fork_overrides(self, arguments: Sequence[str]) -> list[str]:
        """Return a fork's arguments for the fetch command. They omit CONFIG, which may name the parent's store."""
        overrides = arguments[1:] if config_argument(arguments) else arguments
        return [f"{FORK_OVERRIDE}{word}" for word in overrides] if self._fork else []

    def _run_fetch(self, arguments: Sequence[str]) -> int:
        if not self._fetch_command:
            return 0
        attempt = 0
        while True:
            code = self._run_child([*self._fetch_command, str(self._run), *arguments, *self._overrides])
            if self._stopped:
                return 128 + signal.SIGTERM
            if not should_retry(code, had_resources=True) or attempt == self._retries:
                return KEPT_FAILING if code == -signal.SIGKILL else exit_code(code)
            attempt += 1
            _log(f"Fetching the run's copy failed; retry {attempt} of {self._retries} in {LONGEST_WAIT_SECONDS:g} s.")
            if self._wait(LONGEST_WAIT_SECONDS):
                return 128 + signal.SIGTERM

    def _is_in_working_dir(self) -> bool:
        """Return whether the directory in which the job started is still at its path."""
        try:
            return self._working_dir.samefile(os.curdir)
        except OSError:  # It has been deleted, on NFS possibly by another node.
            return False

    def _enter_replaced_working_dir(self) -> None:
        """Enter the new copy of the working directory if Ray has replaced it.

        Before a node unpacks the job's upload, it deletes any copy at that path. If nodes share Ray's temporary folder,
        that is the copy in which the driver runs. Each node unpacks the upload only once, so a retry can succeed.
        """
        if self._is_in_working_dir() or not self._working_dir.is_dir():
            return
        os.chdir(self._working_dir)
        _log(
            f"Another Ray node replaced the job's working directory, {self._working_dir}, because the nodes share that "
            "folder. To prevent this, give each node its own folder with `ray start --temp-dir FOLDER`."
        )

    def _resume_command(self) -> str:
        return f"`quorum resume {self._name}`" if self._name else f"`quorum train --resume {shell_quote(self._run)}`"

    def _latest_checkpoint(self) -> str:
        """Return the name of the newest checkpoint, or an empty string if there is none."""
        try:
            return (self._run / "checkpoints" / "latest").read_text(encoding="utf-8")
        except OSError:
            return ""

    def _has_generated(self) -> bool:
        """Return whether the run has generated any completions, which proves that it once obtained its resources."""
        return next(self._run.glob("groups/*"), None) is not None

    def _is_started(self) -> bool:
        return (self._run / "run.json").is_file()

    def _has_been_resumed(self) -> bool:
        try:
            return bool(json.loads((self._run / "run.json").read_bytes()).get("drivers"))
        except (OSError, ValueError):  # The driver reports a damaged file.
            return False

    def _train_arguments(self, arguments: Sequence[str], kept: Sequence[str], resume: bool) -> list[str]:
        if not resume or not self._is_started():
            return [*(["--resume", self._fork] if self._fork else []), *arguments, *self._overrides]
        if self._fork and not self._has_been_resumed():  # The fork's directory has only its parent's settings so far.
            return ["--resume", str(self._run), *arguments, *self._overrides]
        # The run's stored configuration already includes the overrides that it started with.
        return ["--resume", str(self._run), *kept, *self._overrides]

    def _run_child(self, command: Sequence[str]) -> int:
        self._enter_replaced_working_dir()
        env = os.environ | ({SUBMITTED_AS: self._name} if self._name else {})
        child = subprocess.Popen(command, stdin=subprocess.DEVNULL, env=env, preexec_fn=_die_with_parent())
        while child.poll() is None:
            self._wait(LOOK_SECONDS, child)
        return int(child.returncode)

    def _wait(self, seconds: float, child: subprocess.Popen[bytes] | None = None) -> bool:
        """Wait up to `seconds` for a stop signal, and return whether one arrived.

        The first stop signal is forwarded to `child`, unless it came from Ray, which signals the child directly.
        """
        received = signal.sigtimedwait(_STOPPING, seconds)
        if received is None:
            return False
        was_stopping, self._stopped = self._stopped, True
        if child is not None and not was_stopping and received.si_pid not in self._ancestors:
            child.send_signal(received.si_signo)
        return True


def _ancestors() -> frozenset[int]:
    """Return the process IDs of this process's parent, grandparent and so on."""
    return frozenset(parent.pid for parent in psutil.Process().parents())


def _die_with_parent() -> Callable[[], None]:
    """Return a `preexec_fn` that makes the child die with this process and unblocks the child's stop signals."""
    libc, parent = ctypes.CDLL(None), os.getpid()

    def prepare() -> None:
        libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
        if os.getppid() != parent:  # The supervisor ended before prctl took effect.
            os._exit(1)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, _STOPPING)

    return prepare


def _log(text: str) -> None:
    sys.stderr.write(f"quorum: {text}\n")
    sys.stderr.flush()


def main(arguments: Sequence[str] | None = None, command: Sequence[str] | None = None) -> int:
    """Run the supervisor with the command-line `arguments`, and return the exit code of the training run.

    `command` is the program to supervise. It defaults to `quorum train`.
    """
    parser = argparse.ArgumentParser(prog="python -m quorum.orchestration.jobs.supervisor")
    parser.add_argument("--run", type=Path, required=True, help="The run directory, on storage that all nodes share.")
    parser.add_argument("--name", default="", help="The name that `quorum resume` knows the run by.")
    parser.add_argument(
        "--retries", type=int, default=0, help="How many times to restart a failed driver from one checkpoint."
    )
    known = parser.add_mutually_exclusive_group()
    known.add_argument("--resume", action="store_true", help="Continue the run if it exists, with the given overrides.")
    known.add_argument("--again", action="store_true", help="Continue the run if it exists, and ignore the overrides.")
    parser.add_argument("--fork", default="", help="The checkpoint from which a run that does not exist yet is forked.")
    parser.add_argument("--set", action="append", default=[], help="An override that also applies to resumed attempts.")
    parser.add_argument("words", nargs="*", help="The CONFIG argument and overrides for `quorum train`.")
    chosen = parser.parse_args(arguments)
    signal.pthread_sigmask(signal.SIG_BLOCK, _STOPPING)
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1)
    driver = command or (sys.executable, "-m", "quorum", "train")
    fetch = (sys.executable, "-m", "quorum.orchestration.jobs.fetch_copy")
    supervisor = Supervisor(chosen.run, chosen.retries, driver, chosen.set, chosen.name, fetch, chosen.fork)
    code = supervisor.drive(chosen.words, resume=chosen.resume, again=chosen.again)
    supervisor.reap_orphans()
    return code


if __name__ == "__main__":
    sys.exit(main())
