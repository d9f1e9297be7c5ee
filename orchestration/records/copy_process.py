"""Uploads a run to remote storage (`run.copy_to`) from a background process, which `CopyProcess` controls.

    python -m quorum.orchestration.records.copy_process RUN_DIR URL            copy the current files and exit
    python -m quorum.orchestration.records.copy_process RUN_DIR URL --follow   copy until stdin says "finish" or closes

A store outage does not interrupt training. It is logged once, and copying is retried until it works. Only an incomplete
final upload fails the run. The copying ends for good once another driver owns the store.
"""

from __future__ import annotations

import logging
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import quorum
from quorum.configs.schema import RunConfig
from quorum.errors import StorageError, first_line
from quorum.host.machine import copy_environment
from quorum.utils.signals import signals_blocked_in_children
from quorum.utils.storage import cleaning_up, storage_errors
from quorum.utils.terminal import shell_quote

from .copy_lag import LOG_FILE, PENDING_FILE, record_copied_until
from .owned_store import owner_of, read_claims
from .remote_copy import RemoteCopy
from .remote_owner import NotTheOwner, check_may_own, read_stored_info
from .run_dir import read_info
from .store import Store

_LOG = logging.getLogger(__name__)

COMMAND = "python -m quorum.orchestration.records.copy_process"
FINISH = b"finish\n"
ROUND_SECONDS = 20.0
"""Seconds between two scans of the run directory for new files to upload."""
RETRY_SECONDS = 2.0
"""The delay before retrying a failed upload. It doubles with each further failure, up to `ROUND_SECONDS`."""
PROGRESS = "progress "
"""The prefix of the upload process's progress lines. "progress 1024" means that 1024 more bytes were uploaded."""
WARNING = "warning: "
"""The prefix of the upload process's lines that the driver logs as warnings."""
PROGRESS_SECONDS = 0.1
"""Minimum time between two progress reports from the copying process to the driver."""
REPORT_SECONDS, REPORT_BYTES = 60.0, 100_000_000
"""Limits on progress messages during the upload at the end of a run.

A new message is logged only after REPORT_SECONDS have passed and REPORT_BYTES more have been uploaded.
"""
MAX_FINAL_RESTARTS = 3
"""The maximum number of restarts of the upload process while it uploads the last files at the end of a run."""
NOT_THE_OWNER = 3
"""The exit code of the upload process if the store belongs to another driver."""
_LOCK_SECONDS = 60.0


