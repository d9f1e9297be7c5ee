"""Converts between the step numbers of stored files and those that the viewer shows.

Pages and their forms count training steps from 1, as the terminal does, and their ranges include the end. Links and
JSON use the stored numbers, and ranges that exclude the end.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

from quorum.orchestration.records.step_ranges import END, parse_steps

from ...errors import DataError
from ...types import Role

FORM_MARK = '<input type="hidden" name="numbers" value="shown">'
"""Marks a query whose steps were typed into a form."""
_COUNTED_FROM_ONE = (Role.TRAIN, Role.TEACHER)
_RANGE_SIGN = re.compile(r"(?<=\d) *(?:\.\.|[-\u2013]) *")
_TYPED = re.compile(r"(\d{1,8})(\.\.(\d{1,8})?)?")


def shown_steps(steps: int | str, role: Role) -> str:
    """Return a stored step or range of steps as the pages show it.

    Example:
        >>> shown_steps("0..16", Role.TRAIN), shown_steps("0..17", Role.EVAL)
        ('1..16', '0..16')
    """
    if steps == "":
        return ""
    stored = parse_steps(str(steps))
    offset = int(role in _COUNTED_FROM_ONE)
    first = stored.start + offset
    if len(stored) == 1:
        return str(first)
    return f"{first}.." if stored.stop == END else f"{first}..{stored[-1] + offset}"


def with_stored_steps(query: Mapping[str, str]) -> dict[str, str]:
    """Return a query in which the steps of a form are replaced by their stored numbers.

    Raises:
        DataError: the form has invalid steps.
    """
    stored = dict(query)
    if stored.pop("numbers", "") != "shown":
        return stored
    has_other_role = stored.pop("sides_of", query.get("role")) != query.get("role")
    typed_sides = f"{query.get('a')} {query.get('b')}"
    is_untouched = stored.pop("sides", typed_sides) == typed_sides
    if has_other_role and is_untouched:  # The form still shows the steps of the other role.
        return {name: value for name, value in stored.items() if name not in ("a", "b")}
    offset = int(query.get("role") in _COUNTED_FROM_ONE)
    if "steps" in query:
        stored["steps"] = _stored_steps(query["steps"].strip(), offset)
    for side in query.keys() & {"a", "b"}:
        run, _, steps = query[side].partition(":")
        stored[side] = f"{run.strip()}:{_stored_steps(steps.strip(), offset)}"
    return stored


def _stored_steps(typed: str, offset: int) -> str:
    if not typed:
        return ""
    if match := _TYPED.fullmatch(_RANGE_SIGN.sub("..", typed)):
        first = int(match[1]) - offset
        last = int(match[3] or match[1]) - offset
        if 0 <= first <= last:
            return f"{first}..{last + 1}" if match[3] else f"{first}{match[2] or ''}"
    raise DataError(
        f"Invalid steps {typed!r}. Give one step (12), a range (10..20) or an open range (10..). The first step is "
        f"{offset}."
    )
