r"""Parses an answer into its structure, such as a list or an equation, and compares two parsed answers.

A parsed answer is called a `Reading`. The recognized structures are words, numbers with units, lists, tuples, sets,
intervals, matrices and equations. Any other answer is kept as a LaTeX expression. The caller supplies the function that
compares such expressions, as `Rules.ask`.

Words are detected first. A LaTeX parser would read a word as a product of letters, so "listen" would equal "silent".

Equality is symmetric if the caller's function is symmetric. Equality is not transitive: "x = 3" and "y = 3" both equal
"3", but not each other. Units, percentages and approximations such as `10/3 \approx 3.33` also break transitivity.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from operator import attrgetter

from .exact_numbers import Number, numbers_equal, read_number
from .spelling import RELATIONS, SEPARATORS, respell, split, split_enclosing_brackets, top_level, trim_answer
from .units import split_unit, units_contradict

# ---- Words and multiple-choice letters

_WORD = re.compile(r"[A-Za-z]{3}|[^\W\d_a-zA-Z\u0370-\u03ff]")
_LETTERS_ALONE = re.compile(r"[A-Za-z ]+")
_CONNECTIVE = re.compile(r"(?<![A-Za-z])(?:and|or)(?![A-Za-z])")
_MATHEMATICAL = re.compile(r"[0-9=+*/^_<>|\\&]")
_TEXT = re.compile(r"\\text\{((?:[^{}]|\{[^{}]*\})*)\}")
_ENVIRONMENT = re.compile(r"\\(?:begin|end|operatorname)\s*\{[^{}]*\}")
_LONG_WORD = re.compile(r"(?<![A-Za-z\\])(?!prime(?![A-Za-z]))[A-Za-z]{4}|[^\W\d_a-zA-Z\u0370-\u03ff]")
_FIGURE = re.compile(r"\\(?:angle|triangle|overrightarrow|widehat)\s*\{?\s*[A-Z]{2,}\s*\}?")
_IGNORED = re.compile(r"""(?<![0-9])[.,]|[.,](?![0-9])|[\s;:!?"'`{}$~]+|\\(?![A-Za-z])|\\text(?![A-Za-z])""")
_SPACE = re.compile(r"\s+")
_ARTICLE = re.compile(
    r"\A(?!a(?: (?:positive|negative|plus|minus|major|minor|sharp|flat|natural))+\Z)(?:an?|the) (?=\w)"
)
"""Matches a leading article. The "A" of a blood type, a grade or a musical key is a name."""
_CHOICE = re.compile(r"(?:\\text\{\s*)?(?:(?:option|choice)\s+)?\(?\s*([A-Ja-j])\s*\)?[.:)]*\s*\}?", re.IGNORECASE)
_CHOICE_AND_CONTENT = re.compile(
    r"(?:\\text\{\s*\(([A-J])\)[.:]?\s*\}\s*|\(([A-J])\)[.:]?\s+|([A-J])[.)]\s+)"
    r"(?!and |or |\\(?:text\{\s*(?:and|or)|cdot|times|cup|cap|in|le|ge)(?![A-Za-z]))(?=[0-9A-Za-z\\$-])"
)


def is_words(text: str) -> bool:
    r"""Return whether an answer consists only of words. The answer must already be normalized by `spelling.respell`.

    Example:
        >>> [is_words(text) for text in ("listen", r"\text{no solution}", "Alice and Bob")]
        [True, True, True]
        >>> [is_words(text) for text in ("xy", "at least 5", r"\sin x", "A and C")]
        [False, False, False, False]
    """
    bare = _CONNECTIVE.sub(" ", _TEXT.sub(r"\1", text))
    if _LETTERS_ALONE.fullmatch(bare) and len(bare) - bare.count(" ") >= 5:
        return True
    return _WORD.search(bare) is not None and not _MATHEMATICAL.search(bare)


def has_words(text: str) -> bool:
    r"""Return whether an answer contains a word, or the name of a geometric figure such as "angle ABC".

    The caller must remove any unit first. A word needs at least four letters here, because three letters may be a
    product of variables.

    Example:
        >>> [has_words(text) for text in ("at least 5", r"\angle ABC", r"\sin x", "2abc")]
        [True, True, False, False]
    """
    return _FIGURE.fullmatch(text) is not None or _LONG_WORD.search(_ENVIRONMENT.sub(" ", text)) is not None


