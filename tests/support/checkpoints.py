"""Builds loop states and checkpoints without a learner."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from quorum.configs.schema import CheckpointSection
from quorum.learner.checkpoint import clear_staging, publish_checkpoint, staging_directory
from quorum.orchestration.records.checkpoint import (
    Checkpoints,
    LoopState,
)

HEALTH, ACCURACY = "eval/health", "eval/average_accuracy"


class Learner:
    """A fake learner that writes files like the ranks. The test decides when its save has finished."""

    def __init__(self) -> None:
        self.is_done, self.error = True, None

    def save(self, path: str, client_state: dict[str, Any]) -> Path:
        clear_staging(Path(path))
        (staging_directory(Path(path)) / "rank0.pt").write_text(f"weights of step {client_state['step']}")
        return Path(path)

    def has_written(self, saving: Path) -> bool:
        return self.is_done

    def finish_save(self, saving: Path) -> None:
        if self.error is not None:
            raise self.error
        publish_checkpoint(saving, {}, {"num_ranks": 1, "zero_stage": 2})


def state(step: int) -> LoopState:
    return LoopState(
        step=step,
        next_group_id=4 * step,
        version=step,
        branch=0,
        num_empty_steps=0,
        num_updates=step,
        identity_hash="x",
    )


def checkpoints(run: Path, learner: Learner | None = None, **section: Any) -> Checkpoints:
    return Checkpoints(run, CheckpointSection(**section), learner or Learner())  # type: ignore[arg-type]


def save(made: Checkpoints, step: int, value: float | None = None) -> None:
    made.save(state(step), {"p": str(step)}, {} if value is None else {HEALTH: value})
    made.finish_pending()
