"""Warns when the voting settings do not suit the completions, for example if "243" and "243.0" split a vote."""

from __future__ import annotations

import logging
from collections.abc import Sequence

from quorum.registry import built_in_name
from quorum.types import Tally

from .ground_truth import LEADING_ZERO
from .numeric import Number, numeric_value

_LOG = logging.getLogger(__name__)
_COMPARE_TEXT = ("exact", "raw")


class SplitNumberWarning:
    """Warns once about a vote that is split between two spellings of a number, and once about each `Tally.advice`."""

    def __init__(self) -> None:
        self._has_warned = False
        self._given_advice: set[str] = set()

    def check(self, tallies: Sequence[Tally], equivalence: str) -> None:
        """Log each warning that these votes call for, unless it has been logged before.

        `tallies` holds the counted answers of each prompt. `equivalence` names the method that compared them, such as
        "exact".
        """
        for advice in sorted({tally.advice for tally in tallies if tally.advice} - self._given_advice):
            self._given_advice.add(advice)
            _LOG.warning("%s", advice)
        if self._has_warned or built_in_name("equivalence", equivalence) not in _COMPARE_TEXT:
            return
        if pair := next(filter(None, (_same_number(tally.representatives) for tally in tallies)), None):
            self._has_warned = True
            _LOG.warning(
                "The vote counted %r and %r as different answers, because the equivalence %s compares text. To count "
                "them as one answer, set voting.equivalence=value.",
                *pair,
                equivalence,
            )


def _same_number(answers: Sequence[str]) -> tuple[str, str] | None:
    """Return two of the answers that have the same numeric value, or None if there are no such answers."""
    if len(answers) < 2 or all(answer.removeprefix("-").isdigit() for answer in answers):
        return None
    seen: dict[Number, str] = {}
    for answer in answers:
        value = None if LEADING_ZERO.match(answer) else numeric_value(answer)
        if value is not None and seen.setdefault(value, answer) != answer:
            return seen[value], answer
    return None
