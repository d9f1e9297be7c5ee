"""Rewrites answers into one standard notation before they are parsed and compared.

The rewriting translates the number formats and units of other languages. It also removes side conditions such as
"for any integer k". Ambiguous text is left unchanged. For example, "34,15" may be a list or a decimal, and
`alternative_reading` returns the decimal.

An amount with a unit can be converted to another unit, but a bare number cannot. "3 hours" therefore equals
"180 minutes" and "3", but not "180".

Add support for a new notation to this module. Do not add it to the parser in the `reading` module, because stored runs
rely on that parser's results staying the same.
"""

from __future__ import annotations

import re
from collections import Counter
from dataclasses import dataclass
from fractions import Fraction
from functools import lru_cache

from .exact_numbers import read_number
from .mathematics import read_cached
from .reading import Kind, Reading, has_words
from .spelling import MATH, respell, split, to_halfwidth
from .units import PREFIXED, WORDS, canonical_unit, spell_out_unit

# ---- International number formats and rows of numbers

_SIGN = "[-+\u2212]?"
_HEX_OR_BINARY = re.compile(r"0(?:[xX][0-9A-Fa-f]{1,64}|[bB][01]{1,256})")
_GERMAN = re.compile(
    r"(?<![0-9.,])[0-9]{1,3}(?:\.[0-9]{3})+(?:,[0-9]+|(?<=\.[0-9]{3}\.[0-9]{3}))(?![0-9.,])"
    r"|(?<![0-9.,])[0-9]{1,3}(?:[ \u00a0\u202f][0-9]{3})+,[0-9]+(?![0-9.,])"
)
_COMMAS = re.compile(r"(?<![0-9.,])[0-9]+(?:,[0-9]+)+(?![0-9,])")
_LIST_OR_NUMBER = re.compile(rf"{_SIGN}[0-9]+(?:,[0-9]+)+(?:\s+[A-Za-z ]+)?")
_INDIAN = re.compile(r"[1-9][0-9]?(?:,[0-9]{2})+,[0-9]{3}")
_INDIAN_WORDS = re.compile(r"(?<=[0-9])\s*(lakh|crore)s?(?![a-z])")
_DECIMAL = re.compile(r"(?:0,[0-9]+|[0-9]+,(?:[0-9]{1,2}|[0-9]{4,}))")
_CURRENCY_SIGN = r"\\?[$\u20ac\u00a3\u00a5]"
_AMOUNT = re.compile(
    rf"{_SIGN}\s*(?:{_CURRENCY_SIGN}\s*{_SIGN}[0-9,]+|[0-9,]+\s*"
    rf"(?:\\?%|{_CURRENCY_SIGN}|\u00b0|\^\s*\{{?\\circ|\u00d7|\\times|(?:\\(?:text|mathrm)\{{\s*)?(?P<word>(?<=[\s{{])[A-Za-z]+|[A-Za-z]{{2,}})))"
    r"(?:[^0-9,;=]|10(?=\s*\^)|\^\s*\{?-?[0-9]+)*"
)
"""Matches a number with commas and a unit or currency, such as "71,00 Euro".

The unit shows that the text is one number and not a comma-separated list.
"""
_BLANK = r"(?:\s|\\[ ,;:]|~|\\q?quad(?![A-Za-z]))+"
_ROW = re.compile(
    rf"(?:(?<=[(\[,;=])|(?<=\\\{{)|\A)\s*((?:{_SIGN}[0-9]+(?:\.[0-9]+)?{_BLANK})+{_SIGN}[0-9]+(?:\.[0-9]+)?"
    rf"|(?:[A-Z]{_BLANK}){{2,}}[A-Z])\s*(?=[)\],;]|\\(?:\}}|right)|\Z)"
)
_BLANKS = re.compile(_BLANK)
_SPACED_THOUSANDS = re.compile(rf"{_SIGN}[1-9][0-9]{{0,2}}(?: [0-9]{{3}})+(?:\.[0-9]+)?")
_OPENING, _CLOSING = ("(", "[", "{"), (")", "]", "\\")
_SPACED_LETTER = re.compile(r"(?<=[0-9)}])\s+(?=[A-Za-z]\Z)")


