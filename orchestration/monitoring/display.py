"""Progress output of a run: a live panel in a terminal, and plain lines otherwise."""

from __future__ import annotations

import logging
import os
import sys
import time
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from itertools import zip_longest
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any

from quorum.configs.schema import RunConfig
from quorum.errors import Interrupted, StoppedByGuard, first_line
from quorum.utils.progress import Heartbeat, describe_tasks, format_duration, format_elapsed, open_tasks
from quorum.utils.ray_job import is_ray_job
from quorum.utils.signals import StopSignals
from quorum.utils.terminal import escape_control_characters
from quorum.utils.worker_log import relaying_once
from quorum.voting.rewards import reward_output

from ..records.jsonl import rows_from
from ..records.progress_file import RunProgress, remove_progress, write_progress
from ..records.run_reader import METRICS_FILE
from .metrics import TIME_PARTS, format_value
from .reward_metrics import reward_labels
from .time_left import TrainingTask

if TYPE_CHECKING:
    from rich.console import RenderableType

LOG_FILE = "run.log"
"""The name of the log file in the run directory."""
SHOWN = {
    "vote/agreement_mean": "agreement",
    "vote/no_label_share": "no label",
    "vote/unanimous_share": "unanimous",
    "vote/modal_answer_share": "same top answer",
    "vote/label_flip_share": "label flips",
    "audit/label_accuracy": "last audited label accuracy",
    "learn/entropy_mean": "entropy",
    "learn/kl_mean": "KL to reference",
    "learn/grad_norm": "grad norm",
    "sync/logprob_gap_mean": "logprob gap",
    "rollout/completion_tokens_mean": "length",
    "rollout/truncated_share": "truncated",
    "rollout/tool_call_share": "called a tool",
    "rollout/tool_failure_share": "failed calls",
    "rollout/tokens_per_second": "rollout tokens/s",
    "time/step_seconds": "step seconds",
}
"""Maps each metric in the live table to its label. The rewards come before these metrics."""
PLAIN = (
    *("vote/agreement_mean", "audit/label_accuracy", "learn/entropy_mean", "learn/kl_mean"),
    *("rollout/tool_call_share", "rollout/tool_failure_share"),
    *("rollout/completion_tokens_mean", "rollout/tokens_per_second", "time/step_seconds"),
)
"""The metrics in each step's progress line when the output is plain text instead of a live panel."""
LASTING = {"is_lasting": True}
"""The `extra` of a log message that stays on the screen, as every warning does."""
EVENTS_SHOWN = 6
REFRESHES_PER_SECOND = 1
"""How often the panel is redrawn. A redraw takes about 20 ms of CPU time, during which it competes for the GIL."""
LOG_SECONDS = 30.0
"""The interval between progress lines in `run.log`."""
PUBLISH_SECONDS = 3.0
"""The interval at which the progress is written for `quorum status` and `quorum top`."""


