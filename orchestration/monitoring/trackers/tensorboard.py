"""Writes metrics as TensorBoard events, either in the run directory or in a directory shared by several runs."""

from __future__ import annotations

import html
import os
import socket
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, BinaryIO

from quorum.registry import Options

from .completions import TABLE_NAME, VotedCompletion
from .sink import Kept, SinkRun, StepFacts


class TensorBoardOptions(Options):
    """Options of the `tensorboard` sink."""

    log_dir: str
    """Directory in which each run gets a subdirectory for its events."""


class TensorBoardSink:
    """Writes TensorBoard events to LOG_DIR/RUN_NAME.

    A resumed run may repeat steps that it has already logged. To avoid duplicate points, the first write after a resume
    tells TensorBoard to hide the old points from that step on.
    """

    package = "tensorboard"

    def __init__(self, run: SinkRun, options: TensorBoardOptions) -> None:
        self._log_dir = Path(options.log_dir) / run.name
        self._file: BinaryIO | None = None
        self._records: Any = None
        self._has_session = False

    def open(self) -> Kept:
        from tensorboard.compat.proto.event_pb2 import Event
        from tensorboard.summary.writer.record_writer import RecordWriter

        self.close(is_failed=True)
        now = time.time_ns()
        name = f"events.out.tfevents.{now // 10**9:010d}.{socket.gethostname()}.{os.getpid()}.{now}"
        self._log_dir.mkdir(parents=True, exist_ok=True)
        self._file = open(self._log_dir / name, "wb")
        self._records = RecordWriter(self._file)
        self._write(Event(wall_time=time.time(), file_version="brain.Event:2"))
        return {}

    def write(self, step: int, values: Mapping[str, float]) -> None:
        from tensorboard.compat.proto.event_pb2 import Event, SessionLog
        from tensorboard.compat.proto.summary_pb2 import Summary

        if not self._has_session:
            self._write(Event(wall_time=time.time(), step=step, session_log=SessionLog(status=SessionLog.START)))
            self._has_session = True
        points = [Summary.Value(tag=name, simple_value=value) for name, value in values.items()]
        self._write(Event(wall_time=time.time(), step=step, summary=Summary(value=points)))

    def write_completions(self, step: int, rows: Sequence[VotedCompletion]) -> None:
        from tensorboard.compat.proto.event_pb2 import Event
        from tensorboard.plugins.text.summary_v2 import text_pb

        table = [VotedCompletion._fields, *([_verbatim(str(cell)) for cell in row] for row in rows)]
        self._write(Event(wall_time=time.time(), step=step, summary=text_pb(TABLE_NAME, table)))

    def _write(self, event: Any) -> None:
        assert self._file is not None
        self._records.write(event.SerializeToString())
        self._file.flush()

    def observe(self, facts: StepFacts) -> None:
        """Ignore per-sampler measurements, because a TensorBoard scalar cannot be labeled by sampler."""

    def close(self, is_failed: bool) -> None:
        if self._file is not None:
            self._file.close()


def _verbatim(text: str) -> str:
    """Keep TensorBoard, which reads text as Markdown, from dropping tags and backslashes."""
    return f"<pre>{html.escape(text)}</pre>"
