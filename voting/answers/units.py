"""Recognizes the unit or currency of an answer, and decides whether the units of two answers conflict.

Answers with conflicting units are unequal even if their numbers match:

- Two different known units conflict, such as "cm" and "m".
- Other words after a number conflict if the two answers share no word. "12 apples" and "12 oranges" conflict, but
  "6 ways" and "6 different ways" do not.
- A missing unit conflicts with nothing.

To convert between units, use `wording.convert_to_base_unit`.
"""

from __future__ import annotations

import re
import tomllib
from importlib.resources import files
from typing import Any

from .exact_numbers import read_number
from .spelling import respell, split

UNKNOWN = "?"
"""The prefix for words that follow a number but are not a known unit: "12 apples" has the unit "? apple"."""

WORDS: dict[str, Any] = tomllib.loads((files(__package__) / "words.toml").read_text("utf-8"))
"""The tables of units, currencies and synonyms from `words.toml`."""
_KNOWN = {
    name + plural: unit for unit, names in WORDS["units"].items() for name in names[0].split() for plural in ("", "s")
}
_KNOWN |= {"hz": "Hz", "ms": "ms", "rs": "rupee"}
_SINGLE = {"m": "m", "s": "s", "h": "h", "g": "g", "l": "l", "L": "l", "N": "N", "J": "J", "W": "W", "V": "V", "K": "K"}
"""Single-letter units, which are case-sensitive."""
PREFIXED = r"([pnumcdhkMGT\u00b5\u03bc]?)(Pa|Hz|eV|mol|ohm|[JWVANFCTgmslL])"
"""The pattern for an optional SI prefix and a unit. It is case-sensitive, to tell mW from MW."""
_IN_OTHER_LANGUAGES = {
    name: unit for unit, names in WORDS["units"].items() for more in names[1:] for name in more.split()
}
_CURRENCIES = {"$": "dollar", "euro": "euro", "sterling": "lb", "yen": "yen", "cent": "cent"}
_CURRENCY = re.compile(r"([-+]?)\s*\\(\$|euro|sterling|yen)(?![A-Za-z])\s*([-+]?)\s*(?=[0-9.\\])")
_CURRENCY_AFTER = re.compile(r"\s*\\(\$|euro|sterling|yen|cent)$")
_DEGREE = re.compile(r"\s*\^\s*\\circ\s*(?:(?:\\text\{)?([CF])\}?)?$")
_TRIGONOMETRY = re.compile(r"\\(?:sin|cos|tan|cot|sec|csc)")
_TEXT = re.compile(r"\\text\{")
_TEXT_TAIL = re.compile(r"(?:\\text\{(?:[^{}]|\{[^{}]*\})*\}|\^\s*(?:\{\s*[-+]?[0-9]\s*\}|[0-9])|[\s/().*]|\\cdot)+")
_WORD = r"[A-Za-z][A-Za-z.]*(?:\^\s*(?:\{[0-9]\}|[0-9]))?"
_WORD_TAIL = re.compile(rf"([0-9)}}]|\\pi)(\s*)({_WORD}(?:[\s/]+{_WORD})*)\s*$")
_WORD_END = re.compile(r"[\s/^]")
_TWO_LETTERS = re.compile(r"[A-Za-z]{2}")
_SIGNS = frozenset("+-")
_TOKEN = re.compile(r"[A-Za-z]+|[-+]?[0-9]+|/")
_LETTERS = re.compile(r"(?<![A-Za-z\\])[A-Za-z]+")
_OPERATOR_END = re.compile(r"(?:[-+*/^_=<>(,:&|]|\\(?:times|cdot|div|le|ge|ne|in|pm|equiv|approx))\s*$")
_CONJUNCTIONS = frozenset(
    "and or to mod if when for where with choose is are more less through than dozen hundred thousand million "
    "billion".split()
)
_MULTIPLIER = re.compile(
    r"\s*(?:\\text\{\s*)?(dozen|hundred|thousand|million|billion|trillion)(?![A-Za-z])\s*(\}?)", re.IGNORECASE
)
_POWER_OF_TEN = {"hundred": 2, "thousand": 3, "million": 6, "billion": 9, "trillion": 12}
_PHRASES: tuple[tuple[re.Pattern[str], str], ...] = (
    (re.compile(r"(?<![a-z])mph(?![a-z])"), "mi/h"),
    (re.compile(r"(?<![a-z])km?ph(?![a-z])"), "km/h"),
    (re.compile(r"(?<![a-z])per(?![a-z])"), "/"),
    (re.compile(r"(?<![a-z])(?:square|sq)\s+([a-z]+)"), r"\1 2"),
    (re.compile(r"(?<![a-z])(?:cubic|cu)\s+([a-z]+)"), r"\1 3"),
    (re.compile(r"\s+squared"), " 2"),
    (re.compile(r"\s+cubed"), " 3"),
)

