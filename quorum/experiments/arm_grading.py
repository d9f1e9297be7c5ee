"""Chooses how an experiment's finished runs are graded again before they are compared."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from quorum.orchestration.records.run_reader import RunReader

from ..analysis.grading import Grading
from ..analysis.rescoring import grading_for
from .runner import ArmRun


def gradings_of(runs: Sequence[ArmRun]) -> dict[str, Grading]:
    """Return the grading that replaces each run's own, by the run's name.

    Runs that evaluate the same data share one grading.
    """
    by_data: dict[tuple[str, ...], list[ArmRun]] = defaultdict(list)
    for run in runs:
        if not run.is_model_only and run.status() == "done":
            by_data[tuple(source.path for source in run.config.evaluation.data)].append(run)
    gradings: dict[str, Grading] = {}
    for alike in by_data.values():
        grading = grading_for([RunReader(run.path) for run in alike])
        gradings |= dict.fromkeys((run.name for run in alike), grading)
    return gradings