class CopyProcess:
    """Controls the background process that uploads a run directory to remote storage.

    The process is restarted if it dies, and it exits when the driver exits.
    """

    def __init__(self, run: Path, url: str) -> None:
        """Start uploading the directory `run` to `url` in the background.

        Raise StorageError if the upload's log file cannot be written.
        """
        self._run, self._words = run, [str(run), url]
        self._is_finishing, self._is_over = threading.Event(), threading.Event()
        self._is_complete = False
        self.has_lost_store = False
        """Whether the copying has ended because another driver owns the store."""
        self._bytes_sent, self._progressed_at = 0, time.monotonic()
        # Prevents the process from being restarted while another thread asks it to finish or kills it.
        self._lock = threading.Lock()
        self._process = self._start()
        self._listener = threading.Thread(target=self._listen, name="copying", daemon=True)
        self._listener.start()

    def _start(self) -> subprocess.Popen[bytes]:
        root = str(Path(quorum.__file__).parents[1])
        paths = os.pathsep.join([root, *filter(None, [os.environ.get("PYTHONPATH")])])
        file = self._run / LOG_FILE
        with signals_blocked_in_children(), storage_errors(file), open(file, "ab") as log:
            return subprocess.Popen(
                [sys.executable, "-P", *COMMAND.split()[1:], *self._words, "--follow"],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                env={**copy_environment(), "PYTHONPATH": paths},
                start_new_session=True,
            )

    @contextmanager
    def _locked(self) -> Iterator[None]:
        if not self._lock.acquire(timeout=_LOCK_SECONDS):
            raise StorageError(
                f"Restarting the process that uploads the run took over {_LOCK_SECONDS:g} s. Check that the file "
                f"system of {self._run} responds."
            )
        try:
            yield
        finally:
            self._lock.release()

    def _listen(self) -> None:
        """Log the upload process's output, and restart that process if it exits before the upload is complete."""
        restarts_left = MAX_FINAL_RESTARTS
        while True:
            self._relay_output()
            with suppress(subprocess.TimeoutExpired):
                code = self._process.wait(timeout=10)
                self._is_complete = code == 0
                self.has_lost_store = code == NOT_THE_OWNER
            if self.has_lost_store:
                return
            restarts_left -= self._is_finishing.is_set()
            if self._is_complete or restarts_left < 0 or self._is_over.wait(timeout=RETRY_SECONDS):
                return
            _LOG.info(f"The process that copies the run to {self._words[1]} ended and is restarted. See {LOG_FILE}.")
            with self._locked():
                if self._is_over.is_set():
                    return
                self._kill()
                try:
                    self._process = self._start()
                except (OSError, StorageError) as error:
                    _LOG.warning(
                        f"The run is no longer copied to {self._words[1]}, because the process that uploads it could "
                        f"not be restarted: {first_line(error)}"
                    )
                    return
                if self._is_finishing.is_set():
                    self._request_finish()

    def _relay_output(self) -> None:
        """Read the upload process's output to its end. Add up the reported bytes, and log all other lines."""
        assert self._process.stdout is not None
        for raw in self._process.stdout:
            line = raw.decode(errors="replace").rstrip()
            if line.startswith(PROGRESS) and (count := line.removeprefix(PROGRESS)).isdigit():
                self._bytes_sent += int(count)
                self._progressed_at = time.monotonic()
            else:
                _LOG.log(logging.WARNING if line.startswith(WARNING) else logging.INFO, line)

    def _request_finish(self) -> None:
        assert self._process.stdin is not None
        with suppress(BrokenPipeError, ValueError):  # The process has ended, or its pipe was closed.
            self._process.stdin.write(FINISH)
            self._process.stdin.flush()

    def _kill(self) -> None:
        if self._process.poll() is None:
            with suppress(ProcessLookupError):
                os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait(timeout=10)
        assert self._process.stdin is not None
        with suppress(BrokenPipeError):
            self._process.stdin.close()

    def stop(self, stall_seconds: float) -> bool:
        """Upload whatever is left, end the process, and return whether the copy is complete.

        The wait has no overall limit. It ends when the upload has made no progress for `stall_seconds`.
        """
        try:
            with self._locked():
                self._is_finishing.set()
                self._request_finish()
            self._wait_while_progressing(stall_seconds)
        finally:  # A signal may interrupt the wait.
            with self._locked():
                self._is_over.set()
                self._kill()
        self._listener.join(timeout=10)
        return self._is_complete

    def _wait_while_progressing(self, stall_seconds: float) -> None:
        self._progressed_at = reported_at = time.monotonic()
        initial = reported = self._bytes_sent
        while self._listener.is_alive() and time.monotonic() - self._progressed_at < stall_seconds:
            self._listener.join(timeout=PROGRESS_SECONDS)
            if time.monotonic() - reported_at > REPORT_SECONDS and self._bytes_sent - reported > REPORT_BYTES:
                reported_at, reported = time.monotonic(), self._bytes_sent
                _LOG.info(f"The final upload has sent {(reported - initial) / 1e9:.1f} GB to {self._words[1]} so far.")


@contextmanager
def background_copy(config: RunConfig, run: Path, phase: Callable[[str, str], None]) -> Iterator[None]:
    """Copy a run to `run.copy_to` in the background during the `with` block, and upload the rest when it exits.

    That final upload is abandoned after `deadlines.save_seconds` without progress. To announce the final upload to the
    user, `phase` is called with a short name and a description.

    Raises:
        NotTheOwner: Another driver has taken the store, so it lacks this run's results.
        StorageError: The final upload is incomplete. If the block itself raised an error, that error propagates
            instead, and the incomplete upload is only logged.
    """
    url, seconds = config.run.copy_to, config.deadlines.save_seconds
    if not url:
        yield
        return
    with storage_errors(run / PENDING_FILE):
        (run / PENDING_FILE).touch()
        record_copied_until(run, time.time())
    process = CopyProcess(run, url)

    def finish() -> bool:
        phase("copy", f"uploading the remaining files to {url}")
        if is_complete := process.stop(seconds):
            with cleaning_up(run / PENDING_FILE):
                (run / PENDING_FILE).unlink(missing_ok=True)
        return is_complete

    problem = (
        f"The copy at {url} is incomplete: the upload kept failing or made no progress for {seconds:g} s "
        f"(deadlines.save_seconds). Keep {run} and check the store."
    )
    try:
        yield
    except BaseException:
        is_complete = finish()
        if not (run / "run.json").exists():
            _LOG.warning(f"{run} has been lost. Continue from its copy with `quorum train --resume {url}`.")
        elif not is_complete and not process.has_lost_store:
            _LOG.warning(f"{problem} Then upload the rest with `{COMMAND} {shell_quote(run)} {url}`.")
        raise
    is_complete = finish()
    if process.has_lost_store:
        raise NotTheOwner(
            f"Training has finished, but its results are only in {run}, because another driver owns {url}. To upload "
            f"them elsewhere, run `quorum train --resume {shell_quote(run)} run.copy_to=NEW_URL`."
        )
    if not is_complete:
        raise StorageError(f"{problem} Then upload the rest with `quorum train --resume {shell_quote(run)}`.")


