"""Renders a prompt into the text and tokens that the model receives, using its chat template."""

from __future__ import annotations

import json
import os.path
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from datetime import datetime
from enum import StrEnum
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from quorum.configs.schema import DataSection
from quorum.errors import DataError, one_line
from quorum.text_files import read_text
from quorum.types import Int32Array, Message

from .answer_forms import compatible_suffix
from .conversation import ParsedPrompt, restore_backslashes, validate_text

TEMPLATE_DATE = datetime(2024, 7, 26)
"""Fixed date for chat templates that print today's date, so that a run resumed on another day has the same prompts.

The value is Llama 3.1's default.
"""
_ASKED, _ANSWERED, _ASKED_AGAIN = "quorumasks", "quorumanswers", "quorumasksagain"
"""Texts of the test messages that are rendered to analyze a chat template.

Whatever the template prints around these texts is one of its delimiters, such as `<|im_start|>user`.
"""
_SIGN = re.compile(r"[<\[｜|#]")
_KNOWN_USER_TURN = re.compile(
    r"<\|im_start\|>|<\|start_header_id\|>|<\|header_start\|>|<start_of_turn>|\[INST\]|<\|user\|>|<｜User｜>|<\|start\|>|"
    r"<\|START_OF_TURN_TOKEN\|>|<\|start_of_role\|>|### ?(?:Human|Instruction|User):|\n\nHuman: |(?:USER|User): .*"
    r"(?:ASSISTANT|Assistant):",
    re.DOTALL,
)
"""Matches the start of a user turn in the chat templates of common model families."""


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
    """Whether the template seems to ignore `add_generation_prompt`.

    Such a template prints a header like `<|im_start|>assistant` before a finished answer, but not at the end of a
    prompt. The model then gets no signal to start its answer.
    """


