"""The `label` extractor, which reads one of a fixed list of class names as the answer."""

from __future__ import annotations

import re
from functools import cached_property

from pydantic import Field, field_validator

from quorum.registry import Options

from .reply import after_thinking, around_reasoning

_DECORATION = r"""[ \t*_`"'\u201c\u201d\u2018\u2019\[\]()$]{0,12}"""
_MARKER = (
    r"(?:\b(?:answer|label|class|category|classification)\b[*\"']{0,2}(?: is:?| ?[:=])\s{0,4}"
    r"|<(?:answer|label)>\s{0,4}|####|\\boxed\{(?:\\text\{)?)"
)
_END = r"(?=[.,](?![0-9])|[;!}<\r\n\u3002\uff0c\uff01]|\Z|(?<=[ (])(?:because|since)\b|(?<= )[-\u2013\u2014] )"
_NEGATION = re.compile(
    r"(?:\b(?:not|nothing|never|neither|cannot|whether|if)|n['\u2019]t)\b(?>(?!\bbut\b)[^.,;:!?\n])*+\Z"
    r"|\b(?:incorrect|wrong) \Z",
    re.IGNORECASE,
)
_ANY_MARKER = re.compile(_MARKER, re.IGNORECASE)
_STATEMENT_END = re.compile(r"[.!?\n]|\b(?:because|since)\b|\Z", re.IGNORECASE)


class LabelOptions(Options):
    """Options of the `label` extractor."""

    classes: tuple[str, ...] = Field(min_length=2)
    """The allowed class names. Matching ignores letter case, and treats spaces, hyphens and underscores alike."""

    @field_validator("classes")
    @classmethod
    def _check_classes(cls, classes: tuple[str, ...]) -> tuple[str, ...]:
        seen: dict[tuple[str, ...], str] = {}
        for name in classes:
            if not name or name != name.strip():
                raise ValueError(f"The class name {name!r} is empty or has spaces around it. Correct or remove it.")
            if (words := _words(name.casefold())) in seen:
                raise ValueError(
                    f"The classes {seen[words]!r} and {name!r} cannot be told apart, because matching ignores letter "
                    "case and word separators. Rename or remove one of them."
                )
            seen[words] = name
        return classes

    @cached_property
    def pattern(self) -> re.Pattern[str]:
        """A regular expression that finds a class name given as the answer, as in "Label: positive".

        Its capture groups `c0`, `c1` and so on match the entries of `classes` in order.
        """
        spellings = list(map(_spelling, self.classes))
        enumerated = rf"[,;]{_DECORATION}(?:or |and )?(?:{'|'.join(spellings)}){_DECORATION}(?:[.,;\r\n]|\Z|or |and )"
        return re.compile(
            rf"(?:(?P<marker>{_MARKER})|^|[:\uff1a]|(?P<prose>\b(?:is|as) )){_DECORATION}{self._any_class()}"
            rf"{_DECORATION}(?!{enumerated})(?:{_END}|(?(prose)(?!)|(?<= \()))",
            re.IGNORECASE | re.MULTILINE,
        )

    @cached_property
    def mention(self) -> re.Pattern[str]:
        """A regular expression that finds any class name at the end of a clause, whether or not it is the answer."""
        return re.compile(rf"(?<![\w'\u2019-]){self._any_class()}{_DECORATION}{_END}", re.IGNORECASE)

    def _any_class(self) -> str:
        longest_first = sorted(enumerate(self.classes), key=lambda item: -len(item[1]))
        return "(?>" + "|".join(f"(?P<c{index}>{_spelling(name)})" for index, name in longest_first) + ")"


def _spelling(name: str) -> str:
    return "[ _-]".join(map(re.escape, _words(name)))


def _words(name: str) -> tuple[str, ...]:
    return tuple(re.split(r"(?<=\w)[ _-](?=\w)", name))


@around_reasoning
def extract_label(text: str, options: LabelOptions) -> str | None:
    """Return the class that a completion states as its answer, spelled as in `options.classes`.

    The last class after a marker such as "Label:" or `<answer>` wins. Without a marker, a class must begin a line or
    follow a colon, "is" or "as", and all such classes must agree. In both cases the class must end its clause. A class
    is not an answer if it is negated, only mentioned in passing, or followed by an alternative or a correction.

    Example:
        >>> options = LabelOptions(classes=("positive", "negative"))
        >>> [extract_label(text, options) for text in ("**Positive**", "The tone is negative.", "It is not positive.")]
        ['positive', 'negative', None]
    """
    text = after_thinking(text)
    stated = [match for match in options.pattern.finditer(text) if not _is_negated(match)]
    marked = [match for match in stated if match["marker"]]
    if not marked and len({match.lastgroup for match in stated}) != 1:
        return None
    last = (marked or stated)[-1]
    if _has_alternative(last, options) or _is_corrected(last):
        return None
    return options.classes[int(str(last.lastgroup)[1:])]


def _is_negated(match: re.Match[str]) -> bool:
    start = match.start()
    return not match[0].startswith(":") and _NEGATION.search(match.string, max(0, start - 80), start) is not None


def _has_alternative(stated: re.Match[str], options: LabelOptions) -> bool:
    """Return whether a completion names a second class after its answer, as in "positive, or maybe negative".

    `stated` is the match of the answer. If the answer follows "is" or "as", all remaining text is searched. Otherwise
    only the rest of the sentence is searched.
    """
    text = stated.string
    end = None if stated["prose"] else _STATEMENT_END.search(text, stated.end())
    others = options.mention.finditer(text, stated.end(), end.start() if end else len(text))
    return any(other.lastgroup != stated.lastgroup and not _is_negated(other) for other in others)


def _is_corrected(stated: re.Match[str]) -> bool:
    """Return whether a completion revises its answer, as in "Label: positive. Label: unclear".

    `stated` is the match of the last valid class name. A later "Answer:", or a repeat of the marker before that class
    name, counts as a revision.
    """
    words = {"answer", *re.findall(r"[a-z]+", (stated["marker"] or "").lower())} - {"is"}
    return any(
        words.intersection(re.findall(r"[a-z]+", later[0].lower()))
        for later in _ANY_MARKER.finditer(stated.string, stated.end())
        if not later[0].rstrip().endswith(" is") and not _is_negated(later)
    )