def follow(mirror: RemoteCopy, run: Path, url: str, finish: threading.Event) -> None:
    """Keep uploading a run's new files to `url` through `mirror`, until the event `finish` is set.

    After `finish` is set, the function returns as soon as one more complete upload has succeeded. It tells the driver
    when uploads start failing and when they work again. It raises NotTheOwner if another driver owns the store.
    """
    wait, is_failing = RETRY_SECONDS, False
    while True:
        is_last = finish.is_set()
        began = time.time()
        try:
            is_complete = mirror.copy(is_last=is_last)
        except NotTheOwner:
            raise
        except Exception as error:  # noqa: BLE001 - Storage libraries raise arbitrary exception types.
            if not is_failing:
                _send_to_driver(f"{WARNING}Copying to {url} failed and will be retried: {first_line(error)}")
            is_failing = True
            time.sleep(RETRY_SECONDS if is_last else wait)
            wait = min(2 * wait, ROUND_SECONDS)
            continue
        record_copied_until(run, began)
        if is_failing:
            _send_to_driver(f"Copying to {url} works again.")
        wait, is_failing = RETRY_SECONDS, False
        if is_complete and is_last:
            return
        if is_complete:
            finish.wait(timeout=ROUND_SECONDS)


def _send_to_driver(text: str) -> None:
    sys.stdout.write(text + "\n")
    sys.stdout.flush()


class _ProgressReporter:
    """Sends byte counts to the driver, at most once every `PROGRESS_SECONDS`."""

    def __init__(self) -> None:
        self._unreported, self._due = 0, 0.0

    def add(self, num_bytes: int) -> None:
        self._unreported += num_bytes
        if time.monotonic() >= self._due:
            _send_to_driver(f"{PROGRESS}{self._unreported}")
            self._unreported, self._due = 0, time.monotonic() + PROGRESS_SECONDS


def _watch_stdin(finish: threading.Event, mirror: RemoteCopy) -> None:
    """Set `finish` when the driver writes to standard input, and exit the process if the driver dies.

    Exiting matters because a resumed run starts a new copying process, and two must not write to one store.
    """
    while os.read(sys.stdin.fileno(), len(FINISH)):  # Unbuffered, because a buffer's lock would be held at exit.
        mirror.forget_failures()
        finish.set()
    os._exit(1)


def main(arguments: list[str]) -> int:
    """Run the copying process and return its exit code."""
    flags, words = [a for a in arguments if a.startswith("-")], [a for a in arguments if not a.startswith("-")]
    if len(words) != 2 or set(flags) - {"--follow"}:
        sys.stderr.write(f"usage: {COMMAND} RUN_DIR URL [--follow]\n")
        return 2
    run, store = Path(words[0]).absolute(), Store(words[1])
    copy = _copy_until_finished if flags else _copy_once
    try:
        copy(run, store)
    except NotTheOwner as error:
        _send_to_driver(f"{WARNING}The run is no longer uploaded. {error}")
        return NOT_THE_OWNER
    return 0


def _copy_once(run: Path, store: Store) -> None:
    info = read_info(run)
    store.check_atomic_writes()
    if (held := read_stored_info(store)) is not None:  # An outdated snapshot has the owner's driver ID too.
        check_may_own(store, held, owner_of(read_claims(store)), run, info)
    mirror = RemoteCopy(run, store)
    while not mirror.copy(is_last=True):
        continue
    (run / PENDING_FILE).unlink(missing_ok=True)


def _copy_until_finished(run: Path, store: Store) -> None:
    mirror, finish = RemoteCopy(run, store, _ProgressReporter().add), threading.Event()
    threading.Thread(target=_watch_stdin, args=[finish, mirror], name="orders", daemon=True).start()
    follow(mirror, run, store.url, finish)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
