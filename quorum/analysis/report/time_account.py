"""Describes a run's account of time for the summary and the report."""

from __future__ import annotations

from statistics import fmean

from quorum.orchestration.monitoring.account import (
    EVALUATION,
    GENERATION,
    HANDOVER,
    LEARNING,
    SAVING,
    VOTING,
    Account,
)

from ..charts import number, share
from .run_view import RunView

TITLE = "Where the time went"
_GPU_PHASES = {
    GENERATION: "rollout",
    VOTING: "vote",
    LEARNING: "learn",
    HANDOVER: "handover",
    EVALUATION: "evaluation",
    SAVING: "save",
}
"""The name of each part of the account in the `gpu/` metrics."""


def clock(seconds: float) -> str:
    """Format a duration in seconds, minutes and seconds, or hours and minutes.

    Example:
        >>> clock(42.4), clock(252), clock(9000)
        ('42 s', '4 min 12 s', '2 h 30 min')
    """
    whole = round(seconds)
    if whole < 60:
        return f"{whole} s"
    if whole < 3600:
        return f"{whole // 60} min {whole % 60:02d} s"
    return f"{whole // 3600} h {whole % 3600 // 60:02d} min"


def describe_total(account: Account) -> str:
    """Return the sentences that give the run's total time, or "" if it has recorded none."""
    if not account.total_seconds:
        return ""
    gpus = f"{number(account.gpu_hours)} GPU-hours" if account.gpu_hours else "no GPU"
    total = f"The run took {clock(account.total_seconds)}, and used {gpus}."
    if account.is_estimate:
        return f"{total} This is estimated from the steps' metrics, which omit the last evaluation and the export."
    return total


def closing_line(account: Account) -> str:
    """Return the run's GPU-hours with their three largest parts, or "" for a run on CPUs."""
    if not account.gpu_hours:
        return ""
    largest = sorted(account.shares.items(), key=lambda item: item[1], reverse=True)[:3]
    parts = ", ".join(f"{part} {fraction:.0%}" for part, fraction in largest)
    return f"{number(account.gpu_hours)} GPU-hours: {parts}"


def account_table(view: RunView, account: Account) -> list[list[str]]:
    """Return a header and one row for each part of the account. Columns without any value are left out."""
    rows = [["Part", "Time", "GPU-hours", "Share", "GPU utilization", "Peak GPU memory"]]
    for part, fraction in account.shares.items():
        phase = _GPU_PHASES.get(part)
        utilizations = view.series(f"gpu/{phase}_utilization_share").values() if phase else ()
        sizes = view.series(f"gpu/{phase}_memory_bytes").values() if phase else ()
        gpu_hours = number(account.gpu_seconds[part] / 3600) if account.gpu_hours else ""
        utilization = share(fmean(utilizations)) if utilizations else ""
        memory = f"{max(sizes) / 2**30:.1f} GiB" if sizes else ""
        rows.append([part, clock(account.seconds[part]), gpu_hours, share(fraction), utilization, memory])
    columns = [column for column in zip(*rows, strict=True) if any(column[1:])]
    return [list(row) for row in zip(*columns, strict=True)]
