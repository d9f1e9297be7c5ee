"""Starts and controls the audit, a subprocess that scores a run's completions against ground truth.

The audit is a separate process so that the training driver never sees the correct answers.

    python -m quorum.orchestration.monitoring.audit.audit RUN_DIR            # score all finished steps, then exit
    python -m quorum.orchestration.monitoring.audit.audit RUN_DIR --follow   # keep scoring until stdin closes

If the audit fails, training continues without its scores, and `AuditProcess.failure` gives the reason.
"""

from __future__ import annotations

import logging
import os
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import quorum
from quorum.host.machine import copy_environment
from quorum.types import Role
from quorum.utils.storage import storage_errors

from ...records.jsonl import RowTail, supersession
from ..metrics import METRICS
from ..source_metrics import split_source
from .protocol import FILES, FINISH, WAKE

SCORE = "python -m quorum.orchestration.monitoring.audit.audit"
"""The shell command that scores a run's completions against ground truth. Append the run directory to it."""
_POLL_SECONDS = 0.1
_LOG = logging.getLogger(__name__)
# Starts each line of `audit.log` that the driver shows to the user.
_WARNING_PREFIX = "ground-truth warning: "
# The loggers that warn about ground truth without quoting it. The driver may show only their messages.
_AUDITOR_LOGGER = "quorum.orchestration.monitoring.audit.auditor"
_SHOWN_LOGGERS = (
    _AUDITOR_LOGGER,
    "quorum.data.ground_truth.references",
    "quorum.orchestration.monitoring.audit.grader",
)
# The option with which a resume passes the hash of its held-out prompts.
_RESCORE = "--rescore="


