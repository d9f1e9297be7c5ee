"""Matches answers with ground truth that differs only in how it was typed, such as "43" with "43.0" or "4.3E+01".

Ground truth often comes from a spreadsheet or a web page, so its notation says nothing about the notation that a model
should use. These matches therefore apply in addition to the configured equivalence. They never apply between two
completions.
"""

from __future__ import annotations

import re
import unicodedata
from decimal import Context, Decimal
from functools import lru_cache

from .numeric import MAX_CHARACTERS, numeric_value
from .spelling import to_halfwidth
from .wording import normalize

_LOOKALIKES = str.maketrans(
    {
        **dict.fromkeys("\u2212\u2010\u2011\u2012\u2013\u2014\ufe63", "-"),
        **dict.fromkeys("\u200b\u200e\u200f\u202a\u202c\u2060\ufeff\u00ad", ""),
        **dict.fromkeys("\u2018\u2019", "'"),
        **dict.fromkeys("\u201c\u201d", '"'),
    }
)
_CURRENCY = re.compile(r"(?:US|R)?\\?\$|[€£¥₹₩₽₺฿]|(?<![A-Za-z])(?:USD|EUR|GBP|JPY|CNY|INR|CHF|Rs\.?)(?![A-Za-z])")
_CURRENCY_SIGNS = {"USD": "$", "US$": "$", "EUR": "€", "GBP": "£", "JPY": "¥", "CNY": "¥", "INR": "₹"}
_SPREADSHEET_TEXT = re.compile(r"""="([^"]*)"|'([^']*)|"([^"]*)\"""")
"""Matches the notations that make a spreadsheet keep a number as text: `="43"`, `'43` and `"43"`."""
_OTHER_GROUPS = re.compile(r"[-+]?[1-9](?:[0-9]{0,2}(?:'[0-9]{3})+|[0-9]?(?:,[0-9]{2})+,[0-9]{3})(?:\.[0-9]+)?")
"""Matches a number with Swiss or Indian thousands separators, such as "12'500" or "1,25,000"."""
_DECIMAL_COMMA = re.compile(
    r"[-+]?(?:[0-9]+,[0-9]+(?:[eE][-+]?[0-9]+)?|[0-9]{1,3}(?:[. ][0-9]{3})+,[0-9]+|[0-9]{1,3}(?:\.[0-9]{3}){2,}) ?%?"
)
"""Matches a number in continental European notation, such as "3,5", "1.234,50" or "1.250.000"."""
_FRACTION = re.compile(r"(-?)\\[dt]?frac\{([0-9]+)\}\{([0-9]+)\}")
_FRACTION_CHARACTER = re.compile("-?[¼-¾⅐-⅞]")
LEADING_ZERO = re.compile(r"[-+]?0[0-9]")
"""Matches the start of a digit string such as "007". It may be a code, so it must not be treated as the number 7."""
_FLOAT_DIGITS = 15
"""A 64-bit float is accurate to this many significant digits. Printing a float can add up to two more."""


def matches_ground_truth(reference: str, answer: str) -> bool:
    """Return whether an answer is the same number or text as the ground truth `reference`, apart from its notation.

    Trailing zeros, digit groups, exponent notation, a currency sign and look-alike Unicode characters are ignored. A
    decimal comma is understood only in the ground truth, because "1,2" in an answer may be a list.

    Example:
        >>> [matches_ground_truth(typed, "43") for typed in ("43.0", "4.3E+01", "$43.", "43%", "043")]
        [True, True, True, False, False]
    """
    if reference == answer or max(len(reference), len(answer)) > MAX_CHARACTERS:
        return reference == answer != ""
    expected, currency = _read(reference, is_reference=True)
    given, given_currency = _read(answer, is_reference=False)
    return expected == given != "" and (currency == given_currency or not currency or not given_currency)


def is_spreadsheet_number(reference: str) -> bool:
    """Return whether ground truth is a number in the double quotes with which a spreadsheet keeps it as text."""
    quoted = _SPREADSHEET_TEXT.fullmatch(reference)
    return quoted is not None and numeric_value("".join(quoted.groups(""))) is not None


def _plain_spelling(text: str) -> str:
    """Write a fraction as "1/2", a truth value in lower case, and a code such as "'007" without spreadsheet quotes."""
    if (quoted := _SPREADSHEET_TEXT.fullmatch(text)) and LEADING_ZERO.match(code := "".join(quoted.groups(""))):
        return code
    if _FRACTION_CHARACTER.fullmatch(text):
        return unicodedata.normalize("NFKC", text).replace("\u2044", "/")
    if fraction := _FRACTION.fullmatch(text):
        return fraction.expand(r"\1\2/\3")
    return text.lower() if text.lower() in ("true", "false") else text


@lru_cache(maxsize=4096)
def _read(text: str, *, is_reference: bool) -> tuple[str | tuple[Decimal, bool], str]:
    """Parse a ground-truth or model answer into (value, currency sign). The sign is "" if there is none.

    For a number, the value is the pair (number, whether it is a percentage). For other text, it is the normalized text.
    `is_reference` is True for ground truth, in which a comma may be a decimal separator.
    """
    text = normalize(to_halfwidth(text).translate(_LOOKALIKES))
    quoted = _SPREADSHEET_TEXT.fullmatch(text)
    bare = "".join(quoted.groups("")) if quoted else text
    currency = _CURRENCY.search(bare)
    bare = _CURRENCY.sub("", bare, count=1).strip()
    if _OTHER_GROUPS.fullmatch(bare):
        bare = bare.replace("'", "").replace(",", "")
    number = numeric_value(bare, percent="number")
    if number is None and is_reference and _DECIMAL_COMMA.fullmatch(bare):
        number = numeric_value(bare.replace(".", "").replace(",", "."), percent="number")
    if not isinstance(number, Decimal) or LEADING_ZERO.match(bare):
        return _plain_spelling(text), ""
    if _FLOAT_DIGITS < len(number.as_tuple().digits) <= _FLOAT_DIGITS + 2 and number.adjusted() < _FLOAT_DIGITS - 3:
        number = Context(prec=_FLOAT_DIGITS).plus(number)  # 0.30000000000000004 becomes 0.3.
    sign = currency[0].replace("\\", "") if currency else ""
    return (number, bare.endswith("%")), _CURRENCY_SIGNS.get(sign, sign)
