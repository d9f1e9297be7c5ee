"""Writes a run's metrics to `metrics.jsonl` and forwards them to its experiment trackers (sinks).

Each tracker has a dedicated thread that reads from that file. A slow or failing tracker therefore cannot delay or stop
training, and it can catch up on the rows that it missed.
"""

from __future__ import annotations

import json
import logging
import threading
import time
from collections import Counter, deque
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

from quorum.configs.schema import RunConfig
from quorum.configs.secrets import hide_secrets
from quorum.errors import StorageError, first_line
from quorum.migration import migrated_tracker
from quorum.registry import Registry
from quorum.utils.storage import write_atomic

from ...records.jsonl import Row, append_rows, is_evaluation, rows_from
from ...records.run_dir import TRACKERS_FILE
from ...records.run_reader import METRICS_FILE
from ..metrics import check_names
from ..source_metrics import split_source
from .completions import read_completions
from .registry import SINKS, active_sinks
from .sink import CompletionSink, Kept, MetricSink, SinkRun, StepFacts
from .tensorboard import TensorBoardOptions, TensorBoardSink

_LOG = logging.getLogger(__name__)

FIRST_PAUSE, LONGEST_PAUSE = 5.0, 300.0
"""The first and the longest delay, in seconds, before retrying a tracker. Each failure doubles the delay.

A success resets it.
"""
TRIES_BEFORE_SKIP = 3
"""After a tracker has rejected a row of metrics this many times, the next row is sent as a test.

If the tracker accepts the next row, the rejected row is skipped for good.
"""
MAX_QUEUED_FACTS = 1000
"""The most steps of per-sampler measurements that are kept in memory while a tracker is unreachable or slow.

Unlike other metrics, these measurements are not in `metrics.jsonl`, so they cannot be read again later.
"""
WAKE_SECONDS = 60.0
"""The interval at which a tracker's thread checks for new rows if it is not notified."""
CLOSE_SECONDS = 20.0
"""The total time that all trackers get to send their remaining rows at the end of a run."""
OPEN_SECONDS = 180.0
"""Seconds that the end of a run waits for a tracker that is still making its first connection.

This is longer than CLOSE_SECONDS, because interrupting MLflow while it creates a new database leaves that database
unusable.
"""


class Place(NamedTuple):
    """A tracker's progress, which is saved so that a resumed run can continue sending from there."""

    kept: Kept
    """The data that identifies this run in the tracker, such as a run ID. The tracker's `open` returns it.

    An empty mapping means that the tracker cannot continue an earlier run. After a resume, such a tracker receives only
    new metric rows.
    """
    sent: int
    """The byte offset in `metrics.jsonl` up to which the tracker has received all rows."""


