"""The types that connect the loop over a completion's turns with the formats and the runner of tool calls."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol

from quorum.configs.tool_sections import ToolCallSection
from quorum.types import Int32Array, ToolResult


@dataclass(frozen=True, slots=True, kw_only=True)
class ToolSettings:
    """Everything that a sampler needs to know about a run's tools."""

    functions: tuple[str, ...]
    """The address of each tool, such as `module:function`."""
    schemas: tuple[Mapping[str, Any], ...]
    """The definition of each tool, in the form that chat templates expect."""
    calls: ToolCallSection = field(default_factory=ToolCallSection)
    template_arguments: Mapping[str, Any] | None = None
    """Keyword arguments for the tokenizer's `apply_chat_template`. None means that calls use plain tags."""


class ToolCall(NamedTuple):
    """One call that the model wrote."""

    name: str
    arguments: str
    """The arguments as the text of a JSON object, or the unreadable text if `problem` is set."""
    problem: str = ""
    """The reason why the call cannot be read, or "" if it can."""


class Turn(NamedTuple):
    """The text that the model wrote in one turn, and the calls in that text. A turn without calls is the final one."""

    text: str
    calls: tuple[ToolCall, ...] = ()


class ToolFormat(Protocol):
    """One way of writing tool calls and their output."""

    stop: tuple[str, ...]
    """Strings that end a turn, in addition to the request's own stop strings."""
    end_token_ids: tuple[int, ...]
    """Tokens that end a turn, in addition to the prompt's own end tokens."""

    def parse(self, context_ids: Int32Array, turn_ids: Int32Array) -> Turn:
        """Read the calls in the sampled tokens `turn_ids`, which follow `context_ids` and include any end token."""

    def encode(self, turn: Turn, results: Sequence[ToolResult]) -> tuple[Int32Array, str]:
        """Return the tokens to insert after a turn, and their text. The tools' output never becomes a special token."""