def normalize_numerals(text: str) -> str:
    """Convert numbers to English notation, and space-separated rows of numbers to tuples.

    Example:
        >>> normalize_numerals("1.234,50"), normalize_numerals("1,25,000"), normalize_numerals("71,00 Euro")
        ('1234.50', '125000', '71.00 Euro')
        >>> normalize_numerals("3 1 2")
        '(3, 1, 2)'
        >>> normalize_numerals("[3 1 2]")
        '[3, 1, 2]'
        >>> normalize_numerals("12 500")
        '12 500'
        >>> normalize_numerals("3,5")
        '3,5'
    """
    if _HEX_OR_BINARY.fullmatch(text):
        return str(int(text, 0))
    text = _GERMAN.sub(lambda number: re.sub(r"[.\s]", "", number[0]).replace(",", "."), text)
    if "," in text:
        amount = _AMOUNT.fullmatch(text)
        is_amount = amount is not None and (not amount["word"] or canonical_unit(amount["word"]) != "")
        text = _COMMAS.sub(lambda number: _to_english_notation(number[0], is_amount), text)
    return _ROW.sub(
        _row_to_tuple, _INDIAN_WORDS.sub(lambda word: rf" \cdot 10^{{{5 if word[1] == 'lakh' else 7}}} ", text)
    )


def alternative_reading(text: str) -> str | None:
    """Return the second interpretation of an ambiguous answer, or None if it is unambiguous.

    "34,15" can be a list or a decimal number. "100 200" can be one number or a pair. In "2 L", the L can be a unit or a
    variable.

    Example:
        >>> alternative_reading("34,15")
        '34.15'
        >>> alternative_reading("1,25,300")
        '125300'
        >>> alternative_reading("100 200")
        '(100, 200)'
        >>> alternative_reading("2 L")
        '2L'
        >>> alternative_reading("1,234") is None
        True
    """
    if _LIST_OR_NUMBER.fullmatch(text):
        other = _COMMAS.sub(lambda number: _to_english_notation(number[0], True), text)
    elif " 0" not in text and _SPACED_THOUSANDS.fullmatch(text):
        other = f"({text.replace(' ', ', ')})"
    else:
        other = _SPACED_LETTER.sub("", text)
    return None if other == text else other


def _to_english_notation(number: str, is_amount: bool) -> str:
    """Rewrite a number with Indian grouping or a decimal comma: "1,25,000" gives "125000", and "3,05" gives "3.05".

    Text that could be a list, such as "3,5", is unchanged unless `is_amount` says that it has a unit or currency.
    """
    first, *rest = number.split(",")
    if _INDIAN.fullmatch(number):
        return first + "".join(rest) if is_amount or any(part[0] == "0" for part in rest) else number
    if _DECIMAL.fullmatch(number) and (is_amount or (len(rest[0]) > 1 and rest[0][0] == "0")):
        return f"{first}.{rest[0]}"
    return number


def _row_to_tuple(match: re.Match[str]) -> str:
    entries = _BLANKS.sub(" ", match[1])
    if _SPACED_THOUSANDS.fullmatch(entries):
        return match[0]
    row = entries.replace(" ", ", ")
    before, after = match.string[: match.start()][-1:], match.string[match.end() :][:1]
    return row if before in _OPENING and after in _CLOSING else f"({row})"


# ---- Amounts with units

_SIZES = {
    unit: (base, Fraction(size))
    for base, units in WORDS["multiples"].items()
    for unit, size in re.findall(r"(\S+) (\S+)", units)
}
"""Maps each derived unit to its base unit and conversion factor, such as "km" to ("m", 1000)."""
_PREFIXES = {"p": -12, "n": -9, "u": -6, "\u00b5": -6, "\u03bc": -6, "m": -3, "c": -2, "d": -1, "": 0, "h": 2, "k": 3,
             "M": 6, "G": 9, "T": 12}  # fmt: skip