class ChatTemplate:
    """Applies a chat template to turns, and inspects the template for delimiters and likely problems."""

    def __init__(self, tokenizer: Any, section: DataSection) -> None:
        """Use the template in `data.chat_template` if one is given, and otherwise the tokenizer's template.

        Raises DataError if `data.chat_template` is invalid.
        """
        self._tokenizer = tokenizer
        self._arguments: dict[str, Any] = dict(section.chat_template_kwargs)
        if (template := custom_template(section)) is not None:
            self._arguments["chat_template"] = template
        elif isinstance(template := tokenizer.chat_template, dict):
            template = template.get("default", "")  # transformers picks this one from several named templates
        self.text = str(template)
        if "strftime_now" in self.text:
            self._arguments["strftime_now"] = TEMPLATE_DATE.strftime

    def notes(self) -> list[str]:
        """Return one-line warnings about likely problems with the template."""
        known = [name for name in self._arguments if name not in ("chat_template", "strftime_now")]
        notes = [
            f"the chat template does not use the argument {name!r} (data.chat_template_kwargs)"
            for name in known
            if not re.search(rf"\b{re.escape(name)}\b", self.text)
        ]
        asked = self._try_render([Message(role="user", content=_ASKED)])
        if asked and _ASKED not in asked:
            notes.append("the chat template omits the question; it must render messages[-1].content")
        end = self.signs.after_answer.strip()
        if end and _SIGN.search(end) and self.end_token is None:
            notes.append(
                f"the chat template ends an answer with {end.split()[0]!r}, which is not a special token of this "
                "model; add it to rollout.stop, or generation will not stop there"
            )
        return notes

    def render(self, messages: Sequence[Message], *, with_header: bool = True) -> str:
        """Render a chat, followed by the generation prompt if `with_header` is set. Template errors propagate."""
        turns = [{"role": message.role, "content": message.content} for message in messages]
        return str(
            self._tokenizer.apply_chat_template(
                turns, tokenize=False, add_generation_prompt=with_header, **self._arguments
            )
        )

    @cached_property
    def signs(self) -> Delimiters:
        """The template's delimiters, found by rendering test chats of one to three turns."""
        ask, answer = Message(role="user", content=_ASKED), Message(role="assistant", content=_ANSWERED)
        again = Message(role="user", content=_ASKED_AGAIN)
        question, with_header = self._try_render([ask]), self._try_render([ask], with_header=True)
        header = with_header.removeprefix(question) if with_header.startswith(question) else ""
        before_answer, _, after_answer = self._try_render([ask, answer]).partition(_ANSWERED)
        between = self._try_render([ask, answer, again]).partition(_ANSWERED)[2].partition(_ASKED_AGAIN)[0]
        return Delimiters(
            before_user=between[len(os.path.commonprefix([between, after_answer])) :],
            after_user=question.partition(_ASKED)[2] or header,
            header=header,
            after_answer=after_answer,
            lacks_header=not (header or question.rstrip().endswith(":"))
            and bool(before_answer.removeprefix(with_header).strip()),
        )

    def _try_render(self, messages: Sequence[Message], *, with_header: bool = False) -> str:
        try:
            return self.render(messages, with_header=with_header)
        except Exception:  # noqa: BLE001 - templates raise arbitrary errors for chats that they do not support
            return ""

    def split_templated(self, text: str) -> tuple[str, str] | None:
        """Find where a prompt suffix can be inserted into text that is already formatted with this chat template.

        Return the text in two parts, split at the end of the last user message. If the text includes a finished answer
        to that message, the answer is removed from the second part. Return None if the text does not use this template.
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
    def end_token(self) -> int | None:
        """The ID of the special token with which the template ends an assistant turn, or None if it uses none."""
        return special_token(self._tokenizer, self.signs.after_answer.strip(), at_start=True)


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
    PARTS_APART = "parts_apart"


class RenderedText(NamedTuple):
    """A rendered prompt and the chat turns it was built from. `messages` is empty for plain text."""

    text: str
    messages: tuple[Message, ...]
    is_whole: bool = False
    """Whether the text already includes its special tokens, so the tokenizer must not add any."""


class Renderer:
    """Renders and tokenizes the prompts of one configuration, and counts likely problems in `remarks`."""

    def __init__(self, tokenizer: Any, section: DataSection, stop: Sequence[str] = ()) -> None:
        """Create a renderer.

        `stop` holds the stop strings from `rollout.stop`. If one of them is a special token, its ID is added to
        `end_token_ids`, the tokens that end a completion.

        Raises:
            DataError: `data.chat_template` is invalid.
        """
        self._tokenizer = tokenizer
        self.template = ChatTemplate(tokenizer, section) if uses_chat_template(tokenizer, section) else None
        self.remarks: Counter[Remark] = Counter()
        self._is_legacy = section.renders_as_first
        clean = str if self._is_legacy else restore_backslashes
        self._suffix, self._system = clean(section.prompt_suffix), clean(section.system_prompt)
        self.end_token_ids = () if self._is_legacy else self._ends(stop)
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
            asked: The prompt, as parsed by `data.conversation.read_prompt`.
            where: Location of the row, for error messages.
            extractor: Name of the answer extractor, used to avoid requesting two answer formats in one prompt. None
                always appends the full suffix.

        Raises:
            DataError: The prompt is not valid text, or the chat template rejects it.
        """
        self.remarks[Remark.ANSWER_LEFT_OUT] += asked.is_answer_left_out
        if not self._is_legacy:
            turns = (Message(role=one.role, content=validate_text(one.content, where)) for one in asked.messages)
            asked = asked._replace(text=asked.text and validate_text(asked.text, where), messages=tuple(turns))
            if (carried := self._render_pretemplated(asked, extractor)) is not None:
                return carried
        messages = asked.turns(self._system)
        prompt_text = "\n".join(message.content for message in messages if message.role != "assistant")
        messages = append_suffix(messages, self._suffix_for(prompt_text, extractor), where)
        if self.template is None:
            text = append_once("\n\n".join(message.content for message in messages), asked.begun)
            beginning = getattr(self._tokenizer, "bos_token", None)
            is_whole = not self._is_legacy and bool(beginning) and text.startswith(str(beginning))
            return RenderedText(text, messages if asked.messages else (), is_whole)
        self.remarks[Remark.NO_HEADER] += self.template.signs.lacks_header
        try:
            text = self.template.render(messages)
        except Exception as exc:  # Jinja templates can raise any exception class.
            raise DataError(
                f"{where}: the tokenizer's chat template rejected the prompt ({one_line(exc)}). "
                "Correct this row, or set data.chat_template to another template."
            ) from exc
        return RenderedText(append_once(text, asked.begun), messages, is_whole=True)

    def _suffix_for(self, prompt: str, extractor: str | None) -> str:
        fitting = self._suffix if extractor is None else compatible_suffix(self._suffix, prompt, extractor)
        self.remarks[Remark.ASKED_ALREADY] += fitting != self._suffix
        return fitting

    def _render_pretemplated(self, asked: ParsedPrompt, extractor: str | None) -> RenderedText | None:
        """Add the prompt suffix to a prompt that the data set has already formatted with the chat template.

        The template is not applied a second time. Return None if the prompt is not formatted with the template.
        """
        if len(asked.messages) > 1:
            return None
        text = asked.messages[0].content if asked.messages else asked.text or ""
        parts = self.template.split_templated(text) if self.template is not None else None
        if self.template is None or parts is None:
            sign = found.group() if (found := _KNOWN_USER_TURN.search(text)) else ""
            is_own = self.template is None and special_token(self._tokenizer, sign, at_start=True) is not None
            self.remarks[Remark.CARRIES_ANOTHER] += bool(sign) and not is_own
            return None
        question, rest = parts
        header = self.template.signs.header.strip()
        self.remarks[Remark.CARRIES_TEMPLATE] += 1
        self.remarks[Remark.ANSWER_LEFT_OUT] += question + rest != text
        self.remarks[Remark.NO_HEADER] += bool(header) and header not in rest
        return RenderedText(append_once(question, self._suffix_for(question, extractor)) + rest, (), is_whole=True)

    def tokenize(self, texts: Sequence[RenderedText]) -> list[Int32Array]:
        """Tokenize rendered prompts, returning one array of shape [T] per prompt.

        A chat template inserts special tokens itself. For plain text, the tokenizer adds them (for example, BOS).
        """
        is_fast = getattr(self._tokenizer, "is_fast", False)  # slow tokenizers do not accept the options below
        left_out = {"return_attention_mask": False, "return_token_type_ids": False} if is_fast else {}
        tokens: list[Int32Array] = [np.empty(0, np.int32)] * len(texts)
        for is_whole in (True, False):
            if places := [place for place, text in enumerate(texts) if text.is_whole is is_whole]:
                some = [texts[place].text for place in places]
                found = self._tokenizer(some, add_special_tokens=not is_whole, **left_out)["input_ids"]
                for place, ids in zip(places, found, strict=True):
                    tokens[place] = np.asarray(ids, dtype=np.int32)
                    self.remarks[Remark.ENDED] += len(ids) > 0 and int(ids[-1]) in self._end_ids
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


def append_suffix(messages: tuple[Message, ...], suffix: str, where: str) -> tuple[Message, ...]:
    """Return the turns with `suffix` appended to the last user turn. Raises DataError if there is no user turn."""
    if not suffix:
        return messages
    users = [index for index, message in enumerate(messages) if message.role == "user"]
    if not users:
        raise DataError(
            f"{where}: data.prompt_suffix is appended to the last user turn, but the prompt has no user turn. "
            "Add a user turn, or set data.prompt_suffix to an empty string."
        )
    last = messages[users[-1]]
    changed = Message(role=last.role, content=append_once(last.content, suffix))
    return (*messages[: users[-1]], changed, *messages[users[-1] + 1 :])
