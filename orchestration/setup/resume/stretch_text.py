"""Describes the stretches of a run for its log, its report and its model card."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from ...records.guard_record import GuardRecord
from ...records.stretches import Stretch, read_stretches


def stretches_in_force(run_path: Path) -> list[Stretch]:
    """Return the run's stretches. One that the run has since gone back behind applies from that earlier step."""
    stretches = read_stretches(run_path)
    restarts = [(one.incarnation, one.step) for one in stretches]
    restarts += [
        (row.incarnation, row.rollback_to) for row in GuardRecord(run_path).rows if row.rollback_to is not None
    ]
    moved = []
    for stretch in (one for one in stretches if one.has_changes):
        step = min(step for incarnation, step in restarts if incarnation >= stretch.incarnation)
        moved.append(stretch.model_copy(update={"step": step}))
    return moved


def describe_stretch(stretch: Stretch) -> str:
    """Return a sentence that says what has changed and from which step. It names no file.

    Example:
        >>> describe_stretch(Stretch(incarnation=1, step=4, changes={"rollout.temperature": (1.0, 0.8)}))
        'From step 5 on, rollout.temperature is 0.8 instead of 1.'
    """
    parts = [_describe_change(name, *values) for name, values in stretch.changes.items()]
    if stretch.code:
        parts.append("an edited plug-in or similarity function applies")
    if stretch.earlier_rules is not None:
        parts.append("another release's rules for prompts and answers apply")
    if stretch.has_other_data:
        parts.append("the run trains on other prompts")
    elif stretch.has_other_prompts:
        parts.append("the prompts are rendered differently")
    return f"From step {stretch.step + 1} on, {'; '.join(parts)}."


def _describe_change(name: str, old: Any, new: Any) -> str:
    before, after = _short(old), _short(new)
    if not before or not after or before == after:
        return f"{name} is different"
    return f"{name} is {after} instead of {before}"


def _short(value: Any) -> str:
    """Return a number, a word or a plug-in's name as text, and "" for any other value."""
    match value:
        case None:
            return "unset"
        case bool():
            return str(value).lower()
        case float():
            return f"{value:g}"
        case int():
            return str(value)
        case str(word) | {"name": str(word)} if word.isidentifier():
            return word
    return ""