class SinkThread:
    """A background thread that sends a run's metrics to one experiment tracker, in order, and retries failures.

    The driver calls `wake` after it writes a row of metrics, and `end` when the run ends. The `messages` attribute
    holds status messages for the driver to log. The `place` attribute records how much the tracker has received.

    The thread waits in three places: in calls to the tracker, between retries, and while there are no new rows.
    """

    def __init__(self, name: str, sink: MetricSink, table: Path, place: Place, num_prompts: int = 0) -> None:
        self.name, self.messages, self.place = name, deque[str](), place
        self._sink, self._table = sink, table
        self._num_prompts = num_prompts  # The value of `report.tracked_prompts`.
        # Per-sampler measurements that have not been sent yet, as (byte offset, measurements) pairs. The measurements
        # are sent once the tracker has received `metrics.jsonl` up to that offset.
        self._facts = deque[tuple[int, StepFacts]]()
        # How often sending each row has failed, keyed by the byte offset at which the row ends in `metrics.jsonl`.
        self._failures = Counter[int]()
        self._pause = FIRST_PAUSE
        self._is_failing = self._is_abandoned = self._is_run_failed = self._has_open_returned = False
        self._new, self._ended = threading.Event(), threading.Event()
        self._thread = threading.Thread(target=self._run, name=f"sink-{name}", daemon=True)
        self._thread.start()

    def wake(self, facts: StepFacts | None = None) -> None:
        """Notify the thread of a new row. If `facts` is given, queue these per-sampler measurements for sending too."""
        if facts is not None and len(self._facts) < MAX_QUEUED_FACTS:
            self._facts.append((_size(self._table), facts))
        self._new.set()

    def end(self, is_failed: bool) -> None:
        """Signal the end of the run. The thread then sends the remaining rows without delay and closes the tracker."""
        self._is_run_failed = is_failed
        self._ended.set()
        self._new.set()

    def join(self, began: float) -> None:
        """Wait for the tracker to receive its remaining metrics, and give up after a timeout.

        The timeout counts from `began`, a `time.monotonic()` value, so that all trackers share one deadline.
        """
        seconds = CLOSE_SECONDS if self._has_open_returned else max(CLOSE_SECONDS, OPEN_SECONDS)
        self._thread.join(max(0.0, began + seconds - time.monotonic()))
        if self._thread.is_alive():
            self._is_abandoned = True
            self.messages.append(f"did not finish within {seconds:g} s.{self._unsent_hint()}")

    def _run(self) -> None:
        while not self._is_abandoned:
            is_last = self._ended.is_set()
            try:
                self._open()
                self._feed()
                return
            except Exception as error:  # noqa: BLE001 - a tracker error is logged and must not stop the run
                self._report_failure(error, is_last)
            if is_last:
                return
            self._ended.wait(self._pause)
            self._pause = min(2 * self._pause, LONGEST_PAUSE)

    def _open(self) -> None:
        try:
            kept = self._sink.open()
        finally:
            self._has_open_returned = True
        if kept != self.place.kept:
            if self.place.kept:
                self.messages.append("does not continue its earlier run. All metrics so far are sent to a new run.")
            self.place = Place(kept, 0)

    def _feed(self) -> None:
        is_end = False
        while not is_end:
            is_end = self._ended.is_set()  # No more rows are written after the run has ended.
            self._send()
            if not is_end:
                self._new.wait(WAKE_SECONDS)
                self._new.clear()
        if not self._is_abandoned:
            self._sink.close(self._is_run_failed)
            self._mark_healthy()

    def _send(self) -> None:
        """Send all unsent metric rows in order, each followed by any per-sampler measurements of its step.

        A row that the tracker keeps rejecting is skipped if the tracker accepts the next row.
        """
        pending_error: Exception | None = None
        for end, row in rows_from(self._table, self.place.sent):
            self._send_facts()  # The previous row's measurements may have arrived only after that row was sent.
            if self._is_abandoned:
                return
            values = {name: value for name, value in row.items() if "/" in name and value is not None}
            try:
                if values:
                    self._sink.write(row["step"], values)
                self._send_completions(row)
            except Exception as error:
                self._failures[end] += 1
                if pending_error is not None or self._failures[end] < TRIES_BEFORE_SKIP:
                    raise
                pending_error = error
                continue
            if pending_error is not None:
                self.messages.append(
                    f"keeps rejecting a row of metrics.jsonl, so it is skipped: {_describe_error(pending_error)}"
                )
                pending_error = None
            self.place = self.place._replace(sent=end)
            self._mark_healthy()
        self._send_facts()
        if pending_error is not None:
            raise pending_error

    def _send_completions(self, row: Row) -> None:
        """Send a few completions if `row` holds the metrics of an evaluation, and the user has asked for them."""
        if not (self._num_prompts and is_evaluation(row) and isinstance(self._sink, CompletionSink)):
            return
        if completions := read_completions(self._table.parent, row, self._num_prompts):
            self._sink.write_completions(row["step"], completions)

    def _send_facts(self) -> None:
        """Send the queued per-sampler measurements of each step whose metrics the tracker has already received.

        A measurement that fails to send is not retried.
        """
        while self._facts and self._facts[0][0] <= self.place.sent and not self._is_abandoned:
            self._sink.observe(self._facts.popleft()[1])

    def _mark_healthy(self) -> None:
        self._pause = FIRST_PAUSE
        if self._is_failing:
            self._is_failing = False
            self.messages.append("works again and is receiving the metrics that it missed.")

    def _report_failure(self, error: Exception, is_last: bool) -> None:
        if is_last:
            self.messages.append(f"failed at the end of the run ({_describe_error(error)}).{self._unsent_hint()}")
        elif not self._is_failing:
            self.messages.append(f"failed ({_describe_error(error)}). Training continues, and sending will be retried.")
        self._is_failing = True

    def _unsent_hint(self) -> str:
        """Return a sentence that says where to find the unsent metrics, or "" if all were sent."""
        if self.place.sent >= _size(self._table):
            return ""
        return " The unsent metrics are in metrics.jsonl." + (
            " Resuming the run sends them." if self.place.kept else ""
        )


def _size(table: Path) -> int:
    return table.stat().st_size if table.is_file() else 0


def _describe_error(error: Exception) -> str:
    return f"{type(error).__name__}: {first_line(error)}"


def _parse_progress(known: Any, size: int) -> Place:
    """Return the point from which to continue sending metrics to a tracker after a resume.

    `known` is the tracker's saved entry in `sinks.json`, and `size` is the size of `metrics.jsonl` in bytes. If the
    entry does not say how much was sent, the tracker receives only new rows.
    """
    if not isinstance(known, dict):
        return Place({}, size)
    entry = migrated_tracker(known)
    kept, sent = entry["kept"], entry["sent"]
    return Place(kept, size if sent is None or not kept else min(sent, size))


