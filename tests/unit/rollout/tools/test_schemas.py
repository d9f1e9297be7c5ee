"""The definitions of tools, which are part of the prompts and must therefore stay the same for stored runs."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

import pytest

pytest.importorskip("transformers")

from quorum.rollout.tools.schemas import describe_tool  # noqa: E402


@dataclass
class Point:
    x: float
    y: float


def route(start: Point, stops: list[Point], end: Point | None = None, by: Literal["car"] = "car") -> Point:
    """Plan a route.

    Args:
        start: the start.
        stops: the stops.
        end: the end.
        by: the vehicle.
    """
    return end or start


def test_classes_in_type_hints_are_described_as_objects():
    properties = {
        "start": {"type": "object", "description": "the start."},
        "stops": {"type": "array", "items": {"type": "object"}, "description": "the stops."},
        "end": {"type": "object", "nullable": True, "description": "the end."},
        "by": {"type": "string", "enum": ["car"], "description": "the vehicle."},
    }
    assert describe_tool(route, "plan")["function"] == {
        "name": "plan",
        "description": "Plan a route.",
        "parameters": {"type": "object", "properties": properties, "required": ["start", "stops"]},
        "return": {"type": "object"},
    }


def test_an_indented_line_with_a_colon_ends_the_description_of_an_argument() -> None:
    def square(x: int) -> int:
        """Square a number.

        Args:
            x: the number,
                which is whole.
                Example: 12
        """
        return x * x

    properties = describe_tool(square, "square")["function"]["parameters"]["properties"]
    assert properties == {"x": {"type": "integer", "description": "the number, which is whole."}}
