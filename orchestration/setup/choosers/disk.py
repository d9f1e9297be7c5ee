"""Chooses how many checkpoints a run keeps on its disk."""

from __future__ import annotations

from quorum.configs.sections import changed

from ...planning.disk import needs_fewer_checkpoints
from .draft import Draft

KEEP = "checkpoint.keep"


def choose_kept_checkpoints(draft: Draft) -> None:
    """Keep only one recent checkpoint if the disk has no space for more."""
    if draft.machine.described or not draft.with_learner or not draft.are_unset(KEEP):
        return
    if needs_fewer_checkpoints(draft.config, changed(draft.config, {KEEP: 1}), draft.model):
        draft.propose({KEEP: 1}, "the disk has no space for more checkpoints")
