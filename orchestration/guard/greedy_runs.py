"""Recognizes the meaningless `eval/health` values that earlier releases logged for greedy evaluations.

With one completion per prompt, those releases counted every changed answer as a loss, including a corrected one. Such a
curve starts at exactly 1 with a noise of 0. Current rows are never affected, because they have the metric
`eval/health_completions`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from ..records.jsonl import stream_rows
from ..records.run_reader import METRICS_FILE

HEALTH, COMPLETIONS = "eval/health", "eval/health_completions"
BASELINE_METRICS = (HEALTH, "eval/health_noise", "eval/supported_share", "eval/supported_noise")
"""The metrics that are meaningful only if the baseline evaluation sampled several answers per prompt."""


def without_greedy_health(rows: Iterable[Mapping[str, Any]]) -> Iterator[dict[str, Any]]:
    """Yield a run's metric rows, without the `BASELINE_METRICS` that were computed against a greedy baseline.

    `rows` must be in the order in which the run logged them.
    """
    is_greedy = None
    for row in rows:
        if is_greedy is None and row.get(HEALTH) is not None:
            is_greedy = _is_greedy_baseline(row)
        omitted = BASELINE_METRICS if is_greedy and COMPLETIONS not in row else ()
        yield {name: value for name, value in row.items() if name not in omitted}


def began_with_greedy_baseline(run_path: Path) -> bool:
    """Return whether an earlier release started the run and used a greedy evaluation as the baseline."""
    return _is_greedy_baseline(next(stream_rows(run_path / METRICS_FILE, f'"{HEALTH}"'), {}))


def _is_greedy_baseline(row: Mapping[str, Any]) -> bool:
    return COMPLETIONS not in row and row.get(HEALTH) == 1 and row.get("eval/health_noise") == 0