def words_key(text: str) -> str:
    r"""Normalize words for comparison by removing case, punctuation, fonts and a leading article. Decimal points stay.

    Example:
        >>> words_key(r"\text{An ellipse.}"), words_key('No  "Solution"'), words_key(r"at least $3.5$")
        ('ellipse', 'no solution', 'at least 3.5')
    """
    key = _SPACE.sub(" ", _IGNORED.sub(" ", text)).strip().casefold()
    return without_article(key)


def without_article(words: str) -> str:
    """Remove the lowercase article with which a phrase begins."""
    return _ARTICLE.sub("", words)


def choice_letter(text: str) -> str | None:
    r"""Return the letter of a multiple-choice answer, ignoring any option text after it. Return None for other answers.

    Example:
        >>> [choice_letter(text) for text in ("(B)", "B.", r"\text{(B)} 12", "D. 12", "option C", "(B) + 1", "B2")]
        ['B', 'B', 'B', 'D', 'C', None, None]
    """
    if match := _CHOICE.fullmatch(text):
        return match.group(1)
    if match := _CHOICE_AND_CONTENT.match(text):
        return match.group(1) or match.group(2) or match.group(3)
    return None


# ---- Rewriting notation that the LaTeX parser misreads: the imaginary unit, degrees, inequality chains and fonts

_TEXT_LETTER = re.compile(r"\\(?:text|mathrm)\{\s*([A-Za-z])\s*\}")
_INDEXED_I = re.compile(r"(?<![A-Za-z\\])([A-Za-z]{0,2})[iI](?=\s*_)")
_LETTERS = re.compile(r"\\[A-Za-z]+|(?<![A-Za-z\\])[A-Za-z]+")
_INDEX = re.compile(r"\\(?:sum|prod|lim|int)(?![A-Za-z])|_\s*\{?\s*i(?![A-Za-z])|\\(?:vec|hat)\b")
_DEGREES = re.compile(r"([0-9]+(?:\.[0-9]+)?)\s*\^\s*\\circ(?![A-Za-z])")
_DEGREE = re.compile(r"\^\s*\\circ(?![A-Za-z])")
_TURNED = {">": "<", r"\ge": r"\le"}


def expression_latex(text: str) -> str:
    r"""Rewrite notation that the LaTeX parser would misread: the imaginary unit, degrees and chains of ">".

    Example:
        >>> expression_latex("a+bi"), expression_latex(r"\sin 30^\circ"), expression_latex("2 > x > 1")
        ('a+bI', '\\sin \\frac{30\\pi}{180}', '1 < x < 2')
    """
    text = _TEXT_LETTER.sub(r"\1", text)
    if "circ" in text:
        text = _DEGREE.sub("", _DEGREES.sub(r"\\frac{\1\\pi}{180}", text))
    if "_" in text:
        text = _INDEXED_I.sub(r"\1\\iota ", text)  # An indexed i is a variable. The parser would drop the index.
    if "i" in text and not _INDEX.search(text):
        text = _LETTERS.sub(_replace_imaginary_unit, text)
    return _reverse_inequalities(text) if ">" in text or r"\ge" in text else text


def _replace_imaginary_unit(match: re.Match[str]) -> str:
    letters = match.group()
    if letters[0] == "\\" or len(letters) > 3:
        return letters
    is_raised = letters[-1] == "i" and match.string[match.end() :].lstrip().startswith("^")
    return letters[:-1].replace("i", "I") + "(I)" if is_raised else letters.replace("i", "I")


def _reverse_inequalities(text: str) -> str:
    """Reverse a chain of "greater than" relations: `2 > x > 1` becomes `1 < x < 2`. Other text is unchanged."""
    relations = [found for found in top_level(text) if found[0] in RELATIONS or found[0] in (",", ";", "or", "and")]
    if not relations or any(token not in _TURNED for token, _, _ in relations):
        return text
    parts, start = [], 0
    for _, begin, end in relations:
        parts.append(text[start:begin].strip())
        start = end
    parts.append(text[start:].strip())
    turned = parts[-1]
    for part, (token, _, _) in zip(reversed(parts[:-1]), reversed(relations), strict=True):
        turned += f" {_TURNED[token]} {part}"
    return turned


