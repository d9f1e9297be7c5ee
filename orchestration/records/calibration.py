"""Stores the first measurement of the weight check, so that a resumed run is judged by the same standard."""

from __future__ import annotations

import hashlib
import json
from dataclasses import asdict, dataclass
from pathlib import Path

from quorum.utils.storage import write_atomic

FILE = "weight_check.json"


@dataclass(frozen=True, slots=True)
class Calibration:
    """The scores of the fixed text after a run's first weight sync."""

    logprobs: tuple[float, ...]
    """The learner's log-probability of each token."""
    difference: float
    """The largest difference between a sampler and the learner, in nats per token."""


def write_calibration(run_path: Path, conditions: str, calibration: Calibration) -> None:
    """Store a calibration. `conditions` describes everything on which it depends, besides the weights."""
    write_atomic(run_path / FILE, json.dumps({"conditions": _hash(conditions), **asdict(calibration)}))


def read_calibration(run_path: Path, conditions: str) -> Calibration | None:
    """Return the stored calibration, or None if it is missing, damaged or was made under other `conditions`."""
    try:
        stored = json.loads((run_path / FILE).read_bytes())
        calibration = Calibration(tuple(stored["logprobs"]), stored["difference"])
        return calibration if stored["conditions"] == _hash(conditions) else None
    except (FileNotFoundError, ValueError, KeyError, TypeError):
        return None


def _hash(conditions: str) -> str:
    return hashlib.sha256(conditions.encode()).hexdigest()
