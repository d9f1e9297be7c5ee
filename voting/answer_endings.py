"""Tells which special tokens and closing text, such as `</answer>`, an extractor needs to see in a completion.

Generation can end at a stop string, which is normally cut from the text. Text that the extractor needs must be kept.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import takewhile
from typing import Any

from quorum.registry import built_in_name
from quorum.text.response_templates import CALL_TOKENS

from .extract import BoundExtractor, ChainOptions
from .extractors.marked import RegexOptions
from .extractors.tool_call import ToolCallOptions

_PARSER: Any = re._parser  # type: ignore[attr-defined]  # The standard library has no public parser for patterns.
_WHITESPACE = list(_PARSER.parse(r"\s"))


def kept_tokens(extractor: BoundExtractor) -> tuple[str, ...]:
    """Return the special tokens that this extractor needs, although decoding normally removes them."""
    return CALL_TOKENS if isinstance(extractor.options, ToolCallOptions) else ()


def reads_closing_marks(extractor: BoundExtractor) -> bool:
    """Return whether a closing mark in a stop string, such as `</answer>`, must be kept for this extractor.

    Closing marks are tags, brackets and code fences. The result is False for two extractors. The `text` extractor would
    take the mark as part of the answer. The `regex` extractor needs only the text that its pattern ends with (see
    `answer_endings`).
    """
    if isinstance(extractor.options, ChainOptions):
        return any(map(reads_closing_marks, extractor.options.members))
    return built_in_name("extractor", extractor.name) not in ("text", "regex")


def answer_endings(extractor: BoundExtractor) -> tuple[str, ...]:
    """Return the fixed text that a `regex` extractor expects after the answer, with one string per alternative.

    For example, the pattern `<a>(.+)</a>` gives `("</a>",)`. The result is empty if the extractor has no pattern, or if
    its pattern does not end in fixed text. For a chain of extractors, the results of all members are combined.
    """
    options = extractor.options
    if isinstance(options, ChainOptions):
        return tuple(ending for member in options.members for ending in answer_endings(member))
    if not isinstance(options, RegexOptions):
        return ()
    is_all_answer = options.group == 0 or not re.compile(options.pattern).groups
    return _endings(list(_PARSER.parse(options.pattern)), is_answer=is_all_answer)


def _endings(items: Sequence[tuple[Any, Any]], *, is_answer: bool) -> tuple[str, ...]:
    """Return the fixed strings that a regular expression can end with: `<a>(.+)</a>` gives `("</a>",)`.

    Args:
        items: The expression as parsed by Python's `re` module. A final `$` or optional whitespace is ignored.
        is_answer: Whether this part of the expression captures the answer. If so, a final word, as in `(yes|no)`, is
            not returned, because it belongs to the answer.
    """
    if not items:
        return ()
    kind, value = items[-1]
    if kind is _PARSER.LITERAL:
        last = [chr(code) for _, code in takewhile(lambda item: item[0] is _PARSER.LITERAL, reversed(items))]
        return () if is_answer and last[0].isalnum() else ("".join(reversed(last)),)
    is_repeat = kind in (_PARSER.MAX_REPEAT, _PARSER.MIN_REPEAT, _PARSER.POSSESSIVE_REPEAT)
    if kind is _PARSER.AT or (is_repeat and not value[0] and list(value[-1]) == _WHITESPACE):
        return _endings(items[:-1], is_answer=is_answer)
    if kind is _PARSER.SUBPATTERN:
        return _endings(list(value[-1]), is_answer=is_answer or value[0] is not None)
    if (is_repeat or kind is _PARSER.ASSERT) and value[0] > 0:  # A required repetition, or a lookahead.
        return _endings(list(value[-1]), is_answer=is_answer and is_repeat)
    if kind is _PARSER.BRANCH:
        each = [_endings(list(branch), is_answer=is_answer) for branch in value[-1]]
        return tuple(ending for endings in each for ending in endings) if all(each) else ()
    return ()
