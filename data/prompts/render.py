"""Renders a prompt into the text and tokens that the model receives, using its chat template."""

from __future__ import annotations

import json
import os.path
import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import datetime
from enum import StrEnum
from functools import cached_property
from itertools import takewhile
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from quorum.configs.schema import DataSection, DataSource
from quorum.errors import DataError, one_line
from quorum.migration import fixed_suffixes
from quorum.text.reasoning import ALL_MARKERS
from quorum.text.template_reasoning import special_tokens_in, tokens_before_answer
from quorum.text.tokenizer import encode_texts
from quorum.types import Int32Array, Message
from quorum.utils.text_files import read_text

from ..ground_truth.answer_forms import adds_second_format, compatible_suffix
from ..sources.conversation import (
    KNOWN_USER_TURN,
    ONE_TAG,
    DetailedMessage,
    ParsedPrompt,
    restore_backslashes,
    validate_text,
)
from ..sources.tools import Tools, as_turn
from .reasoning_check import check_reasoning
from .shared_format import SharedFormat

TEMPLATE_DATE = datetime(2024, 7, 26)
"""Fixed date for chat templates that print today's date, so that a run resumed on another day has the same prompts.

The value is Llama 3.1's default.
"""
_DATE_FIELDS = {
    code: TEMPLATE_DATE.strftime(code)
    for code in (f"%{flag}{letter}" for flag in ("", "-") for letter in "aAbBcCdDeFgGhHIjklmMpPrRSTuUVwWxXyYzZ")
}
_FIXED_DATE = (
    "{% macro strftime_now(format) %}{% set date = namespace(text=format) %}"
    "{% for code, value in date_fields.items() %}{% set date.text = date.text.replace(code, value) %}{% endfor %}"
    "{{ date.text }}{% endmacro %}\n"
)
"""A line that makes a chat template print `TEMPLATE_DATE`. transformers passes only data to templates, no functions."""
_SYSTEM_IN_QUESTION = """\
{%- if messages | length > 1 and messages[0]['role'] == 'system' -%}
{%- set joined = messages[0]['content'] + '\\n\\n' + messages[1]['content'] -%}
{%- set messages = [{'role': messages[1]['role'], 'content': joined}] + messages[2:] -%}
{%- endif -%}
"""
"""Jinja code that puts the system prompt before the question, for a user's template that shows no system turn."""
EXPORT_MARKER = "{#- Asks as the model was trained to be asked. -#}\n"
"""Comment line that marks a chat template as modified by Quorum during model export.

Such a template adds the run's prompt suffix, system prompt, prefill and template arguments itself. Do not reword the
line, because Quorum recognizes existing exports by its exact text.
"""
_ASKED, _ANSWERED, _ASKED_AGAIN = "quorumasks", "quorumanswers", "quorumasksagain"
"""Texts of the test messages that are rendered to analyze a chat template.

Whatever the template prints around these texts is one of its delimiters, such as `<|im_start|>user`.
"""
_TOOL = "quorumtool"
_SIGN = re.compile(r"[<\[｜|#]")
_TOKEN_LIKE = re.compile(r"<[^<>\s]+>|\[[^\[\]\s]+\]")
_THINKING_TAGS = re.compile(r"\s*</?think>\s*")
_LAST_TAG = re.compile(r"(<\w+>)\s*\Z")


class Delimiters(NamedTuple):
    """The delimiters that a chat template puts around turns.

    A field is empty if the template has no such delimiter, or if the delimiter cannot be determined.
    """

    before_user: str = ""
    after_user: str = ""
    header: str = ""
    """The generation prompt, which starts the assistant's turn."""
    after_answer: str = ""
    lacks_header: bool = False
    """Whether the template seems to ignore `add_generation_prompt`, so the model gets no signal to start its answer.

    The sign of this is that a header like `<|im_start|>assistant` appears before finished answers, but not at the end
    of a prompt.
    """


class Prefill(NamedTuple):
    """The edit that turns the end of a prompt into the start of an answer: remove `removed`, then append `added`."""

    removed: str = ""
    added: str = ""

    def apply(self, prompt: str) -> str:
        return prompt.removesuffix(self.removed) + self.added