class Display(Heartbeat):
    """Shows a run's phases, progress, step metrics and events, and copies log messages to `run.log`.

    The output is a live panel if standard error is a terminal and `report.live` allows it, and plain lines otherwise.

    Example:
        with Display(config, run_path) as display:
            display.phase("rollout", "step 4")
            display.step(3, {"vote/agreement_mean": 0.7})
            display.event("checkpoint step-4")
    """

    def __init__(
        self, config: RunConfig, run_path: Path, *, live: bool | None = None, stream: IO[str] | None = None
    ) -> None:
        """Create the display. Enter it as a context manager to start showing output.

        Args:
            config: the run's configuration, which supplies the number of steps and `report.live`.
            run_path: the run directory, which is shown in the title.
            live: True forces the live panel and False forces plain lines. None chooses automatically.
            stream: the output stream. The default is standard error, which leaves standard output for the result.
        """
        super().__init__(self._write_line)
        self._num_steps, self._run_path = config.run.step_limit, run_path
        self._stream = stream or sys.stderr
        wanted = config.report.live == "auto" and self._stream.isatty() and os.environ.get("TERM") != "dumb"
        self._is_live = wanted if live is None else live
        self._phase = ("", "")
        self._phase_began = self._logged_at = self._published_at = self._began
        self._training = TrainingTask(config)
        self._values: tuple[Mapping[str, float], Mapping[str, float]] = {}, {}
        """The metrics of the previous step and of the latest step."""
        self._events: deque[str] = deque(maxlen=EVENTS_SHOWN)
        self._live: Any = None
        self._log = _open_log_handler(run_path)
        self._handlers = [_DisplayHandler(self), self._log]
        self._cleanup = ExitStack()

    def __enter__(self) -> Display:
        logger = logging.getLogger("quorum")
        if logger.getEffectiveLevel() > logging.INFO:
            logger.setLevel(logging.INFO)
        for handler in self._handlers:
            logger.addHandler(handler)
        self._cleanup.enter_context(relaying_once())
        if self._is_live:
            from rich.console import Console
            from rich.live import Live

            console = Console(file=self._stream)
            self._live = Live(
                console=console,
                get_renderable=self._render,
                refresh_per_second=REFRESHES_PER_SECOND,
                redirect_stdout=False,
                redirect_stderr=False,
            )
            self._live.start()
        return super().__enter__()

    def __exit__(self, *exception: Any) -> None:
        super().__exit__(*exception)
        remove_progress(self._run_path)
        _, error, trace = exception
        # Write the error to the log file only. The command prints it, with a traceback only on request.
        if error is not None:
            is_requested_stop = isinstance(error, (Interrupted, KeyboardInterrupt, StoppedByGuard))
            text = f"The run was ended by {type(error).__name__}: {first_line(error)}"
            where = None if is_requested_stop else (type(error), error, trace)
            level = logging.INFO if is_requested_stop else logging.ERROR
            self._log.handle(logging.LogRecord("quorum", level, "", 0, text, None, where))
        self._cleanup.close()
        for handler in self._handlers:
            logging.getLogger("quorum").removeHandler(handler)
            handler.close()
        if self._live is not None:  # The final state of the panel stays on the screen.
            with self._ignore_output_errors():
                self._live.stop()
            self._live = None

    def limit_time(self, seconds: float) -> None:
        """Never show more time left than `seconds` from now, which is when the run's time limit ends it."""
        self._training.ends_by = time.monotonic() + seconds

    def begin_attempt(self, steps_done: int, num_evaluation_prompts: int = 0) -> None:
        """Start counting training steps from `steps_done`. Call this again after a restart or a rollback."""
        if self._training not in open_tasks():
            self._training.restore(row for _, row in rows_from(self._run_path / METRICS_FILE, 0))
            self._cleanup.enter_context(self._training)
        self._training.begin_attempt(steps_done, num_evaluation_prompts)

    def expect(self, step_seconds: float, evaluation_seconds: float) -> float:
        """Assume these durations until a step has been timed, and return the run's seconds left."""
        self._training.expect(step_seconds, evaluation_seconds)
        return self._training.seconds_left() or 0.0

    def tick(self) -> None:
        """Write the progress to each place where it is due: the plain output, `run.log` and the progress file."""
        now = time.monotonic()
        if self._is_live:
            self._shown_at = now
        super().tick()
        if now - self._logged_at >= LOG_SECONDS:
            self._logged_at = now
            self._log.handle(logging.LogRecord("quorum.progress", logging.INFO, "", 0, self.describe(), None, None))
        if now - self._published_at >= PUBLISH_SECONDS:
            self._published_at = now
            write_progress(self._run_path, self.progress())

    def progress(self) -> RunProgress:
        training = self._training
        return RunProgress(text=self.describe(), steps_done=training.done, seconds_left=training.seconds_left())

    def work_done(self) -> object:
        """Return a value that changes with each new phase and each unit of work, but not with time alone."""
        return self._phase_began, [(task.done, task.note) for task in open_tasks()]

    def describe(self) -> str:
        """Return the current phase and its duration, followed by the progress of all open tasks."""
        phase = f"{self.describe_phase() or 'start'} ({time.monotonic() - self._phase_began:.0f} s)"
        return "; ".join([phase, *describe_tasks()])

    def phase(self, name: str, detail: str = "") -> None:
        """Show what the run is doing now: a phase `name`, such as "rollout", and a `detail` about its progress.

        Without a live panel, a line is printed when the phase changes, except for phases that recur in every step.
        """
        if name != self._phase[0]:
            self._phase_began = time.monotonic()
            if not self._is_live and name not in TIME_PARTS:
                self._write_line(escape_control_characters(f"{name}: {detail}" if detail else name))
        self._phase = (name, escape_control_characters(detail))

    def describe_phase(self) -> str:
        """Return the name of the current phase, followed by its progress text."""
        return " ".join(filter(None, self._phase))

    def step(self, step: int, values: Mapping[str, float | None]) -> None:
        """Show a completed step. `step` counts from 0, and `values` holds its metrics by name."""
        measured = {name: value for name, value in values.items() if value is not None}
        self._training.finish_step(step + 1, measured)
        self._values = self._values[1], measured
        if not self._is_live:
            labels = reward_labels(measured) | {name: SHOWN[name] for name in PLAIN if name in measured}
            shown = [f"{label} {format_value(name, measured[name])}" for name, label in labels.items()]
            if left := self._training.seconds_left():
                shown.append(f"about {format_duration(left)} left")
            outer = [task.describe() for task in open_tasks() if task is not self._training]
            self._write_line("; ".join([f"step {step + 1}/{self._num_steps}: {', '.join(shown)}", *outer]))

    def event(self, text: str) -> None:
        """Show a one-time message, such as an alarm or a saved checkpoint."""
        text = escape_control_characters(text)
        self._events.append(f"{format_elapsed(time.monotonic() - self._began)}  {text}")
        if not self._is_live:
            self._write_line(text)

    def show_notices_of(self, signals: StopSignals) -> None:
        """Show the notice of a stop inside a live panel. Text that is written below the panel would tear it."""
        if self._is_live:
            signals.notify = self.event

    def lasting_event(self, text: str, style: str | None = None) -> None:
        """Show a message above the live panel, where later events do not replace it."""
        if self._live is None:
            self.event(text)
            return
        with self._ignore_output_errors():
            self._live.console.out(escape_control_characters(text), style=style, highlight=False)

    def _write_line(self, text: str) -> None:
        self._shown_at = time.monotonic()
        # A job's log spans restarts and is read beside the cluster's logs, so it needs the time of day.
        stamp = time.strftime("%H:%M:%S") if is_ray_job() else format_elapsed(self._shown_at - self._began)
        with self._ignore_output_errors():
            self._stream.write(f"[{stamp}] {text}\n")
            self._stream.flush()

    @contextmanager
    def _ignore_output_errors(self) -> Iterator[None]:
        """Redirect the output to /dev/null if writing fails, so that the run can still save its checkpoint and result.

        Writing fails when the terminal is closed, when Ctrl-C also ends a `tee`, or when the output's disk is full.
        """
        try:
            yield
        except OSError:
            devnull_fd = os.open(os.devnull, os.O_WRONLY)
            os.dup2(devnull_fd, self._stream.fileno())
            os.close(devnull_fd)

    def _render(self) -> RenderableType:
        from rich.console import Group
        from rich.panel import Panel
        from rich.progress_bar import ProgressBar
        from rich.table import Table
        from rich.text import Text

        now = time.monotonic()
        name, detail = self._phase
        head = Table.grid(padding=(0, 2))
        training, tasks = self._training, open_tasks()
        cells = [f"{format_elapsed(now - self._began)} elapsed"]
        if training.done or training in tasks:
            share = training.share_of_limits()
            cells.insert(0, f"step {training.done}/{self._num_steps}")
            if training in tasks and (left := training.seconds_left()):
                cells.append(f"about {format_duration(left)} left")
        else:
            share = tasks[-1].share if tasks else 0.0
        bar = [ProgressBar(total=1.0, completed=share, width=20)] if tasks or share else []
        head.add_row(*bar, *cells)
        phase = Text.assemble((name, "bold"), f"  {detail}  ", (f"{now - self._phase_began:.0f} s", "dim"))
        parts: list[RenderableType] = [head, phase]
        parts += [Text(task.describe()) for task in reversed(tasks) if task is not training]
        if self._values[1]:
            parts.append(self._table())
        if self._events:
            parts.append(Text("\n".join(self._events), style="dim"))
        panel = Panel(
            Group(*parts),
            title=Text(escape_control_characters(f"quorum  {self._run_path}")),
            title_align="left",
            border_style="dim",
        )
        # The terminal echoes "^C" at the cursor. After a full line, that would wrap and shift the next redraw.
        return Group(panel, Text())

    def _table(self) -> RenderableType:
        before, newest = self._values
        cells = [
            (f"[dim]{title}[/dim]", f"{format_value(name, newest[name])} {_trend(newest[name], before.get(name))}")
            for name, title in (reward_labels(newest) | SHOWN).items()
            if name in newest
        ]
        return two_columns(cells)


