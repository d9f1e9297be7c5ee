"""The `label` extractor, which reads one of a fixed list of class names as the answer."""

from __future__ import annotations

import re
from functools import cached_property

from pydantic import Field, field_validator

from quorum.registry import Options

from .boxed import after_thinking

_DECORATION = r"""[ \t*_`"'\u201c\u201d\u2018\u2019\[\]()$]{0,12}"""
_MARKER = (
    r"(?:\b(?:answer|label|class|category|classification)\b[*\"']{0,2}(?: is:?| ?[:=])\s{0,4}"
    r"|<(?:answer|label)>\s{0,4}|####|\\boxed\{(?:\\text\{)?)"
)
_END = r"(?=[.,](?![0-9])|[;!}<\r\n]|\Z|(?<=[ (])(?:because|since)\b|(?<= )[-\u2013\u2014] )"
_NEGATION = re.compile(r"(?:\b(?:not|never|neither|cannot|whether|if)|n['\u2019]t)\b[^.,;:!?\n]*+\Z", re.IGNORECASE)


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
        """Matches a class that is stated as the answer. The group named `c0` matches the first class, and so on."""
        spellings = ["[ _-]".join(map(re.escape, _words(name))) for name in self.classes]
        longest_first = sorted(range(len(spellings)), key=lambda index: -len(self.classes[index]))
        named = "|".join(f"(?P<c{index}>{spellings[index]})" for index in longest_first)
        enumerated = rf"[,;]{_DECORATION}(?:or |and )?(?:{'|'.join(spellings)}){_DECORATION}(?:[.,;\r\n]|\Z|or |and )"
        return re.compile(
            rf"(?:(?P<marker>{_MARKER})|^|:|\b(?:is|as) ){_DECORATION}(?>{named}){_DECORATION}(?!{enumerated}){_END}",
            re.IGNORECASE | re.MULTILINE,
        )


def _words(name: str) -> tuple[str, ...]:
    return tuple(re.split(r"(?<=\w)[ _-](?=\w)", name))


def extract_label(text: str, options: LabelOptions) -> str | None:
    """Return the class that a completion states as its answer, spelled as in `options.classes`.

    The last class after a marker such as "Label:" or `<answer>` wins. Without a marker, a class must begin a line or
    follow a colon, "is" or "as", and all such classes must agree. In both cases the class must end its clause. A class
    that is negated or only mentioned in passing is not an answer.

    Example:
        >>> options = LabelOptions(classes=("positive", "negative"))
        >>> [extract_label(text, options) for text in ("**Positive**", "The tone is negative.", "It is not positive.")]
        ['positive', 'negative', None]
    """
    text = after_thinking(text)
    marked, stated = None, set()
    for match in options.pattern.finditer(text):
        if not _NEGATION.search(text, max(0, match.start() - 80), match.start()) or match[0].startswith(":"):
            name = options.classes[int(str(match.lastgroup)[1:])]
            stated.add(name)
            marked = name if match["marker"] else marked
    return marked or (stated.pop() if len(stated) == 1 else None)