class Instructions(NamedTuple):
    """The prompt suffix and the system prompt that are added to the prompts of one data set.

    None and "" differ only if the model is a Quorum export, whose chat template adds the texts that it was trained
    with. None keeps the template's text, and any string, even "", replaces it.
    """

    suffix: str | None = None
    system: str | None = None

    @classmethod
    def of(cls, section: DataSection, source: DataSource | None = None) -> Instructions:
        """Return the prompt suffix and system prompt for `source`. Its own settings take precedence over `section`."""
        own = (source.prompt_suffix, source.system_prompt) if source is not None else (None, None)
        shared = (section.prompt_suffix or None, section.system_prompt or None)
        texts = (default if text is None else text for text, default in zip(own, shared, strict=True))
        return cls(*(text and restore_backslashes(text) for text in texts))

    def switches(self) -> dict[str, bool]:
        """Return chat template arguments, such as `{"add_prompt_suffix": False}`, for each text that is not None.

        The template of a model that Quorum exported adds the suffix and system prompt of its training run. These
        arguments turn that off, so that the texts of this run replace them.
        """
        names = ("add_prompt_suffix", "add_system_prompt")
        return {name: False for name, text in zip(names, self, strict=True) if text is not None}


class ChatTemplate:
    """Applies a chat template to turns, and inspects the template for delimiters and likely problems."""

    def __init__(self, tokenizer: Any, section: DataSection, source: DataSource | None = None) -> None:
        """Use the template in `data.chat_template` if one is given, and otherwise the tokenizer's template.

        `source` may override the section's prompt suffix and system prompt. Raises DataError if `data.chat_template`
        is invalid.
        """
        self._tokenizer = tokenizer
        self._arguments: dict[str, Any] = dict(section.chat_template_kwargs)
        if (template := custom_template(section)) is not None:
            self._arguments["chat_template"] = template
        elif isinstance(template := tokenizer.chat_template, dict):
            template = template.get("default", "")  # transformers picks this one from several named templates
        self.text = str(template)
        self._instructions, self._configured = Instructions.of(section, source), tuple(section.chat_template_kwargs)
        if self.text.startswith(EXPORT_MARKER):
            switches = self._instructions.switches() | {"add_prefill": False}
            if "enable_thinking" in self._arguments:
                switches["keep_thinking_mode"] = False
            self._arguments = switches | self._arguments
        self._omitted: dict[tuple[object, ...], str | None] = {}
        chat = [Message(role="system", content=_ASKED), Message(role="user", content=_ASKED)]
        if "chat_template" in self._arguments and self.omitted_role(chat, ()) == "system":
            self.text = self._arguments["chat_template"] = _SYSTEM_IN_QUESTION + embedded(self.text)
            self._omitted.clear()

    def notes(self, stop: Sequence[str] = ()) -> list[str]:
        """Return one-line warnings about likely problems with the template. `stop` is the value of `rollout.stop`."""
        notes = [
            f"the chat template does not use the argument {name!r} (data.chat_template_kwargs)"
            for name in self._configured
            if not re.search(rf"\b{re.escape(name)}\b", self.text)
        ]
        end = self._end_of_answer()
        is_plain_text = special_token(self._tokenizer, end) is None
        if end and is_plain_text and not any(text.strip() and text.strip() in end for text in stop):
            notes.append(
                f"the chat template ends an answer with {end!r}, which is not a special token of this "
                "model; add it to rollout.stop, or generation will not stop there"
            )
        if kept := self._fixed_suffix():
            notes.append(
                f"the model was exported by an earlier release, and its chat template adds {kept!r} although this run "
                "sets another prompt_suffix. To use only the new suffix, export the model again with `quorum export`, "
                "or set data.chat_template to the base model's template"
            )
        return notes

    def _end_of_answer(self) -> str:
        """Return the marker, such as `<|im_end|>`, that follows every assistant turn. It is empty if there is none."""
        chat = [Message(role="user", content=_ASKED), Message(role="assistant", content=_ANSWERED)]
        in_the_middle = self._try_render([*chat, Message(role="user", content=_ASKED_AGAIN)]).partition(_ANSWERED)[2]
        found = _TOKEN_LIKE.match(self.signs.after_answer.strip())
        return found.group() if found and in_the_middle.strip().startswith(found.group()) else ""

    def _fixed_suffix(self) -> str:
        """Return the unwanted prompt suffix that the chat template adds to this run's suffix, or "" if it adds none."""
        if self._instructions.suffix is None:
            return ""
        question = _ASKED + self._instructions.suffix
        rest = self._try_render([Message(role="user", content=question)]).partition(question.strip())[2]
        return next((text for text in fixed_suffixes(self.text) if text.strip() and text.strip() in rest), "")

    def render(self, messages: Sequence[Message], *, with_header: bool = True, tools: Tools = (), **more: bool) -> str:
        """Render a chat, followed by the generation prompt if `with_header` is set. Template errors propagate.

        `more` holds further arguments for transformers or the template.
        """
        turns = list(map(as_turn, messages))
        arguments = self._arguments | more | ({"tools": list(tools)} if tools else {})
        if "strftime_now" in self.text:
            template = self._tokenizer.get_chat_template(arguments.get("chat_template"), arguments.get("tools"))
            arguments |= {"chat_template": _FIXED_DATE + template, "date_fields": _DATE_FIELDS}
        return str(
            self._tokenizer.apply_chat_template(turns, tokenize=False, add_generation_prompt=with_header, **arguments)
        )

    def prefill(self, begun: str) -> Prefill:
        """Return the edit that places `begun` where transformers' `continue_final_message` does.

        The edit comes from a test chat, because some templates drop the system turn of a chat that ends with an answer.
        A text with a reasoning marker directly follows the generation prompt, because templates rewrite reasoning.
        """
        ask = Message(role="user", content=_ASKED)
        prompt = self._try_render([ask], with_header=True)
        continued = self._try_render([ask, Message(role="assistant", content=begun)], continue_final_message=True)
        if _ASKED not in continued or any(marker in begun for marker in ALL_MARKERS):
            continued = _append_begun(prompt, begun)
        before = prompt.rpartition(_ASKED)[2]
        after = continued.rpartition(_ASKED)[2]
        num_shared = len(os.path.commonprefix([before, after]))
        return Prefill(before[num_shared:], after[num_shared:])

    def omitted_role(self, messages: Sequence[Message], tools: Tools) -> str | None:
        """Return the role of a turn that the template leaves out of a chat, or None if it shows all of them."""
        shape = (bool(tools), *((_calls_tools(turn), turn.role, bool(turn.content.strip())) for turn in messages))
        if shape not in self._omitted:
            # The real texts would not do, because a template may trim or escape them, or remove earlier reasoning.
            turns = [replace(turn, content=f"{_ASKED}{place}x") for place, turn in enumerate(messages)]
            text = self._try_render(turns, with_header=True, tools=tools)
            pairs = zip(messages, turns, strict=True)
            # Many templates show a turn's tool calls in place of its text.
            spoken = [test for turn, test in pairs if turn.content.strip() and not _calls_tools(turn)]
            self._omitted[shape] = next((test.role for test in spoken if text and test.content not in text), None)
        return self._omitted[shape]

    @cached_property
    def start(self) -> str:
        """The text of the BOS token that a prompt must begin with, or "". A model's own template decides for itself."""
        prompt = self._try_render([Message(role="user", content=_ASKED)], with_header=True)
        if "chat_template" in self._arguments:
            return leading_text(self._tokenizer, prompt)
        beginning = str(getattr(self._tokenizer, "bos_token", None) or "")
        return beginning if prompt.startswith(beginning) else ""

    @cached_property
    def signs(self) -> Delimiters:
        """The template's delimiters, found by rendering test chats of one to three turns."""
        ask, answer = Message(role="user", content=_ASKED), Message(role="assistant", content=_ANSWERED)
        again = Message(role="user", content=_ASKED_AGAIN)
        question, with_header = self._try_render([ask]), self._try_render([ask], with_header=True)
        header = with_header.removeprefix(question) if with_header.startswith(question) else ""
        before_answer, _, after_answer = self._try_render([ask, answer]).partition(_ANSWERED)
        between = self._try_render([ask, answer, again]).partition(_ANSWERED)[2].partition(_ASKED_AGAIN)[0]
        in_prompt, in_chat = (
            _THINKING_TAGS.sub("", text.partition(_ASKED)[2]).strip() for text in (with_header, before_answer)
        )
        return Delimiters(
            before_user=between[len(os.path.commonprefix([between, after_answer])) :],
            after_user=question.partition(_ASKED)[2] or header,
            header=header,
            after_answer=after_answer,
            lacks_header=not (header or question.rstrip().endswith(":"))
            and in_chat.startswith(in_prompt)
            and in_chat != in_prompt,
        )

    def _try_render(
        self, messages: Sequence[Message], *, with_header: bool = False, tools: Tools = (), **more: bool
    ) -> str:
        try:
            return self.render(messages, with_header=with_header, tools=tools, **more)
        except Exception:  # noqa: BLE001 - templates raise arbitrary errors for chats that they do not support
            return ""

    def split_templated(self, text: str) -> tuple[str, str] | None:
        """Split a prompt that is already formatted with this chat template at the end of its last user message.

        Return (text before that point, text after it), so that a suffix can be inserted between them. A finished
        assistant answer is removed from the second part. Return None if the text does not use this template.
        """
        signs = self.signs
        before, header, end = signs.before_user.strip(), signs.header.strip(), signs.after_answer.strip()
        if not before or not (before in text if _SIGN.search(before) else text.lstrip().startswith(before)):
            return None
        place = text.find(signs.after_user.strip() or "\0", text.rfind(before))
        question, rest = (text, "") if place < 0 else (text[:place], text[place:])
        if header and end and end in rest.partition(header)[2]:  # the text includes a finished answer
            rest = rest.partition(header)[0] + signs.header
        return question, rest

    @cached_property
    def ignores_tools(self) -> bool:
        """Whether the template leaves tool definitions out of the prompt."""
        function = {"name": _TOOL, "description": "A test.", "parameters": {"type": "object", "properties": {}}}
        tools = ({"type": "function", "function": function},)
        text = self._try_render([Message(role="user", content=_ASKED)], with_header=True, tools=tools)
        return bool(text) and _TOOL not in text

    @cached_property
    def end_token(self) -> int | None:
        """The ID of the special token with which the template ends an assistant turn, or None if it uses none."""
        first = special_token(self._tokenizer, self.signs.after_answer.strip(), at_start=True)
        inner = tokens_before_answer(self._tokenizer, self._arguments.get("chat_template"))
        if first not in inner:
            return first
        return next(
            (one for one in special_tokens_in(self._tokenizer, self.signs.after_answer) if one not in inner), None
        )


