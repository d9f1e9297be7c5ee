"""Chooses how many checkpoints and models a run keeps on its disk."""

from __future__ import annotations

from quorum.configs.sections import changed

from ...planning.disk import needs_fewer_checkpoints
from .draft import Draft

_SAVINGS = (
    ("checkpoint.max_models_gb", 0.0, "the disk has space only for the best and the last model"),
    ("checkpoint.keep", 1, "the disk has no space for more checkpoints"),
    ("checkpoint.every_minutes", 0.0, "the disk has no space for checkpoints between the scheduled ones"),
)


def choose_kept_checkpoints(draft: Draft) -> None:
    """Keep fewer models, then one recent checkpoint, and then none by the clock, if the disk has no space for more."""
    if draft.machine.described or not draft.with_learner:
        return
    for setting, value, reason in _SAVINGS:
        fewer = changed(draft.config, {setting: value})
        if draft.are_unset(setting) and needs_fewer_checkpoints(draft.config, fewer, draft.model):
            draft.propose({setting: value}, reason)
