"""Exports a run's state to Prometheus, for the rules in `configs/cluster/prometheus-alerts.yaml`.

The `prometheus` sink exports finished steps. These gauges also change while a run starts, restarts or hangs. They
disappear when the driver freezes or exits, so the last exported state tells the rules whether that was expected.
"""

from __future__ import annotations

import threading
import time
from contextlib import suppress
from typing import Any

from quorum.configs.schema import RunConfig
from quorum.rollout.pool import SamplerPool
from quorum.utils.signals import signals_blocked_in_children

from ..records.guard_record import GuardRecord
from ..records.run_dir import RunDir, end_state
from .display import Display
from .trackers.prometheus import MAX_REFRESH_SECONDS, gauge_name, label, refresh_seconds
from .trackers.registry import active_sinks, has_prometheus
from .trackers.sink import SinkRun

STATES = ("starting", "running", "done", "interrupted", "stopped", "failed")
STATE = "run_state"
GAUGES = {
    STATE: "1 for the run's current state, and 0 for the others",
    "restarts": "Restarts of the driver, the learner or all workers after a failure",
    "steps_done": "Completed steps",
    "total_steps": "Steps that the run is configured to take",
    "time_left_seconds": "Estimated time until the run ends",
    "checkpoint_age_seconds": "Time since the last checkpoint was completed",
    "progress_timestamp_seconds": "Unix time of the last new phase, token, micro-batch or step",
    "samplers_alive": "Samplers that have started and have neither failed nor left",
    "samplers_lost": "Samplers that have failed since all workers last started",
    "collapse_alarms": "Alarms of the collapse guard, and warnings that stopped the run or rolled it back",
}


class StatusExporter:
    """Sets the `GAUGES` from a thread, during one connection to Ray. It is idle without the `prometheus` sink."""

    def __init__(self, config: RunConfig, run_dir: RunDir, display: Display) -> None:
        self._config, self._run_dir, self._display = config, run_dir, display
        self._tags = {"run": label(SinkRun(run_dir.path, run_dir.info.run_id).name)}
        self._state = "starting"
        self._pool: SamplerPool | None = None
        self._work_done, self._progressed_at = display.work_done(), time.time()
        self._gauges: dict[str, Any] = {}
        self._has_ended = threading.Event()
        self._thread = threading.Thread(target=self._run, name="run-status", daemon=True)

    def start(self) -> None:
        """Begin to export. This process must be connected to Ray."""
        if not has_prometheus(active_sinks(self._config)):
            return
        from ray.util.metrics import Gauge

        for name, text in GAUGES.items():
            self._gauges[name] = Gauge(gauge_name(name), text, tag_keys=("run", "state") if name == STATE else ("run",))
        with signals_blocked_in_children():  # A stop signal must wake the main thread.
            self._thread.start()

    def mark_running(self, pool: SamplerPool | None) -> None:
        """Record that the actors have started. `pool` holds the samplers, if the run has any."""
        self._state, self._pool = "running", pool

    def end(self, error: BaseException | None) -> None:
        """Export the state in which `error` leaves the run, and stop. Call this before disconnecting from Ray."""
        self._state = end_state(error)
        self._has_ended.set()
        if self._thread.is_alive():
            self._thread.join(MAX_REFRESH_SECONDS)

    def measure(self) -> dict[str, float]:
        """Return the current values of the gauges other than the state. Unknown values are left out."""
        now, progress, path = time.time(), self._display.progress(), self._run_dir.path
        if (work_done := self._display.work_done()) != self._work_done:
            self._work_done, self._progressed_at = work_done, now
        values = {"restarts": self._run_dir.info.restarts, "progress_timestamp_seconds": self._progressed_at}
        if not self._config.run.is_open_ended:
            values["total_steps"] = self._config.run.num_steps
        if self._state != "starting":
            values["steps_done"] = progress.steps_done
        if progress.seconds_left is not None:
            values["time_left_seconds"] = 0.0 if self._state == "done" else progress.seconds_left
        if self._pool is not None:
            values |= {"samplers_alive": len(self._pool.alive), "samplers_lost": self._pool.supervisor.num_lost}
        with suppress(OSError):  # There may be no checkpoint yet, and shared storage may fail for a while.
            values["collapse_alarms"] = sum(
                row.kind == "alarm" or "stop" in row.actions or row.rollback_to is not None
                for row in GuardRecord(path).rows
            )
            values["checkpoint_age_seconds"] = max(0.0, now - (path / "checkpoints" / "latest").stat().st_mtime)
        return values

    def _run(self) -> None:
        self._export()
        is_last = False
        while not is_last:
            is_last = self._has_ended.wait(refresh_seconds())
            self._export()

    def _export(self) -> None:
        current = self._state
        for state in STATES:
            self._gauges[STATE].set(float(state == current), tags=self._tags | {"state": state})
        for name, value in self.measure().items():
            self._gauges[name].set(float(value), tags=self._tags)
