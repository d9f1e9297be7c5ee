"""Finds out which text an extractor needs at the end of an answer, so that a stop string does not remove that text."""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import takewhile
from typing import Any

from .extract import BoundExtractor, ChainOptions
from .extractors.marked import RegexOptions

_PARSER: Any = re._parser  # type: ignore[attr-defined]  # The standard library has no public parser for patterns.
_WHITESPACE = list(_PARSER.parse(r"\s"))


def reads_closing_marks(extractor: BoundExtractor) -> bool:
    """Return whether an extractor should see a closing tag, bracket or code fence that is part of a stop string.

    The `text` extractor should not, because the mark would become part of its answer. A `regex` extractor needs only
    the endings that its pattern spells out (see `answer_endings`).
    """
    if isinstance(extractor.options, ChainOptions):
        return any(map(reads_closing_marks, extractor.options.members))
    return extractor.name not in ("text", "regex")


def answer_endings(extractor: BoundExtractor) -> tuple[str, ...]:
    """Return the literal strings, one of which must end a match of a `regex` extractor's pattern.

    For the pattern `<a>(.+)</a>`, this is `("</a>",)`. The result is empty if the pattern does not end in literal text,
    and for extractors without a pattern. A chain has the endings of all its members.
    """
    options = extractor.options
    if isinstance(options, ChainOptions):
        return tuple(ending for member in options.members for ending in answer_endings(member))
    if not isinstance(options, RegexOptions):
        return ()
    is_all_answer = options.group == 0 or not re.compile(options.pattern).groups
    return _endings(list(_PARSER.parse(options.pattern)), is_answer=is_all_answer)


def _endings(items: Sequence[tuple[Any, Any]], *, is_answer: bool) -> tuple[str, ...]:
    """Return the literal strings with which a parsed pattern must end, ignoring final anchors and optional whitespace.

    `is_answer` says that `items` match the answer itself. A final word, as in `(yes|no)`, is then a possible answer and
    not an ending.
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
