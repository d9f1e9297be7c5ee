"""Parses the value of a prompt column, which is plain text or a chat in one of the common storage formats."""

from __future__ import annotations

import ast
import json
import re
import unicodedata
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from quorum.errors import DataError
from quorum.text.template_reasoning import REASONING_FIELDS
from quorum.types import Message

_KEYS = (("role", "content"), ("from", "value"))
"""Pairs of (key for the role, key for the text) in a chat turn. The second pair is ShareGPT's format."""
_ROLES = {
    "human": "user",
    "developer": "system",
    "gpt": "assistant",
    "model": "assistant",
    "bot": "assistant",
    "ai": "assistant",
    "chatgpt": "assistant",
    "bing": "assistant",
    "bard": "assistant",
    "function_call": "assistant",
    "observation": "tool",
}
"""Maps alternative role names to the roles that chat templates expect."""
RECORDS = ("messages", "conversations", "conversation")
"""Names of columns or keys that hold a complete conversation, including the final answer."""
KNOWN_USER_TURN = re.compile(
    r"<\|im_start\|>|<\|start_header_id\|>|<\|header_start\|>|<start_of_turn>|\[INST\]|<\|user\|>|<｜User｜>|<\|start\|>|"
    r"<\|START_OF_TURN_TOKEN\|>|<\|start_of_role\|>|### ?(?:Human|Instruction|User):|\n\nHuman: |(?:USER|User): .*"
    r"(?:ASSISTANT|Assistant):",
    re.DOTALL,
)
"""Matches the start of a user turn in the chat templates of common model families."""
ONE_TAG = re.compile(r"\s*<\w+>\s*")
# An assistant turn that ends with such a tag has only begun its reasoning, so it cannot be a finished answer.
_OPENS_REASONING = re.compile(r"<(?:think|thinking|reasoning|thought)>\s*\Z")
_BROKEN = re.compile(r"""\s*\[?\s*\{(?=.*['"](role|from)['"]\s*:)(?=.*['"](content|value)['"]\s*:)""", re.DOTALL)
_QUOTED_TWICE = ('\\"role\\"', '\\"from\\"')
_QUOTED = ('"role"', "'role'", '"from"', "'from'")
_DAMAGED_LATEX = re.compile(
    r"\x07(?=lpha|ngle|pprox|st)|\x08(?=[a-z])|\x0b(?=ec\{|arphi|arepsilon|dots)|\x0c(?=(?:rac|orall|loor|lat)(?![a-z]))"
    r"|\t(?=(?:imes|heta|frac)(?![a-z])|ext(?:[a-z]{2})? ?\{)|\r(?=ight)"
)
"""Matches a LaTeX command damaged by an unescaped backslash. For example, JSON and YAML read \\f as a form feed."""
_LETTERS = {"\x07": "\\a", "\x08": "\\b", "\x0b": "\\v", "\x0c": "\\f", "\t": "\\t", "\r": "\\r"}
# NumPy prints a list of dicts without the commas between them.
_ADJACENT_RECORDS = re.compile(r"\}\s*\n\s*\{")


@dataclass(frozen=True, slots=True, kw_only=True)
class DetailedMessage(Message):
    """A chat turn that has more than a role and a text."""

    fields: Mapping[str, Any]
    """The turn's other fields in the data set, such as `reasoning_content`, `tool_calls` and `name`."""


class ParsedPrompt(NamedTuple):
    """A prompt as read from the data set, before `data.prompt_suffix` and the chat template are applied."""

    text: str | None
    """The prompt as plain text, or None for a chat."""
    messages: tuple[Message, ...] = ()
    """The chat turns. Empty for a plain-text prompt."""
    is_answer_left_out: bool = False
    """Whether trailing assistant turns were removed to keep the answer out of the prompt."""
    begun: str = ""
    """The start of the assistant's answer (a prefill), such as "<think>". Empty if the data set gives none."""
    system: str = ""
    """The row's system prompt, if it is stored in a separate column."""
    tools: tuple[Mapping[str, Any], ...] = ()
    """Definitions of the tools that the model may call."""

    def turns(self, system: str = "") -> tuple[Message, ...]:
        """Return the prompt as chat turns, adding a system turn if it has none.

        The added turn holds the row's own system prompt, or else the default `system`. If both are empty, none is
        added.
        """
        turns, system = self.messages or (Message(role="user", content=self.text or ""),), self.system or system
        return (Message(role="system", content=system), *turns) if system and turns[0].role != "system" else turns

    def question_texts(self, *, with_system: bool = False) -> list[str]:
        """Return the texts that make up the question. The system turn counts only `with_system`, or if it is alone."""
        turns = self.turns()
        asking = [turn for turn in turns if with_system or turn.role != "system"]
        return [turn.content for turn in asking or turns]


def is_conversation(value: Any) -> bool:
    """Return whether a value is a non-empty list of chat turns."""
    return isinstance(value, list) and bool(value) and all(_keys_of(turn) is not None for turn in value)


