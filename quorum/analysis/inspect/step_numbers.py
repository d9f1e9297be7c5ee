"""Converts between the step numbers of stored files and those that the viewer shows.

Pages and their forms count training steps from 1, as the terminal does. Links and JSON use the stored numbers.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

from ...types import Role

FORM_MARK = '<input type="hidden" name="numbers" value="shown">'
"""Marks a query whose steps were typed into a form."""
_COUNTED_FROM_ONE = (Role.TRAIN, Role.TEACHER)
_STEP = re.compile(r"\b\d{1,9}\b(?!:)")
"""Matches the steps in `7`, `10..20` and `RUN:10..20`."""


def shown_steps(steps: int | str, role: Role) -> str:
    """Return a stored step or range of steps as the pages show it."""
    return _shifted(str(steps), int(role in _COUNTED_FROM_ONE))


def with_stored_steps(query: Mapping[str, str]) -> dict[str, str]:
    """Return a query in which the steps of a form are replaced by their stored numbers."""
    stored = dict(query)
    if stored.pop("numbers", "") == "shown" and query.get("role") in _COUNTED_FROM_ONE:
        stored |= {name: _shifted(query[name], -1) for name in ("steps", "a", "b") if name in query}
    return stored


def _shifted(text: str, offset: int) -> str:
    return _STEP.sub(lambda step: str(max(0, int(step[0]) + offset)), text)