_PREFIXED = re.compile(
    rf"(?<=[0-9)}}\s])\s*(?:\\(?:text|mathrm)\{{\s*)?{PREFIXED}(?:\s*/\s*([A-Za-z]+))?\s*\}}?\.?\s*\Z"
)
"""Matches a trailing unit with an optional SI prefix."""
_NUMBER = re.compile(r"([0-9]+(?:\.[0-9]+)?)")
_NOT_OF_A_NAME = re.compile(r"\\(?:text|mathrm)(?![A-Za-z])|[{}\s,.~]|\\|(?<!\w)(?:and|und|et|y|e|\u0438)(?!\w)")
_MARKS = {"'": "ft", "\u2032": "ft", "''": "in", '"': "in", "\u2033": "in"}


def merge_compound_units(text: str) -> str:
    r"""Convert an amount written in several units to the smallest of them. Other text is unchanged.

    Example:
        >>> merge_compound_units("2 hours and 10 minutes")
        '130 \\text{ min}'
        >>> merge_compound_units("5'6\"")
        '66 \\text{ in}'
        >>> merge_compound_units("3 apples and 2 pears")
        '3 apples and 2 pears'
    """
    if not text[:1].isdigit() or text[-1:].isdigit():
        return text
    parts = _NUMBER.split(text)
    if not 5 <= len(parts) <= 9:
        return text
    names = [_NOT_OF_A_NAME.sub("", part) for part in parts[2::2]]
    units = [_MARKS.get(name) or canonical_unit(name) for name in names]
    if "m" in units and {"h", "s"} & set(units):
        units[units.index("m")] = "min"
    total, last = Fraction(0), ""
    for number, unit in zip(parts[1::2], units, strict=True):
        base, size = _SIZES.get(unit, (unit, Fraction(1)))
        if last:
            last_base, last_size = _SIZES.get(last, (last, Fraction(1)))
            if base != last_base or not Fraction(number) * size < last_size:
                return text
            total *= last_size / size
        elif not unit:
            return text
        total, last = total + Fraction(number), unit
    return rf"{total} \text{{ {last}}}"


def convert_to_base_unit(one: str, other: str) -> tuple[str, str] | None:
    """Convert two amounts in different but compatible units to their base unit, and return the bare values.

    Return None if the units are identical, incompatible or missing.

    Example:
        >>> convert_to_base_unit("3 hours", "180 minutes")
        ('10800', '10800')
        >>> convert_to_base_unit("3 hours", "3") is None
        True
        >>> convert_to_base_unit("3 hours", "5 km") is None
        True
    """
    first, second = _amount(one), _amount(other)
    if first is None or second is None or first.base != second.base or first.size == second.size:
        return None
    return first.in_base(), second.in_base()


@dataclass(frozen=True, slots=True)
class _Amount:
    value: Reading
    size: Fraction
    """The factor that converts the value to base units."""
    base: frozenset[tuple[str, int]]
    """The base units, as (name, exponent) pairs."""

    def in_base(self) -> str:
        if self.value.number is not None:
            return str(self.value.number.value * self.size)
        return rf"\frac{{{self.size.numerator}}}{{{self.size.denominator}}} \cdot ({self.value.text})"


@lru_cache(maxsize=8192)
def _amount(text: str) -> _Amount | None:
    if text.isdigit():
        return None
    if match := _PREFIXED.search(text):
        value, size = read_cached(text[: match.start()]), Fraction(10) ** _PREFIXES[match[1]]
        units = [(match[2], 1), (match[3], -1)] if match[3] else [(match[2], 1)]
    else:
        value, size = read_cached(text), Fraction(1)
        named = [name.partition("^") for name in value.unit.removeprefix("? ").split()]
        units = [(name, int(power or 1)) for name, _, power in named]
    if not units or value.kind not in (Kind.NUMBER, Kind.EXPRESSION):
        return None
    base: Counter[str] = Counter()
    for name, power in units:
        unit = canonical_unit(name) or name
        root, multiple = _SIZES.get(unit, (unit, Fraction(1)))
        base[root] += power
        size *= multiple**power
    return _Amount(value, size, frozenset(base.items()))


# ---- Words