class MetricsWriter:
    """Appends metric rows to a run's `metrics.jsonl` and forwards them to the run's experiment trackers.

    Tracker errors never reach the caller. Only `close` waits for the trackers, and it has a timeout.
    """

    def __init__(
        self, run_dir: str | Path, config: RunConfig | None = None, run_id: str = "", registry: Registry = SINKS
    ) -> None:
        """Create the writer and start one thread per tracker.

        Args:
            run_dir: the run directory.
            config: the run's configuration, whose `report` section lists the trackers. None disables all trackers.
            run_id: the ID under which the trackers record the run.
            registry: the registry in which tracker names are looked up.
        """
        self._run_dir = Path(run_dir)
        self._path = self._run_dir / METRICS_FILE
        try:
            found = json.loads((self._run_dir / TRACKERS_FILE).read_text(encoding="utf-8"))
        except (OSError, ValueError):
            found = None
        self._places: dict[str, Any] = found if isinstance(found, dict) else {}
        self._sink_threads: list[SinkThread] = []
        if config is not None:
            self._connect(config, run_id, registry)

    def _connect(self, config: RunConfig, run_id: str, registry: Registry) -> None:
        # Remove a partially written last row, so that the trackers start at a row boundary.
        append_rows(self._path, ())
        size = _size(self._path)
        num_prompts = config.report.tracked_prompts
        if config.report.tensorboard:
            own = SinkRun(self._run_dir / "tensorboard", run_id)  # The events go to RUN_DIR/tensorboard.
            sink = TensorBoardSink(own, TensorBoardOptions(log_dir=str(self._run_dir)))
            self._sink_threads.append(SinkThread("tensorboard", sink, self._path, Place({}, size), num_prompts))
        run = SinkRun(
            self._run_dir, run_id, hide_secrets(config.model_dump(mode="json")) if config.report.sinks else {}
        )
        seen = Counter[str]()
        for plugin in active_sinks(config):
            seen[plugin.name] += 1
            name = plugin.name if seen[plugin.name] == 1 else f"{plugin.name} {seen[plugin.name]}"
            entry, place = registry[plugin.name], _parse_progress(self._places.get(name), size)
            sink = entry.target(replace(run, kept=place.kept), entry.options.model_validate(plugin.options))
            self._sink_threads.append(SinkThread(name, sink, self._path, place, num_prompts))

    def log(self, step: int, branch: int, incarnation: int, values: Mapping[str, float | None]) -> None:
        """Append one row of metrics to `metrics.jsonl` and flush it to disk.

        A step can be logged in several calls. Readers merge rows with the same `step`, `branch` and `incarnation`.

        Args:
            step: the step that the values belong to.
            branch: the number of rollbacks so far.
            incarnation: the number of restarts so far, including rollbacks.
            values: metric values by name. None or a non-finite value means that the metric was not measured.

        Raises:
            ValueError: a metric is not registered.
            StorageError: the write failed. Earlier rows are intact.
        """
        check_names(split_source(name)[0] for name in values)
        numbers = {name: None if value is None else float(value) for name, value in values.items()}
        append_rows(self._path, [{"step": step, "branch": branch, "incarnation": incarnation, **numbers}])
        for sink_thread in self._sink_threads:
            sink_thread.wake()
        self._report_and_save_progress()

    def observe(self, facts: StepFacts) -> None:
        """Send a step's detailed measurements, such as each sampler's throughput, to the trackers.

        They are not written to `metrics.jsonl`.
        """
        for sink_thread in self._sink_threads:
            sink_thread.wake(facts)

    def close(self, is_failed: bool = False) -> None:
        """Send the remaining rows and close the trackers. `is_failed` says whether the run ended with an error."""
        began = time.monotonic()
        for sink_thread in self._sink_threads:
            sink_thread.end(is_failed)
        for sink_thread in self._sink_threads:
            sink_thread.join(began)
        self._report_and_save_progress()

    def _report_and_save_progress(self) -> None:
        """Log the trackers' status messages and save their progress."""
        for sink_thread in self._sink_threads:
            while sink_thread.messages:
                _LOG.info(f"Tracker {sink_thread.name} {sink_thread.messages.popleft()}")
        places = self._places | {
            sink_thread.name: sink_thread.place._asdict()
            for sink_thread in self._sink_threads
            if sink_thread.place.kept
        }
        if places != self._places:
            self._places = places
            with suppress(StorageError):  # At worst, a tracker receives some rows again after a resume.
                write_atomic(self._run_dir / TRACKERS_FILE, json.dumps(places, indent=2) + "\n")
