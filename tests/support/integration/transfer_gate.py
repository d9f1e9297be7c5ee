"""A plug-in that lets a test pause a weight transfer between its first two buckets.

If the folder of `update_gate` has the file `hold-transfer`, the rank creates `reached-transfer` there and waits until
the test creates `open-transfer`.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

from quorum.learner.sync.transfer import GlooTrainer
from quorum.utils.deadline import poll
from tests.support.integration.update_gate import VARIABLE, WAIT_SECONDS

_finish = GlooTrainer._finish


def _finish_and_wait(trainer: GlooTrainer, under_way: dict[str, Any], seconds: float) -> None:
    _finish(trainer, under_way, seconds)
    folder = Path(os.environ[VARIABLE])
    if under_way and (folder / "hold-transfer").exists():
        (folder / "reached-transfer").touch()
        poll((folder / "open-transfer").exists, WAIT_SECONDS, "the gate of the transfer", every=0.1)


GlooTrainer._finish = _finish_and_wait  # type: ignore[method-assign, assignment]