_TIMES = {word: int(zeros) for zeros, words in WORDS["zeros"].items() for word in words.split()}
"""Maps number words of other languages, such as their word for "million", to the exponent of their power of ten."""
_BOUNDS = tuple("以上 以下 以内 未満 未满 이상 이하 미만 초과 больше меньше более менее más".split())
"""Words for "at least", "at most", "within" and "below" in other languages. They must not be removed as units."""
_LETTER = (
    r"[A-Za-z\u00c0-\u00d6\u00d8-\u00f6\u00f8-\u1fff\u200c\u200d\u2c00-\u2dff\u3005-\u3007\u3021-\ud7ff\uf900-\ufdff"
    r"\ufe70-\ufefc]"
)
"""The character class for a letter of any script, including combining marks."""
_FOREIGN = re.compile(r"[^\x00-\u00bf\u0370-\u0385\u0391-\u03a9\u03b1-\u03c9\u03cf-\u03ff\u200c\u200d]")
"""Matches a letter that does not occur in formulas, meaning neither plain Latin nor unaccented Greek."""
_UNIT_AFTER = re.compile(
    rf"(?<=[0-9)}}%])\s*(?:\\(?:text|mathrm)\{{\s*)?({_LETTER}+(?:[ .]+{_LETTER}+)*)"
    r"(?:\^\{?([23])\}?|([\u00b2\u00b3]))?\.?\s*\}?\s*\Z"
)
_ABOUT = re.compile(
    r"\A(?:\u5927?\u7ea6|\u603b?\u5171\u8ba1?|\u043e\u043a\u043e\u043b\u043e|environ|etwa|ca\.)\s*(?=[-0-9$\\])"
)
_CURRENCY = re.compile("([" + "".join(WORDS["currencies"]) + "])")
_OR = re.compile(
    r"(?<=[0-9)}\]])\s*(?:[\u6216\u548c\u4e0e\u53ca\u3068]\u8005?|\u4ee5\u53ca|\u307e\u305f\u306f|\ub610\ub294"
    r"|(?<=\s)(?:ou|oder|und|et|y|o|e|\u0438|\u0438\u043b\u0438)(?=\s))\s*(?=[-+(\\\[0-9$]|[A-Za-z]\s*=)"
)
_DATE = re.compile(r"[0-9]{4}-(?:0[1-9]|1[0-2])-(?:0[1-9]|[12][0-9]|3[01])")
_TEXT_INFINITY = re.compile(r"\\(?:text|mathrm)\{\s*infinity\s*\}", re.IGNORECASE)
_INFINITY = re.compile(r"(?<![A-Za-z\\])(?:inf(?:ty|inity)?|oo)(?![A-Za-z])")
_POSITIVE_INFINITY = re.compile(r"(?<=[,\s])\+\s*\\infty")
_TIMES_TEN = re.compile(r"(?<![A-Za-z0-9.])([0-9]+(?:\.[0-9]+)?)\s*[xX]\s*(?=10\s*[\^\u2070-\u207b\u00b9\u00b2\u00b3])")
_CHOICE = re.compile(r"(?:\\text\{\s*)?\(?([A-J])\)?:\s+[^\s=][^=]*", re.DOTALL)
"""Matches a multiple-choice letter with its text, such as "C: Paris", but not a named curve, "C: x^2 + y^2 = 1"."""
_DOLLAR_COUNTRY = re.compile(r"\A([-+\u2212]?)\s*[A-Z]{1,2}(?=\\?\$\s*[-+\u2212]?[0-9])")
_CURRENCY_CODE = re.compile(r"\A([-+\u2212]?)\s*(Rs|INR|USD|EUR|GBP|CHF)\b\.?\s*([-+\u2212]?[0-9].*)", re.DOTALL)
_PRIMES = re.compile(r"(?<![A-Za-z\\])([A-Za-z])(?:('+)|\^\s*(?:\{((?:\s*\\prime)+)\s*\}|(\\prime)))(?![A-Za-z])")
_PRIME = ("'", r"\prime")
_WORD_AS_INDEX = re.compile(
    r"(?<=[A-Za-z} ])_(?:\{\s*\\(?:text|mathrm)\{\s*(\w+)\s*\}\s*\}|\\(?:text|mathrm)\{\s*(\w+)\s*\})"
)
_CONSTANT_WITH_INDEX = re.compile(
    r"(?<![A-Za-z\\])([A-Za-z]{0,2})(?:\\(?:text|math(?:bf|it|rm)|boldsymbol|bm)\{([eE])\}|([eE]|\\[gG]amma))(?=_)"
)
# The parser would read these names as constants, such as Euler's e. They are replaced with rare symbols that it reads
# as variables.
_LETTERS_FOR_CONSTANTS = {"e": r"\varsigma", "E": r"\omicron", r"\gamma": r"\mho", r"\Gamma": r"\wp"}
FUNCTION_OF_NUMBER = re.compile(
    r"(?<![A-Za-z\\])(sqrt|log|ln|exp|(?:arc)?(?:sin|cos|tan)h?|cot|sec|csc) ?([0-9]+(?:\.[0-9]+)?)"
)
"""Matches a function's name without a backslash before a number, as in "log2"."""
_LOGARITHM_WITH_BASE = re.compile(r"(?<![A-Za-z\\])log([0-9]+)(?= ?\(| [0-9A-Za-z]\b)")
_NEGATIVE_POWER = re.compile(r"\^-([0-9]+)")
_UNION = re.compile(r"(?<=[)\]])\s*U\s*(?=[(\[])")
_SYNONYMS: dict[str, str] = WORDS["synonyms"]
_TEXT = re.compile(r"\\(?:text|mathrm|textrm)\{([^{}]*)\}")
_CONDITION = re.compile(r"[\s,;(]+(?:for|where|with|when)\s+(?=\S)", re.IGNORECASE)
_DOMAIN_CONDITION = re.compile(
    r"(?>(?<![A-Za-z])(?:any|all|every|each|some|arbitrary|real|complex|rational|positive|non-?negative|non-?zero"
    r"|natural|integers?|numbers?|constants?|values?|is|are|an|of|and|in|be|[A-Za-z])(?![A-Za-z])"
    r"|\\(?:in|mathbb|ge|quad)(?![A-Za-z])|[\s,.;(){}0>^+*\u2208\u211d\u2124])++"
)
"""Matches a side condition that only states a variable's domain, such as "any integer k"."""
_MEMBER = re.compile(
    r"[\s,;(]+\\?[A-Za-z]\s*(?:\\in(?![A-Za-z])|\u2208|in\s)\s*(?:\\mathbb\s*\{?[CNQRZ]\}?|[CNQRZ\u2115\u2124\u211d]\b)(?:[_^]\S+)?[\s)]*\Z"
)
_WITHOUT = re.compile(
    r"(?:[a-z]\s*\\in\s*)?(?:\\mathbb\s*\{?R\}?|\u211d)\s*(?:\\setminus|\\backslash|-|\\)\s*\\?\{(.*?)\\?\}\s*\Z|"
    r"(?:all )?reals?(?: numbers?)?(?: x)? (?:except|but|other than|excluding)(?: for)?\s+(?:x\s*=\s*)?(.*)|"
    r"(?:[a-z]\s*\\in\s*\\mathbb\s*\{?R\}?\s*[,:;]\s*)?([a-z])\s*\\ne(?![A-Za-z])\s*(.*)"
)
_AGAIN = re.compile(r"^(?:[a-z]\s*(?:\\ne(?![A-Za-z])|=)\s*)")
_NUMBERED = re.compile(r"(?<![A-Za-z\\])([a-z])_\{?[0-9]\}?\s*=")
_UNITS_AT_END = re.compile(
    r"(?<=[\s})\]])(?:\\(?:text|mathrm)\{\s*)?(?:(?:square|sq\.?|cubic|cu\.?) )?units?(?:\^\{?[23]\}?)?\.?\s*\}?\s*\Z"
)
_FILLER = re.compile(r"(?<![A-Za-z])(?:all|the)\s+", re.IGNORECASE)
_BRACKETS_IN_BRACES = re.compile(r"\{\s*\(([^()]*)\)\s*\}")


