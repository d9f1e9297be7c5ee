"""Reads amounts in local notations, such as "2,5 Millionen Euro" or "5만 7500원"."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Iterable
from decimal import Decimal
from functools import lru_cache
from importlib.resources import files
from itertools import groupby, pairwise
from typing import NamedTuple

from .ambiguity import has_false_scale, is_product
from .spelling import to_halfwidth
from .units import PREFIXED, UNKNOWN, WORDS, canonical_unit, spell_out_unit, split_unit

_TABLE = tomllib.loads((files(__package__) / "scales.toml").read_text("utf-8"))
_AFTER, _BEFORE = (
    {(word.replace("_", " "), int(power)) for one in tables for power, words in one.items() for word in words.split()}
    for tables in ((_TABLE["after"], WORDS["more_scales"]), (_TABLE["before"],))
)
_POWERS = dict(sorted(_AFTER | _BEFORE, reverse=True))
"""The power of ten of each scale word. If languages disagree, as on "billion", the smaller power applies."""
_UNSPACED = re.compile("[\u0e00-\u0eff\u1000-\u109f\u1780-\u17ff\u3040-\ud7af]")
"""Matches a letter of a script that puts no space between a scale word and the next word."""
_LETTER = r"(?:[^\W\d_]|[\u0900-\u0963\u0970-\u109f\u1780-\u17d3])"


def _any_of(words: Iterable[str]) -> str:
    """Return a pattern for the longest of the words that fits. Grouping them by first letter makes it faster."""
    groups = groupby(sorted(words, reverse=True), key=lambda word: re.escape(word[0]))
    branches = (f"{first}(?:{'|'.join(re.escape(word[1:]) for word in group)})" for first, group in groups)
    return f"(?:{'|'.join(branches)})"


_SPACED_SCALE = _any_of(word for word, _ in _AFTER if not _UNSPACED.match(word)) + rf"(?!{_LETTER}|-[a-z])"
_UNSPACED_SCALE = f"(?!{'|'.join(WORDS['amounts']['not_scales'])})" + _any_of(
    word for word, _ in _AFTER if _UNSPACED.match(word)
)
_NUMBER = r"[0-9]{1,15}(?:[.,][0-9]{1,15}|[ '\u00a0\u202f][0-9]{3}){0,5}(?![0-9])"
SCALED = (
    rf"(?i:(?:{_NUMBER}(?:\s?{_SPACED_SCALE}){{1,2}}(?: (?=[0-9]))?){{1,4}}(?:(?<= )[0-9]{{3}}(?![.,]?[0-9]))?(?<! )"
    rf"|(?:{_NUMBER} ?(?:{_UNSPACED_SCALE}){{1,3}}(?:[ 零](?=[0-9]))?){{1,6}}(?:{_NUMBER})?"
    rf"|(?<![^\s*]){_any_of(word for word, _ in _BEFORE)} {_NUMBER})"
)
"""The pattern for a number with scale words. It has no capturing groups."""
_STARTS = {word.partition(" ")[0][:3] for word in _POWERS} | set("kmb")
_NEXT_LETTERS = re.compile(r"[0-9]\s?([a-z]{1,3})")
_TERM = re.compile(rf"({_NUMBER})|{_any_of(_POWERS)}")
_NOTATIONS = [
    re.compile(rf"(0|[1-9][0-9]*|[1-9][0-9]{{0,2}}(?:{groups}))(?:{point}([0-9]+))?")
    for groups, point in (
        (r"(?:[,'\s][0-9]{3})+|(?:,[0-9]{2})+,[0-9]{3}", r"\."),
        (r"(?:[.'\s][0-9]{3})+", ","),
    )
]
_SIGNS: dict[str, str] = {"$": "dollar", "€": "euro", "£": "lb", "¥": "yen", **WORDS["currencies"]}
_SIGN = _any_of(_SIGNS)
_MARKUP = re.compile(r"\\(?:text[a-z]{0,2}|mathrm|mbox)\s*\{([^{}]*)\}|\\[,;: ]|~")
_AMOUNT = re.compile(
    rf"([-+]?)(?:[A-Z]{{0,2}}({_SIGN}) ?|(Rs|USD|EUR|GBP|INR|CHF)\.? ?)?(?>({SCALED})\.?|({_NUMBER}))"
    rf"( ?)({_SIGN}|%|° ?[CF]?|(?:(?>{_LETTER}+)(?:\^[23])?\.?[ /']?){{0,4}})"
)
_NOT_A_UNIT = re.compile("(?i)" + "|".join(WORDS["amounts"]["not_units"]))
_MAX_CHARACTERS = 100


class Amount(NamedTuple):
    """A number with an optional unit."""

    values: tuple[Decimal, ...]
    """The possible values, starting with the English reading. "70.000" can be 70 or 70000."""
    unit: str
    """The unit, or "" if there is none. Words that are not a known unit have the prefix `UNKNOWN`."""
    is_scaled: bool

    @property
    def latex(self) -> str:
        """The first value with its known unit, in a notation that math-verify reads."""
        unit = "" if self.unit.startswith(UNKNOWN) else self.unit
        return f"{self.values[0]:f} {unit}".strip()

    def counts_other_things(self, other: Amount) -> bool:
        """Return whether two amounts have different units, of which one is unknown and so cannot be converted."""
        units = {self.unit, other.unit} - {""}
        return len(units) > 1 and any(unit.startswith(UNKNOWN) for unit in units)


@lru_cache(maxsize=4096)
def read_amount(answer: str) -> Amount | None:
    r"""Parse a whole answer as one amount, or return None if it is anything else.

    Example:
        >>> read_amount(r"2{,}5\text{ Mio. Euro}").latex, read_amount("7万ドル").latex, read_amount("5 or more")
        ('2500000 euro', '70000', None)
    """
    if len(answer) > _MAX_CHARACTERS:
        return None
    text = spell_out_unit(to_halfwidth(answer).replace("−", "-"))
    text = re.sub(r"\{([.,23])\}|\\([$%])", r"\1\2", text)
    text = _MARKUP.sub(lambda found: f" {found[1] or ''}", text).replace("²", "^2").replace("³", "^3")
    text = re.sub(r" (?=[\uac00-\ud7af])", "", " ".join(text.split()))
    if (found := _AMOUNT.fullmatch(text)) is None:
        return None
    if is_product(text) or has_false_scale(text):
        return None
    sign, currency, code, scaled, number, space, words = found.groups("")
    values = _readings(number) if number else () if (value := scaled_value(scaled)) is None else (value,)
    if not values or (unit := _unit(words, space)) is None:
        return None
    values = tuple(one.copy_negate() if sign == "-" else one for one in values)
    return Amount(values, _unit(currency or code, " ") or unit, bool(scaled))


def has_value_in_words(answer: str) -> bool:
    """Return whether the words after a number change its value, as in "2 thirds". math-verify would ignore them."""
    _, unit = split_unit(answer)
    return unit.startswith(UNKNOWN) and _NOT_A_UNIT.search(unit.removeprefix(UNKNOWN).strip()) is not None


def may_be_scaled(text: str) -> bool:
    """Return False if an ASCII text has no scale word. This is much faster than a search with `SCALED`."""
    text = text.lower()
    has_prefix = any(word in text for word, _ in _BEFORE)
    return has_prefix or not text.isascii() or not _STARTS.isdisjoint(_NEXT_LETTERS.findall(text))


def scaled_value(text: str) -> Decimal | None:
    """Return the value of a text that matches `SCALED`, or None if it is ambiguous, as "1.500 millones" is."""
    terms = list(_TERM.finditer(text.lower()))
    parts: list[tuple[Decimal, int]] = []  # Each part has a value and the power of its last scale word.
    for term in terms if terms[0][1] else reversed(terms):
        if term[1]:
            if len(readings := _readings(term[1])) != 1 and not (readings and _UNSPACED.search(text)):
                return None
            parts.append((readings[0], 0))
            continue
        value, power = parts.pop()[0], _POWERS[term[0]]
        while parts and parts[-1][1] < power:
            value += parts.pop()[0]
        parts.append((value.scaleb(power), power))
    is_clipped = re.search(r"[^零 0-9][0-9]\Z", text)  # In speech, "3万5" is 35000.
    if is_clipped or any(value >= 10**power for (_, power), (value, _) in pairwise(parts)):
        return None
    return sum((value for value, _ in parts), Decimal()).normalize()


def _readings(number: str) -> tuple[Decimal, ...]:
    """Return a number's values with a decimal point and with a decimal comma. "70,000" is never 70."""
    found = [one for notation in _NOTATIONS if (one := notation.fullmatch(number))]
    values = [Decimal(f"{re.sub('[^0-9]', '', one[1])}.{one[2] or ''}") for one in found]
    return tuple(dict.fromkeys(values[:1] if "," in number and number.endswith("0") else values))


def _unit(words: str, space: str) -> str | None:
    """Return the unit that follows a number and `space`, or None if the words may change the number's value."""
    if not words or words[0] in "%°" or words in _SIGNS:
        return _SIGNS.get(words, words)
    if words == "percent":
        return "%"
    if _NOT_A_UNIT.search(words):
        return None
    if (known := canonical_unit(words)) and (space or len(words) > 1 or not words.isascii()):
        return words if words.isascii() and len(words) <= 3 else known  # Case tells "mW" from "MW".
    has_prefix = len(words) > 2 and re.fullmatch(PREFIXED, words)
    if has_prefix or split_unit(f"1{space}{words}")[1][:1] not in ("", UNKNOWN):
        return words
    is_variable = re.match(r"[A-Za-zα-ω]{1,2}(?:[\^/]|\Z)|[A-Za-z] " if space else "[A-Za-zα-ω]", words)
    return None if is_variable else f"{UNKNOWN} {words.casefold().removesuffix('s')}"
