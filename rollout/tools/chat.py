"""Tool calls in a chat model's own format, which is found by rendering a test chat with the model's template.

Earlier turns are never rendered again. Only the markup around a tool's output is taken from the template, so a template
that rewrites its history, for example by removing reasoning, cannot change the sampled tokens.
"""

from __future__ import annotations

import json
import os.path
import re
from collections.abc import Sequence
from functools import lru_cache
from typing import Any

from quorum.errors import ConfigError, one_line
from quorum.text.reasoning import split_reasoning
from quorum.text.response_templates import parameter_schemas
from quorum.types import Int32Array, ToolResult
from quorum.utils.strict_json import parse_json

from .chat_parsers import Parser, candidate_parsers
from .interface import ToolCall, ToolSettings, Turn
from .tokens import EpisodeTokenizer

_QUESTION = {"role": "user", "content": "quorumasks"}
_VALUE = "quorumvalue"
_ARGUMENTS = {"quorumkey": _VALUE}
# The quotation mark reveals whether the template writes a tool's output as a JSON string.
_OUTPUT, _ANY_OUTPUT = 'quorum"output', re.compile(r'quorum\\?"output')
_PART_OF_CALL = re.compile(r'</.*|<\|"\|>|.*tool.call.*', re.IGNORECASE)


class ChatFormat:
    """A `ToolFormat` that follows the model's chat template."""

    def __init__(self, settings: ToolSettings, tokenizer: Any) -> None:
        """Analyze the chat template. Raise ConfigError unless it shows tools, calls and output in a readable form."""
        self._settings, self._tokenizer, self._tokens = settings, tokenizer, EpisodeTokenizer(tokenizer)
        self._names = tuple(parameter_schemas(settings.schemas))
        self._markup = lru_cache(maxsize=256)(self._render_markup)
        try:
            call, self._end, self._is_quoted = self._analyze_template()
            self._parser = self._choose_parser(call)
        except ValueError as error:
            raise ConfigError(
                f"rollout.tools: the chat template of {tokenizer.name_or_path or 'the model'} {error}. Set "
                "rollout.tool_calls.format=tags and show a call in the prompts, or set data.chat_template to a "
                "template that supports tools."
            ) from error
        self.stop: tuple[str, ...] = ()
        self.end_token_ids: tuple[int, ...] = (tokenizer.convert_tokens_to_ids(self._end),)
        self.example_calls: tuple[str, ...] = (call.replace("quorum", ""),)

    def _render(self, names: Sequence[str], *, with_tools: bool = True) -> str:
        """Render a question, then one call of each named tool and the outputs. Raise ValueError if that fails."""
        named = {f"{index:09d}": name for index, name in enumerate(names)}
        calls = [
            {"id": key, "type": "function", "function": {"name": name, "arguments": _ARGUMENTS}}
            for key, name in named.items()
        ]
        chat: list[Any] = [_QUESTION, *([{"role": "assistant", "content": "", "tool_calls": calls}] if calls else [])]
        chat += [{"role": "tool", "name": name, "tool_call_id": key, "content": _OUTPUT} for key, name in named.items()]
        tools = list(self._settings.schemas) if with_tools else None
        arguments = {**(self._settings.template_arguments or {}), "tools": tools}
        try:
            return str(
                self._tokenizer.apply_chat_template(chat, tokenize=False, add_generation_prompt=True, **arguments)
            )
        except Exception as error:  # Jinja templates can raise any exception class.
            raise ValueError(f"rejects a chat with tools ({one_line(error)})") from error

    def _analyze_template(self) -> tuple[str, str, bool]:
        """Return the text of a test call, the token that ends its turn, and whether output is a JSON string."""
        if (prompt := self._render(())) == self._render((), with_tools=False):
            raise ValueError("leaves the tool definitions out of the prompt")
        header, chat = (text.rpartition(_QUESTION["content"])[2] for text in (prompt, self._render(self._names[:1])))
        output = _ANY_OUTPUT.search(chat)
        if output is None or _VALUE not in chat[: output.start()]:
            raise ValueError("does not show a tool call followed by its output")
        between = list(self._tokens.special.finditer(chat, chat.rindex(_VALUE), output.start()))
        ends = [one for one in between if one[0] == self._tokenizer.eos_token or not _PART_OF_CALL.fullmatch(one[0])]
        if not ends:
            raise ValueError("does not end a turn of tool calls with a special token")
        shared = re.sub(r"<[^<>]*\Z", "", os.path.commonprefix([header, chat]))  # Two tags may begin alike.
        return _without_reasoning(chat[len(shared) : ends[0].start()]).strip(), ends[0][0], output[0] != _OUTPUT

    def _choose_parser(self, call: str) -> Parser:
        for parser in candidate_parsers(self._tokenizer, self._settings.schemas):
            if _read_calls(parser, call + self._end) == (ToolCall(self._names[0], json.dumps(_ARGUMENTS)),):
                return parser
        raise ValueError(
            f"writes calls as {call.replace('quorum', '')!r}. This format is unknown, and tokenizer_config.json has no "
            "response_template that reads it"
        )

    def _render_markup(self, names: tuple[str, ...]) -> list[str]:
        """Return the text around the outputs of these calls. It has room for one output if the template allows one."""
        try:
            markup = _ANY_OUTPUT.split(self._render(names).rpartition(_VALUE)[2].partition(self._end)[2])
        except ValueError:
            markup = []
        return markup if len(markup) == len(names) + 1 or len(names) == 1 else self._markup(names[:1])

    def parse(self, context_ids: Int32Array, turn_ids: Int32Array) -> Turn:
        before, text = self._tokens.decode(context_ids, turn_ids)
        return Turn(text, _read_calls(self._parser, _without_reasoning(text, before)))

    def encode(self, turn: Turn, results: Sequence[ToolResult]) -> tuple[Int32Array, str]:
        # The model wrote the names, so an unknown one must not become part of the markup.
        first, *rest = self._markup(tuple(one.name if one.name in self._names else "unknown" for one in results))
        outputs = [one.output for one in results]
        if len(rest) < len(outputs):
            outputs = ["\n".join(outputs)]
        if self._is_quoted:
            outputs = [json.dumps(output, ensure_ascii=False)[1:-1] for output in outputs]
        *_, last_token, tail = ["", *self._tokens.special.split(turn.text)]
        if tail or (last_token != self._end and _PART_OF_CALL.fullmatch(last_token)):  # A stop string ended the turn.
            first = self._end + first
        return self._tokens.encode([first, *rest], outputs)


def _without_reasoning(text: str, context: str = "") -> str:
    """Remove the reasoning from a turn. The `context` before the turn may have opened the reasoning."""
    parts = split_reasoning(text, context)
    return parts.preamble + parts.reply


def _read_calls(parser: Parser, text: str) -> tuple[ToolCall, ...]:
    try:
        calls = [(name, parse_json(given) if isinstance(given, str) else given) for name, given in parser(text)]
        if all(isinstance(name, str) and isinstance(given, dict) for name, given in calls):
            return tuple(ToolCall(name, json.dumps(given, ensure_ascii=False)) for name, given in calls)
        problem = "a call needs the name of a tool and an object of arguments."
    except Exception:  # noqa: BLE001 - the parser raises many kinds of error for text that a model wrote
        problem = "the tool call is malformed or unfinished."
    return (ToolCall("", text, problem),)