_UPRIGHT = r"\\(?:text|textrm|mathrm)\s*\{((?:[^{}]|\{[^{}]*\})*)\}"
_NUMBER_PART = r"[0-9. ]|,[0-9]|\\(?:times|cdot) ?10\^\{?-?[0-9]+\}?|\\(?:[dt]?frac|sqrt)(?:\{[0-9]+\})+"
_UNIT_LETTERS = rf"{_UPRIGHT}|(?:(?<=\\[, ]\\mu )|(?<=[\u00b5\u03bc]))[A-Za-z]+|[mkM](?=[\u03a9\u2126])"
_UNIT_SYMBOL = r"\\(?:Omega|mu|cdot|[dt]?frac|[,;:! ])|\^\{?-?[0-9]|[\s~/{}\u00b5\u03bc\u03a9\u2126]"
_SYMBOLIC_UNIT = re.compile(
    rf"((?:\A|[=;]|, )[-+ ]*+(?>{_NUMBER_PART})++)((?>{_UNIT_LETTERS}|{_UNIT_SYMBOL})++)(?=[,;]|\Z)"
)
"""Matches a number and a unit. Its letters must be upright or follow a micro sign, because others are variables."""
_UNIT_MARKUP = {" }": "}", "{ ": "{", "}{": "/", r"\frac": "", r"\text": "", "{": "", "}": "", r"\cdot": " "}
_GREEK_LETTERS = str.maketrans({"\u03a9": r"\Omega", "\u2126": r"\Omega", "\u00b5": r"\mu", "\u03bc": r"\mu"})
_MICRO = re.compile(r"\\mu ?(?=[A-Za-z])")
_UNIT_SIGN = re.compile(r"\\(?:Omega|mu|[dt]?frac)|[\u00b5\u03bc\u03a9\u2126]")


def spell_out_unit(answer: str) -> str:
    r"""Write a number's unit as plain text if it has a Greek letter or a fraction. Other answers are unchanged.

    Example:
        >>> spell_out_unit(r"12\,\mu\text{m}"), spell_out_unit(r"20 \frac{\text{m}}{\text{s}}"), spell_out_unit(r"2\mu")
        ('12\\text{ um}', '20\\text{ m/s}', '2\\mu')
    """
    return _SYMBOLIC_UNIT.sub(_spell_out, answer) if _UNIT_SIGN.search(answer) else answer


def _spell_out(found: re.Match[str]) -> str:
    number, unit = found[1], found[2]
    if not _UNIT_SIGN.search(unit) or not any(map(str.isdigit, number)):
        return found[0]
    unit = respell(unit).translate(_GREEK_LETTERS)
    for markup, replacement in _UNIT_MARKUP.items():
        unit = unit.replace(markup, replacement)
    unit = " ".join(unit.split())
    unit = unit.replace(r" \Omega", r"\Omega").replace(r"\Omega", "ohm")
    unit = _MICRO.sub("u", unit)
    is_plain = unit.isascii() and "\\" not in unit and unit[:1].isalpha()
    return rf"{number.rstrip()}\text{{ {unit}}}" if is_plain else found[0]


def split_unit(text: str) -> tuple[str, str]:
    r"""Split an answer such as "25 cm" into its value and its unit.

    The answer must be a single value, not a list, and must already be normalized by `spelling.respell`.

    Returns:
        The value, which is never empty, and the unit. A known unit has one canonical name for all its spellings, such
            as "cm^2". Other trailing words are prefixed with `UNKNOWN`. The unit is "" if there is none.

    Example:
        >>> split_unit(r"25 \text{cm}^2"), split_unit("60 miles per hour"), split_unit(r"\$5"), split_unit("6 ways")
        (('25', 'cm^2'), ('60', 'h^-1 mi'), ('5', 'dollar'), ('6', '? way'))
        >>> split_unit("2t"), split_unit("x + 2m"), split_unit(r"90^\circ")
        (('2t', ''), ('x + 2m', ''), ('90', 'degree'))
    """
    text = _expand_multiplier(text)
    prefix = _CURRENCY.match(text)
    if prefix:
        value = prefix.group(1) + prefix.group(3) + text[prefix.end() :]
        return split_unit(value)[0], _CURRENCIES[prefix.group(2)]
    if suffix := _CURRENCY_AFTER.search(text):
        return (text[: suffix.start()], _CURRENCIES[suffix.group(1)]) if suffix.start() else (text, "")
    if (degree := _DEGREE.search(text)) and degree.start() and not _TRIGONOMETRY.search(text):
        scale = {"C": "celsius", "F": "fahrenheit", None: "degree"}[degree.group(1)]
        return text[: degree.start()], scale
    return _split_text(text) or _split_words(text) or (text, "")


