"""Combines the progress of an experiment's cluster jobs into one progress line."""

from __future__ import annotations

from collections.abc import Sequence

from quorum.orchestration.records.progress_file import RunProgress

from ..utils.progress import Task


class JobsTask(Task):
    """Counts the steps of several runs, and extrapolates the time left from the runs' own estimates.

    The number of finished steps would mislead, because a long evaluation can precede the first step.
    """

    def __init__(self, steps_left: Sequence[int]) -> None:
        super().__init__(sum(steps_left), "steps of all runs")
        self._sizes = [float(steps) for steps in steps_left]
        self._steps_left = list(steps_left)
        self._finished_shares = [0.0] * len(steps_left)

    def observe(self, index: int, num_steps: int, progress: RunProgress, elapsed_seconds: float) -> None:
        """Record the progress of run `index`, which ends after `num_steps` steps."""
        self._steps_left[index] = min(self._steps_left[index], num_steps - progress.steps_done)
        if progress.seconds_left:
            self._finished_shares[index] = elapsed_seconds / (elapsed_seconds + progress.seconds_left)
        self._refresh()

    def finish(self, index: int) -> None:
        """Record that the job of run `index` has ended."""
        self._steps_left[index], self._finished_shares[index] = 0, 1.0
        self._refresh()

    def cancel(self, index: int) -> None:
        """Remove the remaining steps of run `index` from the total, because the run failed or was skipped."""
        self.total -= self._steps_left[index]
        self._sizes[index] *= self._finished_shares[index]
        self.finish(index)

    def _refresh(self) -> None:
        finished = sum(size * share for size, share in zip(self._sizes, self._finished_shares, strict=True))
        self.update(self.total - sum(self._steps_left), finished / (sum(self._sizes) or 1))