def embedded(template: str) -> str:
    """Return a template that keeps its leading whitespace after a Jinja statement."""
    return "{{ '' }}" + template if template[:1].isspace() and not template.lstrip(" \t").startswith("{%") else template


def _calls_tools(turn: Message) -> bool:
    return isinstance(turn, DetailedMessage) and "tool_calls" in turn.fields


def leading_text(tokenizer: Any, sample: str) -> str:
    """Return the text of the special tokens, such as BOS, that the tokenizer puts before a text like `sample`."""
    encoded = tokenizer(sample or "x", return_special_tokens_mask=True)
    ids = encoded["input_ids"]
    num_added = len(list(takewhile(bool, encoded["special_tokens_mask"])))
    start = "".join(tokenizer.convert_ids_to_tokens(ids[:num_added]))
    # SentencePiece puts a space before plain text, but not before text that follows a special token.
    spaced = tokenizer.encode(f"{start} {sample}", add_special_tokens=False)
    unspaced = tokenizer.encode(start + sample, add_special_tokens=False)
    needs_space = unspaced != ids[: len(unspaced)] and spaced == ids[: len(spaced)]
    return f"{start} " if start and needs_space else start


def _with_start(text: str, start: str) -> str:
    return text if text.lstrip().startswith(start.strip()) else start + text