def canonical_unit(word: str) -> str:
    """Return the canonical name of a unit written in any supported language, or "" if the word is not a unit.

    Example:
        >>> canonical_unit("Hours"), canonical_unit("Stunden"), canonical_unit("apples")
        ('h', 'h', '')
    """
    lowered = word.lower()
    return _SINGLE.get(word) or _KNOWN.get(lowered) or _IN_OTHER_LANGUAGES.get(lowered, "")


def units_contradict(first: str, second: str) -> bool:
    """Return whether two units conflict: both are known and differ, or both are unknown and share no word.

    Example:
        >>> units_contradict("cm", "m"), units_contradict("cm", ""), units_contradict("cm", "? unit")
        (True, False, False)
        >>> units_contradict("? apple", "? orange"), units_contradict("? way", "? different way")
        (True, False)
    """
    if first == second or not first or not second or first[0] != second[0] and UNKNOWN in (first[0], second[0]):
        return False
    return first[0] != UNKNOWN or set(first.split()) & set(second.split()) == {UNKNOWN}


def _expand_multiplier(text: str) -> str:
    r"""Expand a multiplier word: "3 million" becomes `3 \cdot 10^{6}`, and "2 dozen" becomes "24"."""
    match = _MULTIPLIER.search(text)
    number = None if match is None else read_number(text[: match.start()].lstrip("\\$ "))
    if match is None or number is None:
        return text
    rest = text[match.end() :]
    rest = rest if match.group(2) or "\\text" not in match.group() else r"\text{" + rest
    if match.group(1).lower() == "dozen":
        dozens = number.value * 12
        return f"{dozens.numerator} {rest}".strip() if dozens.denominator == 1 else text
    return rf"{text[: match.start()]} \cdot 10^{{{_POWER_OF_TEN[match.group(1).lower()]}}} {rest}".strip()


def _split_text(text: str) -> tuple[str, str] | None:
    r"""Split off a unit that is written in `\text{}`, as in `25 \text{cm}`. Return None if there is none."""
    for start in list(_TEXT.finditer(text))[:8]:
        value, tail = text[: start.start()].rstrip(), text[start.start() :]
        if not value or _OPERATOR_END.search(value) or not _TEXT_TAIL.fullmatch(tail):
            continue
        unit = _parse_unit(re.sub(r"\\text|[{}]|\\cdot", " ", tail))
        has_digit = any(letter.isdigit() for letter in value) or "\\" in value
        return (value, unit) if unit and (unit[0] != UNKNOWN or has_digit) else None
    return None


def _split_words(text: str) -> tuple[str, str] | None:
    """Split off a unit that is written as bare words, as in "60 miles per hour". Return None if there is none.

    After a plain number, any word can be a unit, as in "6 ways". After a constant expression such as a square root,
    only known units are split off.
    """
    match = _WORD_TAIL.search(text)
    if match is None:
        return None
    value, phrase = text[: match.end(1)], match.group(3).strip()
    unit = _parse_unit(phrase)
    if not unit or _LETTERS.search(value):
        return None
    if not _TWO_LETTERS.search(phrase) and len(split(value, _SIGNS)) > 1:
        return None  # "7 + 3 m^2" is a polynomial, not an area.
    is_number = read_number(value) is not None
    if unit[0] == UNKNOWN:
        first = _WORD_END.split(phrase, maxsplit=1)[0].strip(".")
        return (value, unit) if is_number and match.group(2) and len(first) >= 3 else None
    is_short = len(phrase) < 2
    return (value, unit) if (match.group(2) and (is_number or not is_short)) or (is_number and not is_short) else None


def _parse_unit(phrase: str) -> str:
    """Return the canonical name of the unit in `phrase`, or "" if the phrase cannot be a unit.

    Words that are not a known unit are returned with the prefix `UNKNOWN`: "apples" gives "? apple".
    """
    words = phrase.strip().replace(".", "")
    if words in _SINGLE:
        return _SINGLE[words]
    lowered = words.lower()
    for pattern, replacement in _PHRASES:
        lowered = pattern.sub(replacement, lowered)
    powers: dict[str, int] = {}
    sign, last = 1, ""
    is_known = True
    for token in _TOKEN.findall(lowered):
        if token in _CONJUNCTIONS:
            return ""
        if token == "/":
            sign = -1
        elif token[0].isalpha():
            is_capital = "/" in words and token.upper() in words  # Such as the N of "N/m".
            last = _KNOWN.get(token) or (_SINGLE.get(token.upper(), "") if is_capital else "")
            is_known &= bool(last)
            powers[last] = powers.get(last, 0) + sign
        elif last:
            powers[last] += sign * int(token) - sign
    if not is_known or not powers:
        nouns = [word.removesuffix("s") for word in re.findall("[a-z]+", words.lower())]
        return " ".join([UNKNOWN, *nouns]) if len(words) > 1 and nouns else ""
    return " ".join(f"{unit}^{power}" if power != 1 else unit for unit, power in sorted(powers.items()))
