"""`quorum top`: a live view of a run's samplers, learner and metrics."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from quorum.migration import HEALTH, migrated_metrics
from quorum.orchestration.monitoring.alarms import RunAlarms
from quorum.orchestration.monitoring.display import SHOWN, two_columns
from quorum.orchestration.monitoring.metrics import METRICS, format_value
from quorum.orchestration.monitoring.reward_metrics import reward_labels
from quorum.orchestration.records.copy_lag import LAG, lag_metrics
from quorum.orchestration.records.jsonl import current_rows, is_evaluation, read_last_rows, stream_rows, supersession
from quorum.orchestration.records.progress_file import read_progress
from quorum.orchestration.records.run_config import stored_config
from quorum.orchestration.records.run_dir import is_locked, read_info, resolve_run
from quorum.orchestration.records.run_reader import METRICS_FILE

from ..errors import QuorumError
from ..utils.terminal import escape_control_characters
from .common import Address

if TYPE_CHECKING:
    from rich.console import RenderableType

REFRESH_SECONDS = 1.0
RETRY_SECONDS = 5.0


def top(
    run: Annotated[
        str, typer.Argument(help="A run directory, a run name under runs/, or the name of a submitted run.")
    ],
    once: Annotated[bool, typer.Option("--once", help="Print the current status once and exit.")] = False,
    address: Address = None,
) -> None:
    """Show a live view of a run's samplers, voting workers, learner, latest metrics and alarms.

    Ctrl-C closes the view and does not stop the run. A run that has ended is shown in its final state. For a submitted
    run, the run directory must be readable from this machine. To also see the live status of its workers, run this
    command on a node of its cluster.
    """
    from rich.console import Console
    from rich.live import Live

    from quorum.orchestration.jobs.client import submitted_run

    found = submitted_run(run, address)
    path, console = resolve_run(run if found is None else found[1].run), Console()
    if once or not console.is_terminal:  # A pipe or a file gets a single snapshot.
        _watch(path, console.print, once=True)
        return
    try:
        with Live(console=console, auto_refresh=False) as live:
            while _watch(path, lambda picture: live.update(picture, refresh=True)):
                time.sleep(RETRY_SECONDS)
    except KeyboardInterrupt:
        return


def _watch(path: Path, show: Callable[[RenderableType], None], *, once: bool = False) -> bool:
    """Keep redrawing the status of the run at `path` until the run ends or stops responding.

    `show` displays one frame. With `once`, only one frame is shown. Returns False if the run had already ended.
    """
    from quorum.orchestration.cluster.scaling import connected

    if not is_live(path):
        show(frame(path, {}, ""))
        return False
    try:
        with connected(path) as control:
            while is_live(path):
                show(frame(path, control.status(), ""))
                if once:
                    break
                time.sleep(REFRESH_SECONDS)
    except QuorumError as error:
        show(frame(path, {}, str(error)))
    return True


# ---- The view, built from the status that the run's control actor reports and the last rows of its metrics

TAIL_BYTES = 1_048_576
"""The number of bytes read from the end of metrics.jsonl per refresh. The limit keeps refreshes fast in long runs."""
MORE = {
    "rollout/idle_share": "samplers idle",
    "learn/idle_share": "learner idle",
    "time/bubble_share": "overall idle",
    "learn/mfu_share": "MFU",
    "sync/seconds": "sync seconds",
    "vote/num_replicas": "voting workers",
    LAG: "copy lag seconds",
    "guard/score": "guard score",
    "eval/health": "estimated accuracy",
}
"""Maps metric names to display labels, for the metrics that `quorum top` shows but `quorum train` does not."""
EVENTS_SHOWN = 5


def is_live(path: Path) -> bool:
    """Return whether the run is marked as running and its driver process is alive."""
    return read_info(path).state == "running" and is_locked(path)


def last_values(path: Path) -> tuple[int | None, dict[str, float]]:
    """Return (latest step, its metrics) for the run at `path`, or (None, {}) if no step has finished.

    The metrics also include the estimated accuracy (`eval/health`) of the latest evaluation, if it has a valid one.
    """
    read = read_last_rows(path / METRICS_FILE, TAIL_BYTES)
    rows = [row for row in read if isinstance(row.get("time/step_seconds"), float)]
    if not rows:
        return None, {}
    # Use the latest attempt, because a resumed run can be at an earlier step than the attempt that was killed.
    newest = max(map(supersession, rows))
    steps = current_rows(row for row in rows if supersession(row) == newest)
    step = max(steps)
    values = {name: value for row in steps[step] for name, value in row.items() if name in METRICS}
    evaluations = [row for row in read if (is_evaluation(row) or HEALTH in row) and row["branch"] == newest[0]]
    latest = evaluations[-1] if evaluations else {}
    baseline = next(stream_rows(path / METRICS_FILE, f'"{HEALTH}"'), {})
    _, latest = migrated_metrics([baseline, latest])
    values[HEALTH] = latest.get(HEALTH)
    return step, {name: value for name, value in values.items() if value is not None}


def frame(path: Path, status: Mapping[str, Any], note: str) -> RenderableType:
    """Render one frame of the view.

    Args:
        path: the run directory.
        status: the live status of the run's workers, as reported by the run. Empty if it is unavailable.
        note: an optional warning, such as the reason why the status is unavailable.
    """
    from rich.console import Group
    from rich.panel import Panel
    from rich.text import Text

    config, info = stored_config(path), read_info(path)
    step, values = last_values(path)
    state = "running" if is_live(path) else ("killed" if info.state == "running" else info.state)
    values.pop(LAG, None)  # The current lag replaces that of the last step.
    values |= lag_metrics(path) if config.run.copy_to else {}
    done = 0 if step is None else step + 1
    head = f"{state}  step {done}/{config.run.step_limit}  restarts {info.restarts}  {info.message}"
    parts: list[RenderableType] = [Text(escape_control_characters(head.rstrip()), style="bold")]
    if phase := (state == "running" and read_progress(path).text) or status.get("phase"):
        parts.append(Text(escape_control_characters(f"current phase: {phase}")))
    if note:
        parts.append(Text(escape_control_characters(note), style="yellow"))
    if status.get("samplers"):
        parts.append(_samplers(status))
    if values:
        shown = {name: title for name, title in (reward_labels(values) | SHOWN | MORE).items() if name in values}
        parts.append(two_columns([(title, format_value(name, values[name])) for name, title in shown.items()]))
    parts += [Text(f"alarm: {line}", style="red") for line in RunAlarms(config).check(values)]
    parts += [Text(escape_control_characters(event), style="dim") for event in status.get("events", [])[-EVENTS_SHOWN:]]
    return Panel(Group(*parts), title=Text(escape_control_characters(f"quorum top  {path.name}")), title_align="left")


def _samplers(status: Mapping[str, Any]) -> RenderableType:
    from rich.markup import escape
    from rich.table import Table

    table = Table("sampler", "state", "version", "groups", "tokens/s", box=None, padding=(0, 2, 0, 0))
    details = status.get("details", {})
    for name, state in status["samplers"].items():
        own = details.get(name, {})
        rate, counts = own.get("tokens_per_second"), [str(own.get(count, "")) for count in ("version", "groups")]
        table.add_row(*map(escape, [name, state.upper(), *counts, f"{rate:,.0f}" if rate else "-"]))
    return table