# ---- Parsing

MAX_ITEMS = 64
"""A list, set or matrix with more items than this is treated as a plain expression."""
_MAX_LEVEL = 8
"""The maximum nesting depth of lists, tuples and sets. Anything deeper is treated as a plain expression."""


class Kind(StrEnum):
    """The structural type of an answer."""

    WORDS = "words"
    NUMBER = "number"
    EXPRESSION = "expression"
    LIST = "list"
    """Values without brackets, such as "1, 2". Their order does not matter."""
    SET = "set"
    UNION = "union"
    TUPLE = "tuple"
    """An ordered sequence: (a, b), <a, b>, [a, b, c] or a row or column vector. (a, b) may also be an open interval."""
    INTERVAL = "interval"
    """An interval with at least one closed end."""
    MATRIX = "matrix"
    EQUATION = "equation"
    """An equation that assigns a value to a variable or to a sum, such as "x = 3" or "m + n = 33"."""
    RESIDUE = "residue"
    r"""A value in modular arithmetic, such as `3 \pmod 7`."""
    RATIO = "ratio"


@dataclass(frozen=True, slots=True)
class Reading:
    """The parsed structure of one answer."""

    kind: Kind
    text: str
    """The whole answer as LaTeX for the parser. An answer in words is stored without case and punctuation."""
    items: tuple[Reading, ...] = ()
    """The parsed parts of a compound answer.

    - For a list, tuple or set, the parts are its elements.
    - For a matrix, the parts are its rows.
    - For an equation such as "x = 3", the only part is the right-hand side.
    - For "3 mod 7", the parts are the value 3 and the modulus 7.
    """
    name: str = ""
    """For an equation, its left-hand side. For an interval, its two brackets, such as "[)"."""
    number: Number | None = None
    unit: str = ""
    """The canonical name of the answer's unit, such as "cm^2", or "" if there is no unit."""
    rounded: Number | None = None
    r"""The approximation that the answer itself states, such as 3.46 in `2\sqrt{3} \approx 3.46`."""


_DIGITS = re.compile(r"-?[0-9]{1,1000}(?:\.[0-9]{1,100})?")
_NAME = re.compile(
    r"\\?[A-Za-z]+(?:_(?:\{\w+\}|\w))*"
    r"|(?:[A-Za-z]|\\text\{[A-Za-z]+\})(?:_(?:\{\w+\}|\w))*(?:\^\{-1\})?\s*\(-?[^()=+*/-]*\)"
    r"|\(\s*[A-Za-z](?:_(?:\{\w+\}|\w))?(?:\s*,\s*[A-Za-z](?:_(?:\{\w+\}|\w))?)+\s*\)"
    r"|\\frac\{d[A-Za-z]\}\{d[A-Za-z]\}|\\(?:overline|text|vec|hat|bar)\{[^{}]*\}|\|?[A-Z]{2}\|?"
    r"|[A-Za-z]\s*/\s*[A-Za-z]|\\frac\{[A-Za-z]\}\{[A-Za-z]\}|(?:m\s*)?\\angle\s*[A-Z]{1,3}"
)
_SUM_OF_NAMES = re.compile(r"[0-9]*\s*[A-Za-z](?:\s*[-+]\s*[0-9]*\s*[A-Za-z])+")
_CONSTANT = re.compile(
    r"(?!e$)(?:[-+*/^!()\[\]{}0-9.\s]|e(?![A-Za-z_])"
    r"|\\(?:pi|sqrt|frac|cdot|times|binom|ln|log|exp|(?:arc)?(?:sin|cos|tan))(?![A-Za-z]))+"
)
"""Matches an expression without variables. A lone "e" is excluded, because it is more likely to be a variable."""
_LETTER = re.compile(r"(?<![A-Za-z\\])[A-Za-z]")
_MODULUS = re.compile(r"\(?\s*\\(?:pmod|bmod|mod)(?![A-Za-z])\s*(?:\{([^{}]*)\}|([0-9A-Za-z]+))\s*\)?$")
_RATIO = re.compile(r"[0-9]{1,9}(?:\s*:\s*[0-9]{1,9})+")
_TO = re.compile(r"(?<=[0-9])\s*(?:\\text\{\s*to\s*\}|(?<![A-Za-z])to(?![A-Za-z]))\s*(?=[0-9])")
_MATRIX = re.compile(r"\\begin\{(?:[pbB]?matrix|array)\}(?:\{[^{}]*\})?(.*)\\end\{(?:[pbB]?matrix|array)\}")
_POINT = re.compile(r"[A-Z]\s*(?=\()")
_PLUS_MINUS = re.compile(r"\\(pm|mp)(?![A-Za-z])")
_FULL_HOUR = re.compile(r"([0-9]{1,2}):00")


