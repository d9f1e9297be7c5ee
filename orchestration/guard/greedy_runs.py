"""Filters out invalid accuracy estimates (`eval/health`) from runs of earlier releases.

The estimate needs several sampled answers per prompt, but earlier releases also computed it for greedy evaluations.
Every changed answer then counted as wrong, even a corrected one. Such a run is recognized by its first estimate, which
is exactly 1 with a noise of 0, and by the absence of the newer metric `eval/health_completions`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from ..records.jsonl import stream_rows
from ..records.run_reader import METRICS_FILE

HEALTH, COMPLETIONS = "eval/health", "eval/health_completions"
BASELINE_METRICS = (HEALTH, "eval/health_noise", "eval/supported_share", "eval/supported_noise")
"""The metrics that compare answers with the run's first evaluation, and are invalid if that evaluation was greedy."""


def without_greedy_health(rows: Iterable[Mapping[str, Any]]) -> Iterator[dict[str, Any]]:
    """Yield a run's metric rows, without the accuracy estimates that are invalid because evaluation was greedy.

    `rows` must be in the order in which the run logged them.
    """
    is_greedy = None
    for row in rows:
        if is_greedy is None and row.get(HEALTH) is not None:
            is_greedy = _is_greedy_baseline(row)
        omitted = BASELINE_METRICS if is_greedy and COMPLETIONS not in row else ()
        yield {name: value for name, value in row.items() if name not in omitted}


def began_with_greedy_baseline(run_path: Path) -> bool:
    """Return whether the run's first accuracy estimate came from a greedy evaluation, as only old releases allowed."""
    return _is_greedy_baseline(next(stream_rows(run_path / METRICS_FILE, f'"{HEALTH}"'), {}))


def _is_greedy_baseline(row: Mapping[str, Any]) -> bool:
    return COMPLETIONS not in row and row.get(HEALTH) == 1 and row.get("eval/health_noise") == 0
