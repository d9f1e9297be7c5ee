"""Ends a run in time for `run.max_hours`."""

from __future__ import annotations

from dataclasses import dataclass

from .reporting.accountant import Accountant


@dataclass
class TimeLimit:
    """Compares a run's total time with its limit, and keeps enough of it for the last evaluation."""

    max_hours: float | None
    accountant: Accountant
    step_seconds: float = 0.0
    """The duration of the latest step."""
    evaluation_seconds: float = 0.0
    """The duration of the longest evaluation. One that reuses stored completions says nothing about the next."""
    is_reached: bool = False

    def check(self) -> None:
        """Set `is_reached` if another step and its evaluation would end after the limit."""
        if self.max_hours is not None:
            next_end = self.accountant.total_seconds + self.step_seconds + self.evaluation_seconds
            self.is_reached |= next_end >= 3600 * self.max_hours