def two_columns(cells: Sequence[tuple[str, str]]) -> RenderableType:
    """Lay out (label, value) pairs in two columns, filling the left column first."""
    from rich.table import Table

    table, half = Table.grid(padding=(0, 3)), (len(cells) + 1) // 2
    for left, right in zip_longest(cells[:half], cells[half:], fillvalue=()):
        table.add_row(*left, *right)
    return table


class _DisplayHandler(logging.Handler):
    """A logging handler that shows the driver's log messages as display events."""

    def __init__(self, display: Display) -> None:
        super().__init__(logging.INFO)
        self._display = display

    def emit(self, record: logging.LogRecord) -> None:
        if record.levelno >= logging.WARNING:
            self._display.lasting_event(record.getMessage(), style="yellow")
        elif hasattr(record, "is_lasting") or record.name == reward_output.__name__:
            self._display.lasting_event(record.getMessage())
        elif not hasattr(record, "is_log_only"):
            self._display.event(record.getMessage())


def _open_log_handler(run_path: Path) -> logging.Handler:
    """Return a handler that writes to the run's log file, or a null handler if the run directory does not exist."""
    if not run_path.is_dir():
        return logging.NullHandler()
    handler = logging.FileHandler(run_path / LOG_FILE, encoding="utf-8", errors="backslashreplace", delay=True)
    handler.setLevel(logging.INFO)
    handler.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(name)s: %(message)s"))
    return handler


def _trend(now: float, before: float | None) -> str:
    if before is None:
        return " "
    return f"[dim]{'=' if now == before else '+' if now > before else '-'}[/dim]"
