"""Finds the answers that are words or codes instead of mathematics, and the form in which answers compare as text."""

from __future__ import annotations

import re
from functools import lru_cache

from .numeric import numeric_value
from .reading import without_article
from .spelling import respell
from .units import WORDS, split_unit
from .wording import FUNCTION_OF_NUMBER, normalize, without_initial_capital

_STYLE = re.compile(r"\\(?:boxed|text|(?:text|math)(?:bf|rm|it))\s*\{([^{}]*)\}")
_ENCLOSED = re.compile(r"""(\*\*|["`])([^*"`]*[^\W\d][^*"`]*)\1""")
_CHOICE = re.compile(r"(?i)(?:(?:option|choice) )?\(?([A-Z])[.):]*")
_LATEX_SPACE = re.compile(r"(?<!\\)\\[,;: ]")
_OPTIONAL_SPACE = re.compile(r"(?<=[^\w.]) | (?=[^\w.])|(?<=[0-9]) (?=[^\W\d])|(?<=\b[^\W\d]) (?=[^\W\d]\b)")
"""Matches a space beside a sign, after a coefficient or between single letters, but not in "3 7" or "New York"."""
_SYMBOL = re.compile(r"[0-9\\=+*^_<>|]")
_OPERATOR_IN_WORDS = re.compile(r"[-/!(\[]")
_WORD = re.compile(r"[^\W\d_]{3}")
_CODE = re.compile(
    r"(?:[0-9.]+|[A-Z]{2,})(?:-[0-9.]+)+|[A-Z](?:-[A-Z]){2,}|(?=.*[A-Za-z][0-9])[A-Za-z0-9-]+"
    r"|[0-9]+([./])[0-9]+(?:\1[0-9]+)+|(?:[0-9]+[ -])?[A-Z][a-z]{2}[ -][0-9][0-9 ,-]*"
    r"|[A-Za-z]{3,} [0-9]+"
)
"""Matches a code, a range or a date, such as "555-0199", "A-C-B", "H2O", "top 3", "1.5-2" or "3/4/2020"."""
TRUTH_VALUES = {"yes": "true", "true": "true", "no": "false", "false": "false"}


def unstyled(text: str) -> str:
    r"""Remove the styling commands, quotes and brackets that leave an answer's meaning unchanged.

    Example:
        >>> [unstyled(text) for text in (r"\text{Yes}", "**east**", r"\textbf{(B)}", "Option C")]
        ['Yes', 'east', 'B', 'C']
    """
    num_removed = 1
    while num_removed:
        text, num_removed = _STYLE.subn(r"\1", text)
    text = normalize(_LATEX_SPACE.sub(" ", text))
    if enclosed := _ENCLOSED.fullmatch(text):
        text = normalize(enclosed[2])
    choice = _CHOICE.fullmatch(text)
    return choice[1].upper() if choice and len(text) > 1 else text


@lru_cache(maxsize=4096)
def text_form(answer: str) -> str:
    r"""Return an answer without its styling, its optional spaces and the initial capitals of its words.

    Words also lose a leading article, and synonyms get one spelling.

    Example:
        >>> text_form(r"\text{Red, blue}"), text_form("p - q"), text_form("3 7")
        ('red,blue', 'p-q', '3 7')
    """
    text = without_initial_capital(unstyled(answer.replace(r"\mu", "\u03bc")))
    if not any(map(str.isdigit, text)):  # After a number, case tells "MeV" from "meV".
        text = " ".join(map(without_initial_capital, text.split(" ")))
        rest = without_article(text)
        text = rest if _WORD.match(rest) and is_only_words(rest) else text
        text = WORDS["synonyms"].get(text.lower(), text)
        text = TRUTH_VALUES.get(text.lower(), text)
    return _OPTIONAL_SPACE.sub("", text)


@lru_cache(maxsize=4096)
def is_code(answer: str) -> bool:
    """Return whether an answer is a code, a range or a date, whose digits must not be evaluated.

    Example:
        >>> [is_code(text) for text in ("2024-01-05", "B12", "log2", "6-5i", "1/2", "1E5")]
        [True, True, False, False, False, False]
    """
    text = unstyled(answer).replace("\u2013", "-")
    if "-" in text[1:]:  # A range may have a unit, as in "10-12 hours".
        text, _ = split_unit(respell(text.replace("\\$", "").replace("$", "")))
    text = "-".join(map(str.strip, text.split("-")))
    return _CODE.fullmatch(text) is not None and not FUNCTION_OF_NUMBER.search(text) and numeric_value(text) is None


@lru_cache(maxsize=4096)
def is_only_words(answer: str) -> bool:
    """Return whether an answer has only words, letters and punctuation.

    Example:
        >>> [is_only_words(text) for text in ("AB", "well-known", "A, C", "p-q", "ln x", "2 cats")]
        [True, True, True, False, False, False]
    """
    text = respell(unstyled(answer))
    if _SYMBOL.search(text):
        return False
    return _WORD.search(text) is not None or _OPERATOR_IN_WORDS.search(text) is None