def special_token(tokenizer: Any, text: str, *, at_start: bool = False) -> int | None:
    """Return the token ID of `text` if it is a single special token, such as `<|im_end|>`. Otherwise return None.

    With `at_start`, only the first token of `text` is examined, and more text may follow it.
    """
    if not text:
        return None
    ids = tokenizer([text], add_special_tokens=False)["input_ids"][0]
    if not ids or (len(ids) > 1 and not at_start):
        return None
    known: Mapping[int, Any] = getattr(tokenizer, "added_tokens_decoder", {})
    return int(ids[0]) if ids[0] in known or ids[0] in getattr(tokenizer, "all_special_ids", ()) else None


def custom_template(section: DataSection) -> str | None:
    """Return the text of the user's own chat template, or None if `data.chat_template` is `auto` or `never`.

    The setting may hold the Jinja template itself or the path of a file. Raises DataError if the file cannot be read.
    """
    given = section.chat_template
    if section.is_template_named:
        return None
    if "{{" in given or "{%" in given:
        return given
    path = Path(given).expanduser()
    try:
        text = read_text(path)
        return str(json.loads(text)["chat_template"]) if path.suffix == ".json" else text
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise DataError(
            f"data.chat_template is {given!r}, which cannot be read as a template file ({one_line(error)}). The value "
            "must be auto, never, a Jinja template or the path of a template file. The keyword 'auto' selects the "
            "tokenizer's template, and 'never' selects plain text."
        ) from error


