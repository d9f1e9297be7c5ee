"""Validates and matches Ray label selectors, which choose the nodes that an actor may run on. Does not import Ray."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Annotated

from pydantic import AfterValidator

_NAME = r"[A-Za-z0-9](?:[\w.-]{0,61}[A-Za-z0-9])?"
_KEY = re.compile(rf"(?:{_NAME}(?:\.{_NAME})*/)?{_NAME}", re.ASCII)
_CONDITION = re.compile(rf"!?(?:{_NAME}|in\({_NAME}(?:, ?{_NAME})*\))", re.ASCII)


def _validate(selector: dict[str, str]) -> dict[str, str]:
    for key, condition in selector.items():
        if not _KEY.fullmatch(key):
            raise ValueError(f"{key!r} is not a valid node label name. Use a name such as role or example.com/role.")
        if not _CONDITION.fullmatch(condition):
            raise ValueError(
                f"{condition!r} is not a valid condition for the node label {key}. "
                "Write VALUE, !VALUE, in(A,B) or !in(A,B)."
            )
    return selector


LabelSelector = Annotated[dict[str, str], AfterValidator(_validate)]
"""Conditions on a Ray node's labels, such as `{"role": "sampler", "zone": "!a"}`.

A node must satisfy all conditions, so an empty selector matches every node.
"""


def matches(selector: Mapping[str, str], labels: Mapping[str, str]) -> bool:
    """Return whether a Ray node with `labels` satisfies every condition in `selector`, such as `{"zone": "in(a,b)"}`.

    If the node lacks a label, it satisfies only the conditions on that label that start with "!".
    """
    for key, condition in selector.items():
        values = condition.removeprefix("!").removeprefix("in(").removesuffix(")").replace(" ", "").split(",")
        if (labels.get(key) in values) == condition.startswith("!"):
            return False
    return True


def describe_selector(selector: Mapping[str, str]) -> str:
    """Format a selector for messages, for example "role=sampler, zone=!a"."""
    return ", ".join(f"{key}={condition}" for key, condition in selector.items())