def standardize_wording(answer: str) -> str:
    r"""Rewrite an answer in standard notation, translating foreign units and removing side conditions and filler words.

    Example:
        >>> standardize_wording("36\u5e73\u65b9\u5398\u7c73")
        '36\\text{ cm}^2'
        >>> standardize_wording(r"2k, k \in \mathbb{Z}")
        '2k'
        >>> standardize_wording("[0, oo)")
        '[0, \\infty)'
    """
    text = spell_out_unit(to_halfwidth(answer))
    if not text.isascii():
        text = _translate_other_scripts(text)
    elif text.isdigit() or text.isalpha():
        return _SYNONYMS.get(text.casefold(), text)
    if _DATE.fullmatch(date := _TEXT.sub(r"\1", text).strip()):
        return f"date {date}"
    if match := _CHOICE.fullmatch(text):
        return match[1]
    words = _TEXT.sub(r"\1", text).strip(" .").casefold().removeprefix("the ")
    if words in _SYNONYMS:
        return _SYNONYMS[words]
    text = _TEXT_INFINITY.sub(r"\\infty ", text)
    text = FUNCTION_OF_NUMBER.sub(_with_backslash, _LOGARITHM_WITH_BASE.sub(r"\\log_{\1}", text))
    text = normalize_numerals(merge_compound_units(_move_currency_after(text)))
    text = _UNION.sub(r" \\cup ", _NEGATIVE_POWER.sub(r"^{-\1}", text))
    text = _OR.sub(", ", _TIMES_TEN.sub(r"\1 \\times ", text))
    text = _POSITIVE_INFINITY.sub(r"\\infty", _INFINITY.sub(r"\\infty", text))
    text = _UNITS_AT_END.sub("", text).rstrip() or text
    text = _remove_domain_condition(_remove_solution_indices(text))
    if "\\ne" in text or "\\mathbb" in text or "\u211d" in text or "\u2260" in text or "!=" in text or "real" in text:
        text = _exclusions_to_intervals(text) or text
    if has_words(text):
        text = _FILLER.sub("", text) or text
    return _rewrite_variable_names(text) if "_" in text or any(sign in text for sign in _PRIME) else text