class Remark(StrEnum):
    """A likely problem with a prompt, or an automatic correction made during rendering."""

    CARRIES_TEMPLATE = "carries_template"
    CARRIES_ANOTHER = "carries_another"
    NO_HEADER = "no_header"
    ENDED = "ended"
    ANSWER_LEFT_OUT = "answer_left_out"
    ASKED_ALREADY = "asked_already"
    TWO_FORMATS = "two_formats"
    TOOLS_IGNORED = "tools_ignored"
    CALLS_LEFT_OUT = "calls_left_out"


class RenderedText(NamedTuple):
    """A rendered prompt and the chat turns it was built from. `messages` is empty for plain text."""

    text: str
    messages: tuple[Message, ...]
    is_whole: bool = False
    """Whether the text already includes its special tokens, so the tokenizer must not add any."""
    remarks: frozenset[Remark] = frozenset()


class Renderer:
    """Renders and tokenizes prompts, and detects likely problems with them."""

    def __init__(
        self, tokenizer: Any, section: DataSection, stop: Sequence[str] = (), source: DataSource | None = None
    ) -> None:
        """Create a renderer.

        Args:
            tokenizer: The model's tokenizer.
            section: The settings that give the chat template, system prompt and prompt suffix.
            stop: Stop strings. The IDs of those that are special tokens are added to `end_token_ids`.
            source: The data set of the prompts, which may have its own system prompt and prompt suffix.

        Raises:
            DataError: `data.chat_template` is invalid, or the reasoning cannot be told from the answer.
        """
        self._tokenizer = tokenizer
        self.template = ChatTemplate(tokenizer, section, source) if uses_chat_template(tokenizer, section) else None
        if self.template is not None:
            check_reasoning(tokenizer, custom_template(section), stop)
        self._suffix, self._system = (text or "" for text in Instructions.of(section, source))
        self._last_prefill = ("", Prefill())
        self.end_token_ids = self._ends(stop)
        self._end_ids = frozenset((*self.end_token_ids, getattr(tokenizer, "eos_token_id", None)))

    def _ends(self, stop: Sequence[str]) -> tuple[int, ...]:
        found = [self.template.end_token] if self.template else []
        found += [special_token(self._tokenizer, text) for text in stop]
        own = getattr(self._tokenizer, "eos_token_id", None)  # EOS always ends a completion
        return tuple(dict.fromkeys(one for one in found if one is not None and one != own))

    def render(self, asked: ParsedPrompt, where: str, extractor: str | None = None) -> RenderedText:
        """Render one prompt: append the suffix to the last user turn, then apply the chat template if there is one.

        Without a template, the contents of the turns are joined with blank lines.

        Args:
            asked: The prompt, as parsed by `data.sources.conversation.read_prompt`.
            where: Location of the row, for error messages.
            extractor: Name of the answer extractor, used to avoid requesting two answer formats in one prompt. None
                always appends the full suffix.

        Raises:
            DataError: The prompt is not valid text, or the chat template rejects it.
        """
        found = {Remark.ANSWER_LEFT_OUT: asked.is_answer_left_out}
        turns = tuple(replace(one, content=validate_text(one.content, where)) for one in asked.messages)
        text, begun = asked.text and validate_text(asked.text, where), validate_text(asked.begun, where)
        asked = asked._replace(text=text, messages=turns, begun=begun)
        rendered = self._render_pretemplated(asked, extractor, found)
        rendered = rendered or self._render_turns(asked, where, extractor, found)
        if any(tool["function"]["name"] not in rendered.text for tool in asked.tools):
            found[Remark.TOOLS_IGNORED] = True
        found[Remark.CALLS_LEFT_OUT] = self.template is None and any(map(_calls_tools, asked.messages))
        return rendered._replace(remarks=frozenset(remark for remark, applies in found.items() if applies))

    def _render_turns(
        self, asked: ParsedPrompt, where: str, extractor: str | None, found: dict[Remark, bool]
    ) -> RenderedText:
        """Add the system prompt and suffix to a prompt, and apply the chat template if there is one.

        `found` is updated in place to say which warnings apply to the prompt.
        """
        messages = asked.turns(self._system)
        prompt_text = "\n".join(message.content for message in messages if message.role != "assistant")
        messages = append_suffix(messages, self._suffix_for(prompt_text, extractor, found), where)
        if self.template is None:
            text = _append_begun("\n\n".join(message.content for message in messages), asked.begun, "\n\n")
            beginning = getattr(self._tokenizer, "bos_token", None)
            is_whole = bool(beginning) and text.startswith(str(beginning))
            return RenderedText(text, messages if asked.messages else (), is_whole)
        found[Remark.NO_HEADER] = self.template.signs.lacks_header
        found[Remark.TOOLS_IGNORED] = bool(asked.tools) and self.template.ignores_tools
        # Without a prefill from the data, the template of an exported model adds that of its training run.
        own_prefill = {"add_prefill": not asked.begun} if self.template.text.startswith(EXPORT_MARKER) else {}
        try:
            text = self.template.render(messages, tools=asked.tools, **own_prefill)
        except Exception as exc:  # Jinja templates can raise any exception class.
            raise DataError(
                f"{where}: the tokenizer's chat template rejected the prompt ({one_line(exc)}). "
                "Correct this row, or set data.chat_template to another template."
            ) from exc
        if role := self.template.omitted_role(messages, asked.tools):
            raise DataError(
                f"{where}: the chat template leaves out a turn with the role {role!r}, so the model would not see it. "
                "Correct the role, remove the turn, or set data.chat_template to a template that shows it."
            )
        if asked.begun:
            text = self.prefill(asked.begun).apply(text)
        return RenderedText(_with_start(text, self.template.start), messages, is_whole=True)

    def prefill(self, begun: str) -> Prefill:
        """Return the edit that starts the answer to a rendered prompt with the text `begun`."""
        if begun != self._last_prefill[0]:
            edit = self.template.prefill(begun) if self.template else Prefill(added=_append_begun("", begun, "\n\n"))
            self._last_prefill = (begun, edit)
        return self._last_prefill[1]

    def format_of(self, asked: ParsedPrompt, where: str, *, is_bare: bool) -> SharedFormat:
        """Describe a prompt's format, with its texts as `render` gives them to the model."""
        found = SharedFormat.of(asked, self._system, is_bare=is_bare)
        if not found.system and not found.prefill:
            return found
        return replace(found, system=validate_text(found.system, where), prefill=validate_text(found.prefill, where))

    def _suffix_for(self, prompt: str, extractor: str | None, found: dict[Remark, bool]) -> str:
        fitting = self._suffix if extractor is None else compatible_suffix(self._suffix, prompt, extractor)
        found[Remark.ASKED_ALREADY] = fitting != self._suffix
        found[Remark.TWO_FORMATS] = adds_second_format(fitting, prompt)
        return fitting

    def _render_pretemplated(
        self, asked: ParsedPrompt, extractor: str | None, found: dict[Remark, bool]
    ) -> RenderedText | None:
        """Add the prompt suffix to a prompt that the data set has already formatted with the chat template.

        Return None if the prompt is not formatted that way. `found` is updated in place to say which warnings apply to
        the prompt.
        """
        if len(asked.messages) > 1:
            return None
        text = asked.messages[0].content if asked.messages else asked.text or ""
        parts = self.template.split_templated(text) if self.template is not None else None
        if self.template is None or parts is None:
            found[Remark.CARRIES_ANOTHER] = self._has_foreign_markers(text)
            return None
        question, rest = parts
        header = _THINKING_TAGS.sub("", self.template.signs.header).strip()
        found[Remark.CARRIES_TEMPLATE] = True
        found[Remark.ANSWER_LEFT_OUT] |= question + rest != text
        found[Remark.NO_HEADER] = header not in rest
        text = append_once(question, self._suffix_for(question, extractor, found)) + rest
        if asked.begun and not text.rstrip().endswith(asked.begun.strip()):
            text = self.prefill(asked.begun).apply(text)
        return RenderedText(_with_start(text, self.template.start), (), is_whole=True)

    def _has_foreign_markers(self, text: str) -> bool:
        """Return whether a text contains turn markers, such as "[INST]", from another model's chat template.

        If this run uses no chat template, plain-text markers such as "### Instruction:" do not count.
        """
        if (found := KNOWN_USER_TURN.search(text)) is None:
            return False
        sign = found.group()
        if self.template is not None:
            return sign not in self.template.text
        return sign[0] in "<[" and special_token(self._tokenizer, sign, at_start=True) is None

    def ends_with_end_token(self, token_ids: Int32Array) -> bool:
        """Return whether a tokenized prompt ends with a token that would end a completion."""
        return len(token_ids) > 0 and int(token_ids[-1]) in self._end_ids

    def tokenize(self, texts: Sequence[RenderedText]) -> list[Int32Array]:
        """Tokenize rendered prompts, returning one array of shape [T] per prompt.

        A chat template inserts special tokens itself. For plain text, the tokenizer adds them (for example, BOS).
        """
        tokens: list[Int32Array] = [np.empty(0, np.int32)] * len(texts)
        for is_whole in (True, False):
            if places := [place for place, text in enumerate(texts) if text.is_whole is is_whole]:
                some = [texts[place].text for place in places]
                found = encode_texts(self._tokenizer, some, add_special_tokens=not is_whole)
                for place, ids in zip(places, found, strict=True):
                    tokens[place] = np.asarray(ids, dtype=np.int32)
        return tokens


