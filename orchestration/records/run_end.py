"""Tells at which step a finished run has ended. An attempt that was lost may have stored rows of later steps."""

from __future__ import annotations

import json
from pathlib import Path

from quorum.migration import migrated_final_step


def final_step(run_path: str | Path) -> int | None:
    """Return the number of steps in the last checkpoint of a run whose training has ended, or None if it is unknown."""
    path = Path(run_path)
    latest = path / "checkpoints" / "latest"
    try:
        info = dict(json.loads((path / "run.json").read_bytes()))
        checkpoint = latest.read_text(encoding="utf-8").strip() if latest.is_file() else ""
    except (OSError, ValueError, TypeError):
        return None
    return migrated_final_step(info, checkpoint)


def saved_step(run_path: Path) -> int:
    """Return the number of steps in the checkpoint from which the run would resume, or 0 if it has none."""
    latest = run_path / "checkpoints" / "latest"
    number = latest.read_text(encoding="utf-8").strip().removeprefix("step-") if latest.is_file() else ""
    return int(number) if number.isdecimal() else 0
