"""Keeps the class `LearnerGroup` of the first release working.

The class is kept apart from `shims.py`, because it imports torch and the other compatibility code does not.
"""

from __future__ import annotations

from typing import Any, cast

from quorum.configs.schema import RunConfig
from quorum.learner.rank_group import LearnerRanks


class LearnerGroup(LearnerRanks):
    """The learner's worker processes (ranks), as the first release exposed them. Kept for backward compatibility."""

    _placement: dict[str, Any]

    @classmethod
    def start(cls, config: RunConfig, *, keeps_average: bool = False, **placement: Any) -> LearnerGroup:
        """Start the learner's worker processes (ranks).

        With `keeps_average`, the ranks also keep a moving average of the policy. The other keyword arguments are passed
        to `LearnerRanks.start`, and are saved so that `rebuild` can reuse them.
        """
        group = cast(LearnerGroup, super().start(config, keeps_average=keeps_average, **placement))
        group._placement = placement
        return group

    def rebuild(self, config: RunConfig, *, keeps_average: bool = False) -> None:
        """Stop the learner's processes and start new ones for another run, which begins at the base model of `config`.

        With `keeps_average`, the new processes also keep a moving average of the policy.
        """
        self.stop()
        vars(self).update(vars(self.start(config, keeps_average=keeps_average, **self._placement)))