def read(answer: str) -> Reading:
    r"""Parse any extracted answer into its structure, after normalizing its notation.

    Example:
        >>> read("$(1,\\ 2)$").kind, read(r"x = \pm 2").items[0].kind, read(r"25\text{ cm}^2").unit
        (<Kind.TUPLE: 'tuple'>, <Kind.LIST: 'list'>, 'cm^2')
    """
    if _DIGITS.fullmatch(answer):
        return Reading(Kind.NUMBER, answer, number=read_number(answer))
    return _read(respell(answer), _MAX_LEVEL)


def _read(text: str, level: int) -> Reading:
    text = trim_answer(text)
    text = choice_letter(text) or text
    if is_words(text):
        return Reading(Kind.WORDS, words_key(text))
    if level:
        for reader in (
            _read_residue,
            _read_list,
            _read_equation,
            _read_union,
            _read_plus_minus,
            _read_brackets,
            _read_matrix,
            _read_ratio,
        ):
            found = reader(text, level - 1)
            if found is not None:
                return found
    return _read_value(text, level)


def _read_value(text: str, level: int) -> Reading:
    """Parse a single value: a number, an expression or words, with an optional unit.

    `level` is the remaining recursion depth. At 0, a unit is not split from its value.
    """
    number = read_number(text)
    if number is not None:
        return Reading(Kind.NUMBER, expression_latex(text), number=number)
    value, unit = split_unit(text)
    if value != text and level:
        hour = _FULL_HOUR.fullmatch(value) if unit in ("am", "pm") else None
        reading = _read(hour.group(1) if hour else value, level - 1)
        return replace(reading, unit=unit or reading.unit)
    if has_words(text):
        return Reading(Kind.WORDS, words_key(text))
    return Reading(Kind.EXPRESSION, expression_latex(text))


def _read_residue(text: str, level: int) -> Reading | None:
    match = _MODULUS.search(text)
    if match is None or not text[: match.start()].strip():
        return None
    value = text[: match.start()].rpartition(r"\equiv")[2]
    modulus = match.group(1) or match.group(2) or ""
    return Reading(Kind.RESIDUE, text, (_read(value, level), _read(modulus, level)))


def _read_list(text: str, level: int) -> Reading | None:
    parts = split(text, SEPARATORS)
    if not 2 <= len(parts) <= MAX_ITEMS:
        return None
    return Reading(Kind.LIST, expression_latex(text), _read_members(parts, level))


def _read_members(parts: list[str], level: int) -> tuple[Reading, ...]:
    r"""Parse the elements of a list or set. An element with `\pm` becomes two elements."""
    items = [_read(part, level) for part in parts]
    return tuple(member for item in items for member in (item.items if item.kind is Kind.LIST else (item,)))


