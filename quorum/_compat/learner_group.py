"""Keeps the class `LearnerGroup` of the first release working.

The class is kept apart from `shims.py`, because it imports torch and the other compatibility code does not.
"""

from __future__ import annotations

from typing import Any, cast

from quorum.configs.schema import RunConfig
from quorum.learner.rank_group import LearnerRanks


class LearnerGroup(LearnerRanks):
    """Learner ranks that can be reused for another run."""

    _placement: dict[str, Any]

    @classmethod
    def start(cls, config: RunConfig, *, keeps_average: bool = False, **placement: Any) -> LearnerGroup:
        """Start the ranks like `LearnerRanks.start`, and remember their placement for `rebuild`."""
        group = cast(LearnerGroup, super().start(config, keeps_average=keeps_average, **placement))
        group._placement = placement
        return group

    def rebuild(self, config: RunConfig, *, keeps_average: bool = False) -> None:
        """Begin another run from the base model of `config`, in new rank processes with the same placement."""
        self.stop()
        vars(self).update(vars(self.start(config, keeps_average=keeps_average, **self._placement)))
