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
    """Return the ID of a prompt, or with `is_paraphrase` the ID of its paraphrase.

    `identity` is the name of the prompt's data set, and `key` identifies its row.
    """
    return prompt_id_of(identity, f"{key}\0paraphrase" if is_paraphrase else key)


class PeakLoss(guard.PeakLoss):
    """The collapse detector `PeakLoss` as earlier releases defined it, kept for backward compatibility.

    The only difference is the field `_excuse`, which the current class calls `_best_override`.
    """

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