def _read_equation(text: str, level: int) -> Reading | None:
    relations = {token for token, _, _ in top_level(text) if token in RELATIONS}
    if relations not in ({"="}, {r"\in"}, {"=", r"\approx"}, {r"\approx"}):
        return None
    parts = split(text, relations)
    if len(parts) < 2:
        return None
    left, right = parts[0], split(text, {"="} if "=" in relations else relations)[-1]
    if relations == {r"\approx"} and _CONSTANT.fullmatch(split_unit(left)[0]):
        exact, rounded = _read(left, level), _read(right, level)
        return replace(exact, rounded=rounded.number, unit=exact.unit or rounded.unit)
    if len(parts) == 2 and "=" in relations and _is_named(right, left) and not _is_named(left, right):
        left, right = right, left
    if not _is_named(left, right):
        return _read(right, level) if not _LETTER.search(left) else None
    name = re.sub(r"[\s{}]", "", left).casefold()
    return Reading(Kind.EQUATION, expression_latex(text), (_read(right, level),), name)


def _is_named(left: str, right: str) -> bool:
    """Return whether the left side of an equation is just a name for the right side, as in "x = 3" or "m + n = 33"."""
    if _NAME.fullmatch(left):
        return True
    return _SUM_OF_NAMES.fullmatch(left) is not None and read_number(right) is not None


def _read_union(text: str, level: int) -> Reading | None:
    parts = split(text, {r"\cup"})
    if not 2 <= len(parts) <= MAX_ITEMS:
        return None
    return Reading(Kind.UNION, expression_latex(text), tuple(_read(part, level) for part in parts))


def _read_plus_minus(text: str, level: int) -> Reading | None:
    if not 1 <= len(_PLUS_MINUS.findall(text)) <= 4 or text.startswith(r"\{"):
        return None
    upper = _PLUS_MINUS.sub(lambda sign: "+" if sign.group(1) == "pm" else "-", text)
    lower = _PLUS_MINUS.sub(lambda sign: "-" if sign.group(1) == "pm" else "+", text)
    return Reading(Kind.LIST, expression_latex(text), (_read(upper, level), _read(lower, level)))


def _read_brackets(text: str, level: int) -> Reading | None:
    point = _POINT.match(text)
    group = split_enclosing_brackets(text[point.end() :] if point else text)
    if group is None:
        return None
    opening, content, closing = group
    pair = opening + closing
    if pair == r"\{\}" and (condition := _set_builder_condition(content)):
        return _read(condition, level)
    parts = split(content, {",", ";"})
    if not 1 <= len(parts) <= MAX_ITEMS or (point and len(parts) == 1):
        return None
    if len(parts) == 1:
        return _read(content, level) if pair in ("()", r"\{\}") or read_number(content) else None
    items = tuple(_read(part, level) for part in parts)
    latex = expression_latex(text)
    if pair == r"\{\}":
        return Reading(Kind.SET, latex, _read_members(parts, level))
    if pair == "[]" and all(part.startswith("[") for part in parts):
        return Reading(Kind.MATRIX, latex, tuple(Reading(Kind.TUPLE, "", row.items) for row in items))
    if pair in ("()", r"\langle\rangle") or (pair == "[]" and len(items) > 2):
        return Reading(Kind.TUPLE, latex, items)
    return Reading(Kind.INTERVAL, latex, items, pair) if len(items) == 2 and pair in ("[]", "[)", "(]") else None


def _set_builder_condition(content: str) -> str | None:
    """Return the condition of set-builder notation: "x | x > 0" gives " x > 0". Return None for other text."""
    for token, begin, end in top_level(content):
        if token in (r"\mid", r"\vert", ":", "|"):
            left = content[:begin].replace(r"\in", "").replace(r"\mathbb{R}", "").strip()
            return content[end:] if _NAME.fullmatch(left) else None
    return None


def _read_matrix(text: str, level: int) -> Reading | None:
    group = split_enclosing_brackets(text)
    match = _MATRIX.fullmatch(group[1] if group and group[0] in "([" else text)
    if match is None or r"\begin" in match.group(1):
        return None
    rows = [row for row in match.group(1).split("\\\\") if row.strip()]
    cells = [[_read(cell, level) for cell in row.split("&")] for row in rows[:MAX_ITEMS]]
    if not cells or len(rows) > MAX_ITEMS or len(cells[0]) > MAX_ITEMS:
        return None
    latex = expression_latex(text)
    if len(cells) == 1 or all(len(row) == 1 for row in cells):
        return Reading(Kind.TUPLE, latex, tuple(cell for row in cells for cell in row))
    return Reading(Kind.MATRIX, latex, tuple(Reading(Kind.TUPLE, "", tuple(row)) for row in cells))