def read_prompt(value: Any, where: str, *, is_record: bool = False, is_continued: bool = False) -> ParsedPrompt:
    """Parse the value of a prompt column: plain text, or a list of turns that may be serialized as JSON or Python.

    Args:
        value: The cell to parse.
        where: Location of the row, for error messages.
        is_record: Whether the column holds complete conversations. Trailing assistant turns are then removed.
        is_continued: Treat a final assistant turn as the start of the model's answer, whatever it contains.

    Raises:
        DataError: The value is neither text nor a chat, is empty, contains an image, or ends with the answer.
    """
    if isinstance(value, bytes):
        value = value.decode("utf-8", "replace")
    if isinstance(value, str):
        turns = _parse_serialized_turns(value, where)
        if turns is None and value.strip():
            return ParsedPrompt(value)
        value = turns or []
    if isinstance(value, Mapping):
        value = next((value[key] for key in RECORDS if key in value), _turns_from_mapping(value))
    if not isinstance(value, (list, tuple)):
        raise DataError(
            f"{where}: the prompt must be a string or a list of {{role, content}}, got {type(value).__name__}. Correct "
            "this row, or set columns.prompt=COLUMN with the column that holds the question."
        )
    value = _only_chat(value, where)
    is_record = is_record or any(isinstance(turn, Mapping) and "from" in turn for turn in value)
    messages, begun = [_message(turn, where) for turn in value], ""
    if messages and _begins_answer(messages[-1], is_record=is_record, is_continued=is_continued):
        begun = _prefill_of(messages.pop(), where)
    kept = list(messages)
    while is_record and kept and kept[-1].role == "assistant":
        kept.pop()
    if not any(message.content.strip() for message in kept):
        raise DataError(
            f"{where}: the prompt is empty. "
            "Remove this row, or set columns.prompt=COLUMN with the column that holds the question."
        )
    if kept[-1].role == "assistant":
        raise DataError(
            f"{where}: the prompt ends with an assistant turn, which may show the answer to the model. If the turn is "
            "an answer, remove it. If it is the start of an answer that the model should continue, set "
            "continue_final_message for this data source, as in data.train.0.continue_final_message=true."
        )
    return ParsedPrompt(None, tuple(kept), len(kept) < len(messages), begun)


def _only_chat(value: Any, where: str) -> Any:
    """Unwrap a list that holds one chat, which is how BFCL stores prompts. Other values are returned unchanged."""
    if not (isinstance(value, list | tuple) and value and all(map(is_conversation, value))):
        return value
    if len(value) > 1:
        raise DataError(
            f"{where}: the prompt is a list of {len(value)} chats, as in a multi-turn task, but Quorum trains on a "
            "single reply. Keep only the first chat, or remove this row."
        )
    return value[0]


def _begins_answer(last: Message, *, is_record: bool, is_continued: bool) -> bool:
    """Return whether `last`, the final turn of a chat, is an unfinished answer that the model should continue.

    `is_record` means that the data set stores complete conversations. `is_continued` means that the user asked for
    every final assistant turn to be continued.
    """
    if last.role != "assistant" or (isinstance(last, DetailedMessage) and "tool_calls" in last.fields):
        return False
    opens_reasoning = not is_record and _OPENS_REASONING.search(last.content)
    return bool(is_continued or opens_reasoning or ONE_TAG.fullmatch(last.content))


def _prefill_of(last: Message, where: str) -> str:
    """Return the text of the turn that the model continues. Raises DataError if its reasoning would be lost."""
    fields = last.fields if isinstance(last, DetailedMessage) else {}
    if name := next((name for name in REASONING_FIELDS if name in fields), None):
        raise DataError(
            f"{where}: the final assistant turn has the field {name!r}, but only its content can be prefilled. "
            "Move the reasoning into content with the model's tags, such as <think>, or remove the field."
        )
    return last.content


def _turns_from_mapping(value: Mapping[str, Any]) -> list[Any]:
    """Convert a mapping to a list of chat turns.

    The mapping is either a single turn, or a whole chat as `datasets` stores it: {"role": [...], "content": [...]}.
    """
    if value and all(isinstance(one, list) for one in value.values()):
        return [dict(zip(value, turn, strict=True)) for turn in zip(*value.values(), strict=True)]
    return [value]


def _parse_serialized_turns(text: str, where: str) -> list[Any] | None:
    """Parse a chat that is stored as JSON text or as a Python literal. Return None if `text` is not a chat."""
    start = text.lstrip()[:1]
    if start == '"' and any(name in text for name in _QUOTED_TWICE):  # The JSON was encoded twice.
        value = json.loads(text) if text.rstrip().endswith('"') else None
        return _parse_serialized_turns(value, where) if isinstance(value, str) else None
    if start not in ("[", "{") or not any(name in text for name in _QUOTED):
        return None
    value = _only_chat(parsed(text), where)
    if isinstance(value, dict):
        value = next((value[key] for key in RECORDS if key in value), [value])
    if is_conversation(value):
        return list(value)
    if value is None and _BROKEN.match(text):
        raise DataError(
            f"{where}: the prompt looks like serialized chat turns but is not valid JSON. Store the column as JSON."
        )
    return None