class AuditProcess:
    """The driver's handle on the audit, the subprocess that scores completions against ground truth.

    The subprocess exits when the driver closes the subprocess's stdin, or when the driver dies.
    """

    def __init__(self, run_dir: Path, process: subprocess.Popen[bytes], log_start: int = 0) -> None:
        """Wrap `process`, a running subprocess that scores completions against ground truth.

        `log_start` is the byte offset in `audit.log` at which the output of this subprocess begins.
        """
        self._run_dir, self._process, self._log_position = run_dir, process, log_start
        self._shown: set[str] = set()
        self._tails = {role: RowTail(run_dir / "audit" / name) for role, name in FILES.items()}
        # Result rows that a caller may still ask for, by role and by (step, rollback number, attempt number).
        self._rows: dict[Role, dict[tuple[int, ...], dict[str, Any]]] = {role: {} for role in FILES}
        self._was_killed = False

    @classmethod
    def start(cls, run_dir: Path, rescore: str | None = None) -> AuditProcess:
        """Start the process that scores a run against ground truth, without waiting for it.

        See `auditor.run` for `rescore`. Raise StorageError if the process's log file cannot be written.
        """
        paths = [str(Path(quorum.__file__).parents[1]), *filter(None, [os.environ.get("PYTHONPATH")])]
        log = run_dir / "audit" / "audit.log"
        with storage_errors(log):
            log.parent.mkdir(exist_ok=True)
            with open(log, "ab") as output:
                log_start = output.tell()
                process = subprocess.Popen(
                    [
                        sys.executable,
                        "-P",
                        "-m",
                        "quorum.orchestration.monitoring.audit.audit",
                        str(run_dir),
                        "--follow",
                        *([] if rescore is None else [_RESCORE + rescore]),
                    ],
                    stdin=subprocess.PIPE,
                    stdout=output,
                    stderr=output,
                    env={"OMP_NUM_THREADS": "1", **copy_environment(), "PYTHONPATH": os.pathsep.join(paths)},
                    start_new_session=True,
                )
        return cls(run_dir, process, log_start)

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def command(self) -> str:
        """The shell command that scores this run's unscored steps against ground truth, quoted for use in messages."""
        return f"`{SCORE} {self._run_dir}`"

    @property
    def failure(self) -> str | None:
        """A one-line error message if the scoring subprocess failed.

        None if the subprocess is still running, exited normally or was killed by `stop`.
        """
        code = self._process.poll()
        if not code or self._was_killed:
            return None
        log = self._run_dir / "audit" / "audit.log"
        lines = log.read_text(encoding="utf-8", errors="replace").strip().splitlines() if log.is_file() else []
        return f"The audit process exited with code {code}: {lines[-1] if lines else 'no message'} (see {log})"

    def show_warnings(self) -> None:
        """Log the scoring subprocess's new warnings about suspicious ground-truth answers. Each is logged once."""
        with suppress(OSError), open(self._run_dir / "audit" / "audit.log", "rb") as log:
            log.seek(self._log_position)
            while (line := log.readline()).endswith(b"\n"):
                self._log_position += len(line)
                text = line.decode(errors="replace").rstrip()
                if text.startswith(_WARNING_PREFIX) and text not in self._shown:
                    self._shown.add(text)
                    _LOG.warning(text.removeprefix(_WARNING_PREFIX))

    def wait_for(
        self, step: int, role: Role, timeout: float, place: tuple[int, int] = (0, 0)
    ) -> dict[str, float] | None:
        """Wait until a step has been scored against ground truth, and return its metrics.

        Callers must request steps in increasing order. New warnings about the ground truth are logged.

        Args:
            step: a step whose completions have all been written to `groups/`.
            role: Role.TRAIN for the audit/* metrics, or Role.EVAL for the eval/* metrics.
            timeout: the maximum wait in seconds.
            place: (rollback number, attempt number) of the run when it generated the step. A rollback or a restart can
                repeat a step, and this pair says which repetition is meant.

        Returns:
            The metrics by name, or an empty dict if no prompt has ground truth. None if the scoring process exited or
            the wait timed out.
        """
        row = self.wait_for_row(step, role, timeout, place)
        self.show_warnings()
        if row is None:
            return None
        return {name: float(row[name]) for name in row if split_source(name)[0] in METRICS and row[name] is not None}

    def wait_for_row(
        self, step: int, role: Role, timeout: float, place: tuple[int, int] = (0, 0)
    ) -> dict[str, Any] | None:
        """Wait up to `timeout` seconds until a step has been scored against ground truth, and return all results.

        The result is the step's row of `audit/labels.jsonl` or `audit/eval.jsonl`. It is None if the scoring process
        exited or the wait timed out. See `wait_for` for the arguments.
        """
        deadline, rows = time.monotonic() + timeout, self._rows[role]
        for passed in [other for other in rows if other[0] < step]:
            del rows[passed]
        while True:
            has_ended = self._process.poll() is not None
            rows.update({(row["step"], *supersession(row)): row for row in self._tails[role].new()})
            if (step, *place) in rows:
                return rows[step, *place]
            if has_ended or time.monotonic() > deadline:
                return None
            self.wake()
            time.sleep(_POLL_SECONDS)

    def wake(self) -> None:
        """Make the process look for new groups now."""
        assert self._process.stdin is not None
        with suppress(OSError, ValueError):  # The process has exited or is frozen, or `stop` was called.
            pipe = self._process.stdin.fileno()
            os.set_blocking(pipe, False)
            os.write(pipe, WAKE)

    def stop(self, timeout: float) -> bool:
        """Tell the scoring subprocess to finish the remaining steps and exit. Kill it after `timeout` seconds.

        Returns:
            True if the subprocess exited by itself without an error.
        """
        assert self._process.stdin is not None
        try:
            self._process.stdin.write(FINISH)
            self._process.stdin.close()
        except (OSError, ValueError):
            pass  # The process has exited or is frozen, or `stop` was called before.
        try:
            return self._process.wait(timeout=timeout) == 0
        except subprocess.TimeoutExpired:
            return False
        finally:  # Also runs if the wait is interrupted, which would otherwise leave an orphan process.
            if self._process.poll() is None:
                self._was_killed = True
                os.killpg(self._process.pid, signal.SIGKILL)
                self._process.wait(timeout=10)


def main(arguments: list[str]) -> int:
    """Score a run's completions against ground truth, and return the exit code.

    `arguments` is the command line without the program name: `RUN_DIR [--follow]`.
    """
    flags, paths = [a for a in arguments if a.startswith("-")], [a for a in arguments if not a.startswith("-")]
    rescore = next((flag.removeprefix(_RESCORE) for flag in flags if flag.startswith(_RESCORE)), None)
    if len(paths) != 1 or set(flags) - {"--follow", f"{_RESCORE}{rescore}"}:
        sys.stderr.write("usage: python -m quorum.orchestration.monitoring.audit.audit RUN_DIR [--follow]\n")
        return 2
    from .auditor import run

    if flags:
        handler = logging.StreamHandler()
        handler.setFormatter(logging.Formatter(f"{_WARNING_PREFIX}%(message)s"))
        for name in _SHOWN_LOGGERS if rescore is None else [_AUDITOR_LOGGER]:  # The run's own audit shows the rest.
            logging.getLogger(name).addHandler(handler)
        # Stopping a job may send SIGTERM to all of its processes. The driver still needs the audit while it shuts down,
        # and stops it afterwards.
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
    return run(Path(paths[0]), should_follow=bool(flags), rescore=rescore)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