def _read_ratio(text: str, level: int) -> Reading | None:
    text = _TO.sub(":", text)
    if not _RATIO.fullmatch(text):
        return None
    return Reading(Kind.RATIO, text, tuple(_read(part, 0) for part in text.split(":")))


# ---- Comparison

_UNORDERED = frozenset({Kind.LIST, Kind.SET, Kind.UNION})
_SETS = frozenset({Kind.TUPLE, Kind.INTERVAL, Kind.UNION, Kind.SET, Kind.LIST})
_SET_SIGNS = ("<", r"\le", r"\ge", ">", r"\ne", "=", r"\mathbb", r"\setminus", r"\cap", r"\cup", "|", r"\emptyset")


@dataclass(frozen=True, slots=True)
class Rules:
    """The settings for comparing two parsed answers, and the function that compares LaTeX expressions in them."""

    ask: Callable[[str, str], bool]
    """Returns whether two LaTeX expressions are equal."""
    strict: bool
    """Whether sets are distinguished from tuples."""
    float_rounding: int
    """The number of decimal places to which two numbers must agree."""


def same(first: Reading, second: Reading, rules: Rules) -> bool:
    """Return whether two parsed answers are equal, comparing structures recursively."""
    if units_contradict(_unit(first), _unit(second)):
        return False
    if _rounds_to(first, second) or _rounds_to(second, first):
        return True
    first, second = sorted((first, second), key=attrgetter("kind"))
    if first.kind is second.kind:
        return _same_kind(first, second, rules)
    kinds = {first.kind, second.kind}
    if Kind.WORDS in kinds:
        return words_key(first.text) == words_key(second.text) and not first.unit and not second.unit
    if Kind.EQUATION in kinds:
        equation, other = (first, second) if first.kind is Kind.EQUATION else (second, first)
        return _equals_equation(equation, other, rules)
    if Kind.RESIDUE in kinds:
        residue, other = (first, second) if first.kind is Kind.RESIDUE else (second, first)
        return same(residue.items[0], other, rules)
    if Kind.RATIO in kinds:
        ratio, other = (first, second) if first.kind is Kind.RATIO else (second, first)
        return _equals_ratio(ratio, other, rules)
    if kinds <= _SETS | {Kind.MATRIX}:
        return _same_collection(first, second, rules)
    if kinds & (_SETS | {Kind.MATRIX}):
        other = second if first.kind in _SETS or first.kind is Kind.MATRIX else first
        is_set = other.kind is Kind.EXPRESSION and any(sign in other.text for sign in _SET_SIGNS)
        return is_set and rules.ask(first.text, second.text)
    return _is_relation(first) == _is_relation(second) and rules.ask(first.text, second.text)


def _rounds_to(exact: Reading, decimal: Reading) -> bool:
    return exact.rounded is not None and exact.rounded == decimal.number


def _is_relation(reading: Reading) -> bool:
    return reading.kind is Kind.EXPRESSION and any(token in RELATIONS for token, _, _ in top_level(reading.text))


def _unit(reading: Reading) -> str:
    return reading.unit or ("percent" if reading.number and reading.number.is_percent else "")


def _same_kind(first: Reading, second: Reading, rules: Rules) -> bool:
    if first.kind is Kind.WORDS:
        return first.text == second.text
    if first.number is not None and second.number is not None:
        return numbers_equal(first.number, second.number, rules.float_rounding)
    if first.kind is Kind.EQUATION:
        if first.name == second.name:
            return same(first.items[0], second.items[0], rules)
        return rules.ask(first.text, second.text)
    if first.kind is Kind.INTERVAL and first.name != second.name:
        return False
    if first.kind is Kind.RATIO:
        return _same_ratio(first, second)
    if first.kind is Kind.RESIDUE:
        return _same_residue(first, second, rules)
    if first.kind in _UNORDERED:
        return _same_in_any_order(_distinct(first), _distinct(second), rules)
    if first.items:
        return _same_in_order(first.items, second.items, rules)
    return _is_relation(first) == _is_relation(second) and rules.ask(first.text, second.text)


