"""A plug-in that lets a test pause a run at the start of each update. The algorithm `gated` is otherwise RLOO.

The variable `UPDATE_GATE` names a folder that holds the run directory `run`. Before the update of step N, the rank
creates the file `reached-N` there and waits until the test creates `open-N`.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

from quorum.learner.algorithms import ALGORITHMS, Algorithm
from quorum.learner.algorithms.advantages import rloo_advantages
from quorum.orchestration.records.jsonl import read_ledger
from quorum.registry import Entry
from quorum.utils.deadline import poll

VARIABLE = "UPDATE_GATE"
WAIT_SECONDS = 900.0


def gated(*arguments: Any) -> Any:
    """Return RLOO's advantages. In a learner rank of a gated run, wait for the test first."""
    if "RANK" in os.environ and VARIABLE in os.environ:
        folder = Path(os.environ[VARIABLE])
        step = len({row.step for row in read_ledger(folder / "run")})
        (folder / f"reached-{step}").touch()
        poll((folder / f"open-{step}").exists, WAIT_SECONDS, f"the gate of step {step}", every=0.1)
    return rloo_advantages(*arguments)


gated.__module__ = rloo_advantages.__module__  # The learner then plans micro-batches exactly as for RLOO.
ALGORITHMS["gated"] = Entry(Algorithm(gated))
