"""Reimplements the public names of earlier releases that have no equivalent in the current code."""

from __future__ import annotations

import math

from quorum.orchestration.guard import guard

from ..types import prompt_id_of
from .importer import LOCATION_OF
from .names import COMMANDS
from .released import OFFERED_NAMES

OLD_NAMES = COMMANDS | {
    path: LOCATION_OF[names.split()[0]]
    for path, names in OFFERED_NAMES.items()
    if all(LOCATION_OF[name] != path for name in names.split())
}
"""Maps each obsolete module path of an earlier release to a current module that took over its contents."""


def view_id(identity: str, key: str, *, is_paraphrase: bool) -> str:
    """Return the prompt ID for row `key` of the data set `identity`, or the ID of that prompt's paraphrase."""
    return prompt_id_of(identity, f"{key}\0paraphrase" if is_paraphrase else key)


class PeakLoss(guard.PeakLoss):
    """The collapse detector `PeakLoss`, with the old name `_excuse` as an alias for its field `_best_override`."""

    def __init__(
        self, options: guard.PeakLossOptions, _peak: float = -1.0, _peak_step: int = 0, _excuse: float = -math.inf
    ) -> None:
        super().__init__(options, _peak, _peak_step, _excuse)

    @property
    def _excuse(self) -> float:
        return self._best_override

    @_excuse.setter
    def _excuse(self, value: float) -> None:
        self._best_override = value