def _same_collection(first: Reading, second: Reading, rules: Rules) -> bool:
    """Return whether two answers of different types, such as the list "1, 2" and the tuple "(1, 2)", are equal."""
    kinds = {first.kind, second.kind}
    if Kind.MATRIX in kinds or (Kind.INTERVAL in kinds and Kind.UNION not in kinds):
        return False
    if kinds == {Kind.LIST, Kind.TUPLE}:
        return _same_in_order(first.items, second.items, rules)
    if kinds == {Kind.SET, Kind.TUPLE}:
        return not rules.strict and _same_in_any_order(first.items, second.items, rules)
    if Kind.UNION in kinds and not kinds & {Kind.LIST}:
        return rules.ask(first.text, second.text)
    return _same_in_any_order(_distinct(first), _distinct(second), rules)


def _distinct(reading: Reading) -> Sequence[Reading]:
    """Return the elements of a collection. For a set, elements with the same text are returned only once."""
    return list({item.text: item for item in reading.items}.values()) if reading.kind is Kind.SET else reading.items


def _same_in_order(first: Sequence[Reading], second: Sequence[Reading], rules: Rules) -> bool:
    return len(first) == len(second) and all(same(a, b, rules) for a, b in zip(first, second, strict=True))


def _same_in_any_order(first: Sequence[Reading], second: Sequence[Reading], rules: Rules) -> bool:
    """Return whether two collections can be matched one to one in any order. Identical elements are paired first."""
    if len(first) != len(second):
        return False
    left = list(second)
    rest = []
    for item in first:
        twin = next((other for other in left if other == item), None)
        if twin is None:
            rest.append(item)
        else:
            left.remove(twin)
    for item in rest:
        partner = next((other for other in left if same(item, other, rules)), None)
        if partner is None:
            return False
        left.remove(partner)
    return True


def _equals_equation(equation: Reading, other: Reading, rules: Rules) -> bool:
    """Return whether an equation such as "x = 3" equals an answer of another kind, such as "3".

    Normally only the right-hand side of the equation is compared. If the other answer is itself an equation or
    inequality, the whole equation is compared.
    """
    if _is_relation(other):
        return rules.ask(equation.text, other.text)
    return same(equation.items[0], other, rules)


def _equals_ratio(ratio: Reading, other: Reading, rules: Rules) -> bool:
    if len(ratio.items) != 2 or other.kind not in (Kind.NUMBER, Kind.EXPRESSION):
        return False
    above, below = (item.number for item in ratio.items)
    assert above is not None and below is not None
    if not below.value:
        return False
    if other.number is not None:
        value = replace(above, value=above.value / below.value)
        return numbers_equal(value, other.number, rules.float_rounding)
    return rules.ask(rf"\frac{{{above.value}}}{{{below.value}}}", other.text)


def _same_ratio(first: Reading, second: Reading) -> bool:
    """Return whether two ratios are proportional, such as 1:2 and 2:4.

    If both look like times of day, such as 10:15 and 2:03, their numbers must be identical.
    """
    if len(first.items) != len(second.items):
        return False
    values = [[item.number.value for item in reading.items if item.number] for reading in (first, second)]
    if all(_is_time(reading) for reading in (first, second)):
        return values[0] == values[1]
    scales = [max(numbers) for numbers in values]
    return all(scales) and [number * scales[1] for number in values[0]] == [number * scales[0] for number in values[1]]


def _is_time(reading: Reading) -> bool:
    hours, _, minutes = reading.text.partition(":")
    return len(minutes.strip()) == 2 and minutes.strip() < "60" and len(hours.strip()) <= 2


def _same_residue(first: Reading, second: Reading, rules: Rules) -> bool:
    if not same(first.items[1], second.items[1], rules):
        return False
    one, other, modulus = first.items[0].number, second.items[0].number, first.items[1].number
    if one and other and modulus and modulus.value:
        return (one.value - other.value) % modulus.value == 0
    return same(first.items[0], second.items[0], rules)