def uses_chat_template(tokenizer: Any, section: DataSection) -> bool:
    """Return whether prompts use a chat template, either the tokenizer's or a custom `data.chat_template`."""
    has_own = section.chat_template.startswith("auto") and bool(getattr(tokenizer, "chat_template", None))
    return has_own or not section.is_template_named


def append_once(text: str, end: str) -> str:
    """Append `end` to a text unless the text already ends with it.

    For example, the data may already contain the prompt suffix, or the chat template may already have added <think>.
    """
    return text if text.rstrip().endswith(end.strip()) else text + end


def _append_begun(text: str, begun: str, separator: str = "") -> str:
    """Append the prefilled start of the answer, `begun`, to the rendered prompt `text`.

    A tag such as <think> is not repeated if the chat template has already added it. `separator` is inserted before the
    prefill unless the prefill is only a tag.
    """
    if not begun or ONE_TAG.fullmatch(begun):
        return append_once(text, begun)
    if not separator and (opened := _LAST_TAG.search(text)) and opened[1] in begun:
        text = text[: opened.start()]
    return text + separator + begun


def append_suffix(messages: tuple[Message, ...], suffix: str, where: str) -> tuple[Message, ...]:
    """Return the turns with `suffix` appended to the last user turn. Raises DataError if there is no user turn."""
    if not suffix:
        return messages
    users = [index for index, message in enumerate(messages) if message.role == "user"]
    if not users:
        raise DataError(
            f"{where}: the prompt suffix is appended to the last user turn, but the prompt has no user turn. "
            "Add a user turn, or set data.prompt_suffix to an empty string."
        )
    last = messages[users[-1]]
    changed = replace(last, content=append_once(last.content, suffix))
    return (*messages[: users[-1]], changed, *messages[users[-1] + 1 :])