def layout_free_key(answer: str) -> str:
    r"""Return an answer's text without layout commands and redundant brackets.

    Answers that are too expensive to evaluate, such as power towers, are compared by this text.

    Example:
        >>> layout_free_key(r"5^{\left(5^5\right)}") == layout_free_key("5^{5^5}")
        True
    """
    text = "".join(respell(answer).split())
    while (shorter := _BRACKETS_IN_BRACES.sub(r"{\1}", text)) != text:
        text = shorter
    return text


def _with_backslash(call: re.Match[str]) -> str:
    name, number = call.groups()
    return rf"\sqrt{{{number}}}" if name == "sqrt" else rf"\{name} {number}"


def _move_currency_after(text: str) -> str:
    """Move a currency code after its number, so that "Rs. 45" reads as 45 Rs. Also shorten "US$45" to "$45"."""
    text = _DOLLAR_COUNTRY.sub(r"\1", text).removesuffix("/-")
    return _CURRENCY_CODE.sub(r"\1\3\\text{ \2}", text)


def _rewrite_variable_names(text: str) -> str:
    r"""Rewrite variables with an index or a prime so that the parser reads them as variable names.

    The letters e, E and `\gamma` are replaced with other symbols, because the parser would treat them as constants even
    if they have an index.

    Example:
        >>> _rewrite_variable_names(r"v_{\text{max}}")
        'v_{max}'
        >>> _rewrite_variable_names("2E_{3}")
        '2\\omicron_{3}'
        >>> _rewrite_variable_names("f''(x)")
        'f_{pp}(x)'
    """
    text = _PRIMES.sub(_prime_to_index, text)
    text = _WORD_AS_INDEX.sub(r"_{\1\2}", text)
    return _CONSTANT_WITH_INDEX.sub(lambda found: found[1] + _LETTERS_FOR_CONSTANTS[found[2] or found[3]], text)


def _prime_to_index(name: re.Match[str]) -> str:
    order = max(name[0].count(sign) for sign in _PRIME)
    return rf"{name[1]}_{{{'p' * order if order > 1 else 'prime'}}}"


