"""`quorum guard`: runs the collapse detectors on saved metrics, or picks a checkpoint without labels."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from ..errors import ConfigError
from ..utils.result_line import print_result_line
from ..utils.terminal import print_escaped, shell_quote

if TYPE_CHECKING:
    from quorum.configs.schema import GuardSection, RunConfig

NEAR_BEST = 0.95
"""A checkpoint is recommended only if its eval/health is at least this fraction of the run's best value."""
_Source = Annotated[
    str | None,
    typer.Option(
        "--replay",
        metavar="METRICS",
        help="Run the detectors on these metrics: a run directory, a run name under runs/, a metrics.jsonl file, or a "
        "CSV or JSONL file with a `step` column.",
    ),
]
_Columns = Annotated[
    list[str] | None,
    typer.Option(
        "--column", metavar="METRIC=COLUMN", help="Read a metric from a column with another name. Can be repeated."
    ),
]
_Config = Annotated[
    str | None,
    typer.Option(
        "--preset",
        "--config",
        help="Preset or YAML file whose guard section sets the detectors and thresholds.  [default: the run's "
        "settings, or the built-in defaults for a file]",
    ),
]


def guard(
    replay: _Source = None,
    pick: Annotated[
        str | None,
        typer.Option(metavar="RUN", help="Rank a run's evaluated steps by estimated accuracy (eval/health)."),
    ] = None,
    column: _Columns = None,
    config: _Config = None,
) -> None:
    """Run the collapse detectors on saved metrics, or pick a run's checkpoint without labels.

    With --replay, the command prints the step at which each detector first fires. The last line of output is RESULT
    followed by a JSON object.

    If the metrics include the true accuracy (eval/average_accuracy), the command also prints how many steps before the
    collapse each detector fired. A run collapses when its accuracy falls to 90% of its best value so far, for example
    from 60% to 54%. The detectors never see the true accuracy.
    """
    if (replay is None) == (pick is None):
        raise ConfigError("Pass exactly one of --replay METRICS and --pick RUN.")
    if replay is not None:
        _replay(replay, column or [], config)
    elif pick is not None:
        _pick(pick)


def _replay(source: str, columns: list[str], config: str | None) -> None:
    from quorum.configs.schema import GuardSection
    from quorum.orchestration.config_loader import load_run_config
    from quorum.orchestration.guard.replay import FILES, read_source, replay
    from quorum.orchestration.records.run_config import stored_config
    from quorum.orchestration.records.run_dir import resolve_run
    from quorum.orchestration.records.run_reader import METRICS_FILE

    is_file = Path(source).is_file() or Path(source).suffix.lower() in FILES
    path = Path(source) if is_file else resolve_run(source)
    section = GuardSection()
    if config is not None:
        section = load_run_config(config).guard
    elif path.is_dir():
        section = _load_guard_settings(stored_config(path))
    rows = read_source(path, dict(map(_parse_column_option, columns)))
    is_run = path.is_dir() or path.name == METRICS_FILE
    found = replay(rows, section.detectors, section.alarm_at, counts_from_0=is_run)
    print_escaped(found.table())
    print_result_line("guard", found.figures())


def _load_guard_settings(run: RunConfig) -> GuardSection:
    """Return a run's guard settings.

    The run's plug-ins are imported only if it uses a detector that is not built in.
    """
    from quorum.configs.load import import_plugins
    from quorum.orchestration.guard.guard import DETECTORS

    if any(plugin.name not in DETECTORS for plugin in run.guard.detectors):
        import_plugins(run.run.plugins)
    return run.guard


def _parse_column_option(text: str) -> tuple[str, str]:
    metric, found, name = text.partition("=")
    if not (metric and found and name):
        raise ConfigError(f"--column must be METRIC=COLUMN, such as vote/reward_mean=reward, got {text!r}.")
    return name, metric


def _pick(run: str) -> None:
    from quorum.orchestration.guard.guard import pick
    from quorum.orchestration.records.checkpoint import checkpoint_steps
    from quorum.orchestration.records.run_dir import resolve_run
    from quorum.orchestration.records.selection_record import read_selection

    path = resolve_run(run)
    selection = read_selection(path)
    ruled_out = selection.ruled_out if selection else {}
    ranked = [(step, health) for step, health in pick(path) if step not in ruled_out]
    kept = set(checkpoint_steps(path))
    print_escaped("steps done  eval/health  checkpoint")
    for step, health in [*ranked[:10], *(pair for pair in ranked[10:] if pair[0] in kept)]:
        print_escaped(f"{step:10,}  {health:11.4f}  {'kept' if step in kept else ''}")
    best = next((step for step, health in ranked if step in kept and health >= NEAR_BEST * ranked[0][1]), None)
    print_escaped(
        f"No saved checkpoint reaches {NEAR_BEST:.0%} of the best eval/health. To keep the best checkpoints in the "
        "next run, set checkpoint.keep_best=2 checkpoint.best_metric=eval/health"
        if best is None
        else f"quorum export {shell_quote(path)} OUT --step {best}"
    )
    figures = {"best_step": ranked[0][0], "best_kept_step": best, "health": ranked[0][1]}
    print_result_line("guard_pick", figures)
