"""Measures how far a run's remote copy is behind, through the modification time of a marker file."""

from __future__ import annotations

import os
import time
from contextlib import suppress
from pathlib import Path

LAG = "copy/lag_seconds"
PENDING_FILE = ".upload-pending"
"""The name of a marker file in the run directory. It exists until the run is fully uploaded to `run.copy_to`."""
LOG_FILE = "copying.log"
"""The file that receives the upload process's standard error. Every run that has had a store has it, normally empty."""


def record_copied_until(run: Path, moment: float) -> None:
    """Record that the store has everything that the run wrote before the Unix time `moment`."""
    with suppress(FileNotFoundError):  # The run directory may have been lost.
        os.utime(run / PENDING_FILE, (moment, moment))


def lag_metrics(run: Path) -> dict[str, float]:
    """Return the copy's lag as a metric, or nothing if no upload is pending."""
    try:
        copied_until = (run / PENDING_FILE).stat().st_mtime
    except FileNotFoundError:
        return {}
    return {LAG: max(0.0, time.time() - copied_until)}