def _translate_other_scripts(text: str) -> str:
    text = _ABOUT.sub("", text)
    if currency := _CURRENCY.search(text):
        text = text.replace(currency[1], "").strip() + rf"\text{{ {WORDS['currencies'][currency[1]]}}}"
    unit = _UNIT_AFTER.search(text)
    if unit is None or not _FOREIGN.search(unit[1]) or unit[1].endswith(_BOUNDS):
        return text
    name, power = unit[1], int((unit[2] or unit[3] or "1").replace("\u00b2", "2").replace("\u00b3", "3"))
    for prefix, exponent in WORDS["powers"].items():
        if name.startswith(prefix):
            name, power = name.removeprefix(prefix), exponent
    times = ""
    if not canonical_unit(name):
        for word, zeros in _TIMES.items():
            if name.startswith(word):
                name, times = name.removeprefix(word).strip(" ."), rf" \cdot 10^{{{zeros}}}"
                break
    known = canonical_unit(name)
    tail = rf"\text{{ {known}}}" + (f"^{power}" if power > 1 else "") if known else ""
    return text[: unit.start()] + times + tail


def _remove_solution_indices(text: str) -> str:
    """Remove the indices from numbered solutions: "x_1 = 3, x_2 = -1" becomes "x = 3, x = -1"."""
    names = _NUMBERED.findall(text)
    return _NUMBERED.sub(r"\1 =", text) if len(names) > 1 and len(set(names)) == 1 else text


def _remove_domain_condition(text: str) -> str:
    """Remove a trailing condition that only states a variable's domain: "2k for any integer k" becomes "2k"."""
    flat = _TEXT.sub(r" \1 ", text)
    condition = _CONDITION.search(flat)
    if condition and flat[: condition.start()].strip(" ,;(") and _DOMAIN_CONDITION.fullmatch(flat, condition.end()):
        return flat[: condition.start()].strip()
    member = _MEMBER.search(text)
    return (text[: member.start()] or text) if member else text


def _exclusions_to_intervals(text: str) -> str | None:
    """Rewrite "all real numbers except ..." in any notation as a union of intervals. Return None for other text."""
    flat = " ".join(_TEXT.sub(r" \1 ", respell(text)).split())
    match = _WITHOUT.fullmatch(flat)
    if match is None:
        return None
    listed = next(part for part in (match[1], match[2], match[4]) if part is not None)
    points = [_AGAIN.sub("", part.strip(" {}\\")) for part in split(listed, {",", ";", "and", "or"})]
    values = [read_number(point) for point in points]
    if not points or not all(points):
        return None
    if all(values):
        points = [point for _, point in sorted(zip([value.value for value in values if value], points, strict=True))]
    ends = [r"-\infty", *dict.fromkeys(points), r"\infty"]
    return r" \cup ".join(f"({left}, {right})" for left, right in zip(ends, ends[1:], strict=False))


# ---- Basic normalization for comparing answers as text

_SPACE = re.compile(r"\s+")


_PROSE_START = re.compile(r"(?>[^\W\d_]{1,2} )*+[^\W\d_]{3}|No\Z")


def normalize(answer: str, *, ignore_case: bool = False) -> str:
    r"""Strip outer whitespace, math delimiters and a final period, and collapse inner whitespace to single spaces.

    Normalizing a second time has no effect.

    Example:
        >>> normalize(" $ 7 $. "), normalize("New\n  York")
        ('7', 'New York')
    """
    if answer.isalnum():
        return answer.casefold() if ignore_case else answer
    text = _SPACE.sub(" ", answer).strip()
    while (shorter := _strip_once(text)) != text:
        text = shorter
    return text.casefold() if ignore_case else text


def without_initial_capital(text: str) -> str:
    """Lower the first letter of a word or phrase, where a capital may only mark the start of a sentence.

    Example:
        >>> [without_initial_capital(text) for text in ("New York", "No", "Co", "X + 1")]
        ['new York', 'no', 'Co', 'X + 1']
    """
    return text[0].lower() + text[1:] if _PROSE_START.match(text) else text


def _strip_once(text: str) -> str:
    if text.endswith(".") and not text.endswith(".."):
        return text[:-1].rstrip()
    for left, right in MATH:
        if len(text) >= len(left) + len(right) and text.startswith(left) and text.endswith(right):
            inner = text[len(left) : -len(right)]
            if left[0] not in inner if left[0] == "$" else left not in inner and right not in inner:
                return inner.strip()
    return text