def _keys_of(turn: Any) -> tuple[str, str] | None:
    if not isinstance(turn, Mapping):
        return None
    names = {*turn, "content"} if turn.get("tool_calls") else turn  # A turn that calls tools needs no content.
    return next((keys for keys in _KEYS if isinstance(turn.get(keys[0]), str) and keys[1] in names), None)


def _message(turn: Any, where: str) -> Message:
    if isinstance(turn, list) and all(isinstance(pair, tuple) and len(pair) == 2 for pair in turn):
        turn = dict(turn)  # Arrow returns a map as a list of pairs
    if isinstance(turn, Mapping) and not {"role", "from"} & turn.keys():
        raise DataError(
            f"{where}: the prompt is a record with the fields {', '.join(map(str, turn))}. Select the field that holds "
            "the question by setting columns.prompt: COLUMN.FIELD."
        )
    keys = _keys_of(turn)
    content = _text_of(turn.get(keys[1]), where) if keys else None
    if keys and turn.get("tool_calls") and turn.get(keys[1]) is None:
        content = ""
    if keys is None or content is None:
        raise DataError(
            f"{where}: each chat turn needs role and content as strings, got {turn!r:.80}. Correct or remove this row."
        )
    role = turn[keys[0]].strip().lower()
    role = _ROLES.get(role, role)
    others = {key: value for key, value in turn.items() if key not in (*keys, "role", "content")}
    fields = {key: value for key, value in others.items() if value not in (None, "", [])}  # Parquet fills in nulls.
    return DetailedMessage(role=role, content=content, fields=fields) if fields else Message(role=role, content=content)


def _text_of(content: Any, where: str) -> str | None:
    """Return the text of a turn's content, joining multi-part content. Return None if the content is not text."""
    if isinstance(content, str):
        return content
    if not isinstance(content, (list, tuple)):
        return None
    text = ""
    for part in content:
        kind, part_text = (part.get("type", "text"), part.get("text")) if isinstance(part, Mapping) else ("text", part)
        if kind != "text":
            raise DataError(
                f"{where}: a chat turn has a part of type {kind!r}, but only text is supported. Remove such rows."
            )
        if not isinstance(part_text, str):
            return None
        # Separate parts with a newline unless there is already whitespace between them.
        needs_line = text and part_text and not text[-1].isspace() and not part_text[0].isspace()
        text += ("\n" if needs_line else "") + part_text
    return text


# ---- Parsing and repairing stored text


def parsed(text: str) -> Any:
    """Parse a list or dict written as JSON or as a Python literal. Return None for any other text."""
    text = text.strip()
    if text[:1] not in ("[", "{"):
        return None
    for read, written in ((json.loads, text), (ast.literal_eval, text), (ast.literal_eval, _with_commas(text))):
        try:
            value = read(written)
        except (ValueError, SyntaxError, MemoryError, RecursionError):
            continue
        return value if isinstance(value, (list, dict)) else None
    return None


def _with_commas(text: str) -> str:
    """Convert a list printed by NumPy to a valid Python literal."""
    return _ADJACENT_RECORDS.sub("}, {", re.sub(r"array\((.*?)(?:,\s*dtype=\w+)?\)", r"\1", text, flags=re.DOTALL))


def find_damaged_latex(value: Any) -> str:
    r"""Return the first LaTeX command in a text, list or record that has lost its backslash, or "" if there is none.

    Example:
        >>> print(find_damaged_latex([{"content": "2 \times 3"}]))
        \times
    """
    if isinstance(value, str):
        found = _DAMAGED_LATEX.search(value) if any(map(value.__contains__, _LETTERS)) else None
        return _LETTERS[found[0]] + re.split("[^a-z]", value[found.end() :], maxsplit=1)[0] if found else ""
    if isinstance(value, dict):
        value = list(value.values())
    return next(filter(None, map(find_damaged_latex, value)), "") if isinstance(value, list) else ""


def restore_backslashes(text: str) -> str:
    """Restore LaTeX commands whose backslash was interpreted as an escape sequence.

    Example:
        >>> restore_backslashes("\\x0crac{1}{2}")
        '\\\\frac{1}{2}'
    """
    return text if text.isprintable() else _DAMAGED_LATEX.sub(lambda found: _LETTERS[found.group()], text)


def validate_text(text: str, where: str) -> str:
    """Return a prompt's text with accented letters in Unicode's composed form.

    Raises DataError if the text contains NUL bytes or invalid Unicode. `where` is the row's location, for the error
    message.
    """
    text = text.rstrip("\0")  # fixed-width exports pad with NUL bytes
    if "\0" in text:
        raise DataError(
            f"{where}: the prompt has NUL bytes, so part of the file is in another encoding. Save the file as UTF-8."
        )
    if text.isascii():
        return text
    if any("\ud800" <= letter <= "\udfff" for letter in text):
        raise DataError(
            f"{where}: the prompt has an incomplete Unicode character (a lone surrogate). Repair or remove this row."
        )
    # Normalize only text with combining accents, because NFC also replaces some symbols with equivalent ones.
    return unicodedata.normalize("NFC", text) if any("\u0300" <= letter <= "\u036f" for letter in text) else text
