"""Tool calls as plain tags, for models without a tool format: `<calc>2*3</calc><result>6</result>`."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

from quorum.errors import ConfigError
from quorum.text.response_templates import guess_type, parameter_schemas
from quorum.types import Int32Array, ToolResult
from quorum.utils.strict_json import parse_json

from ..stop_strings import first_stop
from .interface import ToolCall, ToolSettings, Turn
from .tokens import EpisodeTokenizer


class TagFormat:
    """A `ToolFormat` with one call per turn. The tags hold a JSON object of arguments, or the first argument alone."""

    def __init__(self, settings: ToolSettings, tokenizer: Any) -> None:
        self._tokens, self._parameters = EpisodeTokenizer(tokenizer), parameter_schemas(settings.schemas)
        tag = settings.calls.result_tag
        self._open, self._close = f"<{tag}>", f"</{tag}>"
        if tag in self._parameters:
            raise ConfigError(
                f"rollout.tools: the tag <{tag}> is reserved for output. Rename the tool `{tag}`, or change "
                "rollout.tool_calls.result_tag."
            )
        self.stop = tuple(f"</{name}>" for name in self._parameters)
        self.end_token_ids: tuple[int, ...] = ()
        self.example_calls = tuple(f"<{name}>ARGUMENTS</{name}>" for name in self._parameters)

    def parse(self, context_ids: Int32Array, turn_ids: Int32Array) -> Turn:
        before, text = self._tokens.decode(context_ids, turn_ids)
        if (span := first_stop(text, self.stop)) is None:
            return Turn(text)
        name = text[span[0] + 2 : span[1] - 1]
        opening = f"<{name}>"
        _, opened, body = text[: span[0]].rpartition(opening)
        if not opened and not before.rstrip().endswith(opening):  # A prompt may end with the opening tag.
            return Turn(text, (ToolCall(name, body, f"the call has no opening tag {opening}."),))
        return Turn(text, (self._read_call(name, body.strip()),))

    def _read_call(self, name: str, body: str) -> ToolCall:
        parameters = self._parameters[name]
        try:
            value = parse_json(body or "{}")
        except (ValueError, RecursionError):
            value = None
        if not isinstance(value, dict) or (len(parameters) == 1 and value.keys() - parameters.keys()):
            if not parameters or (len(parameters) > 1 and body.startswith("{")):
                return ToolCall(name, body, f"the arguments must be a JSON object with the keys {list(parameters)}.")
            first, schema = next(iter(parameters.items()))
            value = {first: guess_type(body, schema)}
        return ToolCall(name, json.dumps(value, ensure_ascii=False))

    def encode(self, turn: Turn, results: Sequence[ToolResult]) -> tuple[Int32Array, str]:
        # The closing tag can end inside a token such as "><". That token then already begins the result's tag.
        overhang = turn.text.partition(f"</{turn.calls[0].name}>")[2]
        return self._tokens.encode([self._open.removeprefix(overhang), self._close], [results[0].output])
