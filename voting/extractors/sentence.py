"""Heuristics that extract an answer from plain sentences: "Ivan will spend $27 filling all 9 pots" gives 27.

A sentence often repeats numbers from the question (the 9 pots) beside its result ($27). To tell them apart, each
quantity is replaced with the placeholder "¤", and the words around each placeholder are matched against known phrases.
If the result remains ambiguous, no answer is extracted. The phrases for all languages are in `phrases.toml`.
"""

from __future__ import annotations

import re
import tomllib
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass
from decimal import Decimal, InvalidOperation
from functools import lru_cache
from importlib.resources import files
from itertools import pairwise

from ..answers.ambiguity import BELOW_ZERO, as_negative, has_false_scale, is_english, is_product, without_minutes
from ..answers.amounts import SCALED, may_be_scaled, scaled_value
from .last_number import extract_last_number
from .stated import is_inline_math

MARK = "¤"
"""The placeholder that replaces each quantity in a sentence."""
_PHRASES: dict[str, list[str]] = tomllib.loads((files(__package__) / "phrases.toml").read_text("utf-8"))
_WORDS = re.compile("«([^»]*)»")


def phrase(name: str) -> str:
    """Return a regular expression that matches any of the phrases listed under `name` in `phrases.toml`.

    The caller must compile the expression with `re.IGNORECASE`.
    """
    alternatives = _WORDS.sub(lambda words: words_of(words[1]), "|".join(_PHRASES[name]))
    return "(?:" + alternatives.replace("\n", "") + ")"


def words_of(text: str) -> str:
    """Build a regular expression that matches any of the space-separated words. An underscore stands for a space."""
    return "(?:" + "|".join(text.split()).replace("_", " ") + ")"


def phrases(name: str) -> re.Pattern[str]:
    """Compile a case-insensitive pattern for one entry in `phrases.toml`."""
    return re.compile(phrase(name), re.IGNORECASE)


_CONTEXT_CHARACTERS = 60
"""This many characters on each side of a number are read to decide whether it is the sentence's result."""


_DIGITS = (
    r"(?:[0-9]{1,2}(?:,[0-9]{2})+,[0-9]{3}(?![0-9])|[0-9]{1,3}(?:[,. '\u00a0\u202f][0-9]{3})+(?![0-9])(?:[.,][0-9]+)?"
    r"|[0-9]+(?:[.,][0-9]+)?|\.[0-9]+)"
)
_SPECIAL = "|".join(
    (
        r"[0-9]{4}-[0-9]{2}-[0-9]{2}|(?:[0-9]{4}年)?[0-9]{1,2}月[0-9]{1,2}日",
        words_of(
            "January February March April May June July August September October November December "
            "Jan Feb Mar Apr Jun Jul Aug Sep Sept Oct Nov Dec"
        )
        + r"\.? [0-9]{1,2}(?:st|nd|rd|th)?(?:,? [0-9]{4})?\b",
        r"[(\[][-−]?[0-9.]+(?:,\s?[-−]?[0-9.]+)+[)\]]",
        r"[A-Z]\s?[-+]\s?[0-9]+\b|\b[K-Z]\b(?= [a-z]{3})",
    )
)
"""The pattern for values that are not plain numbers: dates, tuples, intervals and symbols such as "M + 1"."""
_NUMBER = "|".join(
    (
        r"[0-9]{1,2}(?::[0-9]{2}){1,2}(?:\s?[AaPp]\.?[Mm]\b\.?)?|[0-9]{1,2}\s?[AaPp]\.?[Mm]\b|[0-9]{1,2}:[0-9]{1,2}",
        rf"{_DIGITS}\s?[×x*·]\s?10\s?(?:\^\s?\{{?[-+−]?[0-9]+\}}?|[⁰¹²³⁴-⁹⁻]+)",
        r"[0-9]+\s[0-9]+/[0-9]+|[0-9]+(?:/[0-9]+)+|[0-9]*\s?[¼-¾⅐-⅞]",
        rf"(?:{_DIGITS})?√[0-9]+|{_DIGITS}\s?π",
        _DIGITS,
    )
)
"""The pattern for times, ratios, scientific notation, fractions, roots and plain numbers."""
_SCALES = {
    "k": 1000, "dozen": 12, "thousand": 1000, "lakh": 10**5, "million": 10**6, "crore": 10**7, "billion": 10**9,
    "trillion": 10**12,
}  # fmt: skip
_SCALED = re.compile(rf"(?i)([0-9.,]*[0-9])\s?({'|'.join(_SCALES)})")
IN_GROUPS = re.compile(r"[0-9]{1,3}(?:,[0-9]{2,3})*,[0-9]{3}(?:\.[0-9]+)?%?")
_IN_OTHER_GROUPS = re.compile(
    r"[0-9]{1,3}(?:(?:[ '\u00a0\u202f][0-9]{3})+(?:[.,][0-9]+)?|(?:\.[0-9]{3})+,[0-9]+|(?:\.[0-9]{3}){2,})"
)
_QUANTITY = re.compile(
    rf"(?<![A-Za-z0-9_./^\\√])(?<![0-9],)(?:{_SPECIAL}|(?:[-−](?=[$€£¥₹.0-9]))?(?:\\?[$€£¥₹]\s?[-−]?)?(?:{_NUMBER})"
    r"(?:\s?\\?%|[万萬亿億兆千百만억천]+(?![米克瓦])"
    rf"|\s?k\b|\s(?:{'|'.join(_SCALES)})\b)?)"
)
_WHOLE_QUANTITY = re.compile(
    rf"(?<![A-Za-z0-9_./^\\√])(?<![0-9],)(?P<sign>[-−])?(?:\\?[$€£¥₹]\s?)?(?:(?P<scaled>{SCALED})"
    rf"|(?P<unknown>(?<=[$€£]){_DIGITS}[KMB]\b|{_DIGITS} (?i:[mb]il+[ijy]?[oa][nr]|милли[оа][нр]|тысяч)\w{{1,4}}\b))"
    rf"|{_QUANTITY.pattern}"
)
"""Also matches the scale words of other languages. An abbreviated or inflected one is matched without being read."""
_SHORT_WORD = re.compile(r"[^A-Za-z]+[A-Za-z]{3,4}")
_ENGLISH = re.compile(r"(?i)\b(?:the|she|there|they|it|and)\b")
_BILLION = re.compile(r"(?i)(?<=[0-9*] )bill?ions?\b(?![^{}<>]{0,40}[}<])")
"""Matches "billion" after a number, except in a box or in tags."""
_LONG_SCALE = phrases("long_scale")
_ENGLISH_NAMES = re.compile(r"\b(?:IST|DAS)\b|(?<=\w )Das\b|(?<=M[rs]\. )Das\b")
"""Matches abbreviations and names that are spelled like a word of such a language."""
_SENTENCE_CHARACTERS = 1000
"""This many characters at the end of a text are read to interpret an ambiguous scale word."""
_SIGN_WORD = re.compile(r"(?i)(?:\A|(?:\bis|\bequals|[=:]) )(?:negative|minus) \Z")
"""Matches a sign in words at the start of a value, unlike in "5 minus 3" or "tested negative 3 times"."""
_CURRENCY = re.compile(r"\\?[$€£¥₹]\s?")
_SMALL = (
    "zero one two three four five six seven eight nine ten eleven twelve thirteen fourteen fifteen sixteen seventeen "
    "eighteen nineteen"
).split()
_VALUES = {word: number for number, word in enumerate(_SMALL)} | {
    word: 10 * number for number, word in enumerate("twenty thirty forty fifty sixty seventy eighty ninety".split(), 2)
}
_WORDED_RESULT = re.compile(
    rf"(?i)\b(?:is|are|equals?|makes?|gives?|total(?: of)?|to|leaves|has|have|get|gets) (?:{'|'.join(_VALUES)})\b"
)
"""Matches a result that is spelled out as a word, such as "is twelve"."""
_CHINESE = re.compile(
    "(?<![第二三四五六七八九十百千万])([两二三四五六七八九十])(?=[个個只天人张本块元岁次条支倍年名位])"
)
NUMBER_WORD = re.compile(
    rf"(?i)\b({'|'.join(sorted(_VALUES, key=len, reverse=True))})(?:[- ]({'|'.join(_SMALL[1:10])}))?( hundred)?\b"
)

_PLAIN_MATH = re.compile(
    r"\\[(\[]([^\\^_\n]*)\\[)\]]|\$\$([^\\^_$\n]*)\$\$|(?<![\w$])\$(?! )([^\\^_$\n]*[^\\^_$\n\s])\$(?![\d$])"
)
"""Matches delimited math without LaTeX commands, exponents or indices. Its delimiters can safely be removed."""
_OF_LETTERS = re.compile(r"(?:[0-9)]|\b)[a-z]\)? ?[-+*/] ?[0-9a-z(]|[0-9a-z)] ?[-+*/] ?[0-9(]*[a-z]\b|[<>≤≥]")
"""Matches algebra with variables, such as "2x + 1", or an inequality sign.

If the right-hand side of a final equation matches, as in "y = 2x + 1", the answer is a formula and not a number.
"""
_UNREDUCED = re.compile(r"(= ?[0-9]+) / ([0-9]+)(?=[^0-9=]*\Z)")
"""Matches a fraction with spaces at the end of a calculation, such as "= 3 / 4"."""
_EMPHASIS = re.compile(r"\*\*|__")
_EMPHASISED = re.compile(r"(?:\*\*|__)(?=\S)([^*_\n]+)(?:\*\*|__)")
_SIDE = re.compile(
    r"=\s*((?:[-+*/^()0-9. ]|(?<![A-Za-z])[a-z](?![A-Za-z])){3,}[a-z0-9)])(?: ?[^\x00-\x7f]+){0,2}[. ]*\Z"
)
"""Matches a plain-text equation's part after the last equals sign, such as "3x^2 + 2x" in "f'(x) = 3x^2 + 2x"."""
_TERM = re.compile(r"[0-9][a-z]|\^")
_ROOTS = re.compile(r"\b([a-z]) ?=[^=]*,[^=]*\b\1 ?=|=[^=$]*\$, (?:and )?\$[^=$]*=")
"""Matches several solutions in one sentence, such as "x = 1, x = 2" or "$x = 1$, $y = 2$"."""
_ROUNDED = re.compile(r"(?i),? (?:or|which is) (?:about|approximately|around|roughly) [^*]*\Z")
_BRACKETS = re.compile(r"\s*\((?=[^()]*[A-Za-z=≈])[^()]*\)")
_NOTHING_LEFT = phrases("nothing_left")
IMPOSSIBLE = phrases("impossible")

SO = phrases("so")
RESULT = phrases("result")
_OPENING = phrases("opening")
_LABEL = re.compile(rf"\W*\w+ {MARK}:\s")
_ENDS_IN_RESULT = re.compile(
    rf"(?:[은는].*[^{MARK}]|^){MARK}(?:개|명|원|번|%)?[가이]? ?(?:됩니다|된다|입니다|이다)$"
    rf"|{MARK} (?:is|are|was|were) {MARK}$"
)
"""Matches a clause that ends with its answer, such as "the year when it was 5 is 2011"."""
_CONTRAST = re.compile(rf"{MARK}[^{MARK}]*,\s*(?:whereas|while)\b[^{MARK}]*{MARK}[^{MARK}]*$")
_REASON = phrases("reason")
_WHY = re.compile(
    rf"^[^{MARK}]+(?:,?\s(?:because|since|if|as (?:the|it|this|they|you|we))|,\s(?:with|by|who))\s[^{MARK}]*{MARK}"
    rf"|\bthe (?:most|least)\W*$|^(?i:since|because)\b[^{MARK},]+{MARK}[^{MARK}]*$"
)
"""Matches a clause whose numbers are only a justification, such as the 45 in "Maria has most, with 45"."""
WHICH = re.compile(rf",\s*which (?:is|was|equals|makes|means|rounds to)\b(?! {MARK} (?:\w+ )?(?:more|less|fewer))")

_CALCULATED = re.compile(
    rf"{MARK}(?=[^{MARK}=,.]{{0,25}}?(?:[-+*/x×÷·−–]|\b(?:times|plus|minus|(?:multiplied|divided|increased"
    rf"|reduced) by))\s*\(?{MARK})"
    rf"|{MARK}(?= of {MARK} (?:is|equals|gives)\b)"
)
"""Matches a quantity that an arithmetic operator joins to the next quantity, such as the 3 in "3 times 4"."""
_TASK = re.compile(
    r"(?i)\b(?:multipl\w+|divid\w+|subtract\w*|add(?:ing|ed|s)?(?! ¤ more)|between"
    r"|(?:sum|addition|product|difference|quotient) (?:of|between))\b"
    rf"(?! up to\b)(?:(?!\b(?:gives?|yields?|equals?|makes?|is|results|get)\b)[^{MARK}=,])*{MARK}"
    rf"(?:[^{MARK}=]{{0,40}}?\b(?:by|from|to|and|with|of)\b[^{MARK}=]{{0,30}}?{MARK})?"
)
_EQUALS = re.compile(rf"(?:=|≈|→)\s*\(?({MARK})|{MARK}\s*[-+*/x×÷·−–]\s*{MARK},? or ({MARK})")
_SOLVED = re.compile(rf"=\s*({MARK})\s+(?:is|are)\s+(?:the|a)\s+(?:solution|value|root|answer)")
_SUBJECT = re.compile(rf"\W*{MARK} \w+ \w+ ")
ORDER = phrases("order")
_NAMED_BY = re.compile(
    rf"(?i)\W*the [^{MARK}]*\b(?:that|which|who)\b.*{MARK}[^{MARK}]*\b(?:is|are|was|were)\b [^{MARK}]+"
)
"""Matches a clause whose number is not the answer but part of the subject: "the class that begins at 10 is full"."""
_AND = re.compile(r"(?: [\w'-]+){1,3},? and ")
_ADVERB = phrases("adverb")
_KNOWN_QUANTITY = phrases("known")
_DENIED = re.compile(r"(?i)(?:\bnot|n['’]t|\bwithout)(?: \w+){0,2} \W?$")
_BESIDE = phrases("beside")
_COMES_TO, _LEFT_OF_OTHERS = phrases("comes_to"), phrases("left_of_others")
_ENDS_SOON = re.compile(rf"{MARK}(?:\W+\w+){{0,3}}\W*$")
_EQUAL = re.compile(
    rf"\b(?:is|are|was|equals|makes) (?:about |only |exactly )?{MARK}(?! or )"
    rf"|{MARK}(?=[^{MARK}\s]{{0,3}}[가이]? ?(?:됩니다|된다|입니다|이다)$)"
    rf"|[是为は은는] ?{MARK}(?=[^{MARK},]{{0,8}}$)"
)
_NO_QUANTITY = phrases("no_quantity")

_NAMED = rf"(?:[a-z]\s*=\s*)?{MARK}"
_ROW = re.compile(rf"{_NAMED}(?:(?:,\s*(?:and |or )?|\s+and\s+){_NAMED})+(?!.*=)|[a-z] ?= ?{MARK} or [a-z] ?= ?{MARK}")
_SEVERAL = re.compile(rf"[^{MARK}:,]+:\s*{MARK}(?:(?:,|\s+and|\s+or)\s+[^{MARK}:,]+:\s*{MARK})+[^{MARK}]*")
_PAIR = re.compile(
    rf"[^{MARK}]*{MARK}\s+[a-z]+(?: [a-z]+)?,? and (?:[A-Z]\w+ (?:has|is|gets|needs) )?{MARK}\s+[a-z]+(?: [a-z]+)?"
    rf"|[^{MARK}]*\b(is|has) {MARK}[^{MARK},]{{0,20}},? and [^{MARK}]*\b\1 {MARK}[^{MARK}]*"
    rf"|(?!.*[每共])[^{MARK},]*([剩有得是为]){MARK}[^{MARK},]*,[^{MARK},]*\2{MARK}[^{MARK},]*"
)
_MIXED = re.compile(
    rf"{MARK} (hours?|dollars?|feet|foot|weeks?|years?)(?: and|,)? {MARK} (minutes?|cents?|inch(?:es)?|days?|months?)"
    r"\b(?! (?:after|before|later|earlier|ago)\b)"
)
"""Matches one amount written in two units, such as "2 hours and 10 minutes"."""
_RATIO = re.compile(rf"(?i)ratio\b[^{MARK}]*{MARK} to {MARK}")


@dataclass(frozen=True, slots=True)
class Clause:
    """A piece of text whose quantities have been replaced with a placeholder and stored separately.

    For "Tom has $5", `pattern` is "Tom has ¤" and `values` is ("5",).
    """

    pattern: str
    values: tuple[str, ...]
    """The quantities in order of appearance, without currency signs or thousands separators."""

    def part(self, start: int, end: int | None = None) -> Clause:
        """Return the part of this clause from character `start` to `end`, with the numbers that occur in that part."""
        pattern = self.pattern[start:end]
        first = self.pattern.count(MARK, 0, start)
        return Clause(pattern, self.values[first : first + pattern.count(MARK)])

    @property
    def operands(self) -> set[int]:
        """The indices of the quantities that are inputs to a calculation, such as 3 and 4 in "3 + 4 = 7"."""
        found = {
            i + k for match in _CALCULATED.finditer(self.pattern) for i in [self.index(match.start())] for k in (0, 1)
        }
        for task in _TASK.finditer(self.pattern):
            first = self.index(task.start())
            found |= set(range(first, first + task[0].count(MARK)))
        return found

    @property
    def results(self) -> list[str]:
        """The quantities that the text gives as results of calculations, such as the 7 in "3 + 4 = 7".

        A result follows an equals sign and is not an operand of a further calculation. If the text explicitly names a
        solution, as in "x = 2 is the solution", only such solutions are returned.
        """
        equals = list(_SOLVED.finditer(self.pattern)) or list(_EQUALS.finditer(self.pattern))
        places = [self.index(match.start(match.lastindex or 0)) for match in equals]
        operands = self.operands if places else ()
        return [self.values[place] for place in places if place not in operands]

    def index(self, place: int) -> int:
        """Return how many of the clause's numbers come before the character position `place`."""
        return self.pattern.count(MARK, 0, place)


def with_english_scales(text: str) -> str:
    """Rewrite the scale words that a text's language uses differently, such as the German "Billion" for 10^12."""
    text = without_minutes(text)
    if "lion" not in text or _ENGLISH.search(text) or is_english(text):
        return text
    evidence = _ENGLISH_NAMES.sub("", text)
    return _BILLION.sub("trillion", text) if _LONG_SCALE.search(evidence) else text


def read_clause(text: str) -> Clause:
    """Extract the quantities of a text: "Tom has $5" gives the pattern "Tom has ¤" and the values ("5",)."""
    values: list[str] = []

    def mark(found: re.Match[str]) -> str:
        if not found.lastgroup or _QUANTITY.fullmatch(found[0]):
            below_zero = BELOW_ZERO.match(found.string, found.end())
            number = _plain(found[0])
            if _SIGN_WORD.search(found.string, max(0, found.start() - _CONTEXT_CHARACTERS), found.start()):
                values.append("-" + number.removeprefix("-"))
            else:
                values.append(as_negative(f"{number} {below_zero[1]}") if below_zero else number)
        elif is_product(found[0]):  # "2mn" may be a product or two million, so it stays as written.
            values.append(found[0])
        elif (has_english_word and _SHORT_WORD.fullmatch(found[0])) or _has_false_scale(found, text):
            return _QUANTITY.sub(mark, found[0])  # "5 bin bags" is not Turkish for 5000.
        else:
            value = scaled_value(found["scaled"]) if found["scaled"] else None
            values.append("-" * bool(found["sign"]) + (found[found.lastgroup] if value is None else f"{value:f}"))
        return MARK

    text = _EMPHASIS.sub("", text.replace(MARK, " "))
    if " / " in text:
        text = _UNREDUCED.sub(r"\1/\2", text)
    text = _PLAIN_MATH.sub(lambda math: (math[1] or math[2] or math[3] or "").strip(), text)
    is_scaled = may_be_scaled(text)
    has_english_word = is_scaled and _ENGLISH.search(text) is not None
    return Clause((_WHOLE_QUANTITY if is_scaled else _QUANTITY).sub(mark, text), tuple(values))


def _has_false_scale(amount: re.Match[str], sentence: str) -> bool:
    rest = amount.string[amount.end() : amount.end() + _CONTEXT_CHARACTERS]
    return has_false_scale(amount[0], rest, sentence[-_SENTENCE_CHARACTERS:])


@lru_cache(maxsize=4096)
def _plain(quantity: str) -> str:
    sign = "-" if quantity[:3].strip("$€£¥₹\\ ")[:1] in ("-", "−") else ""
    number = _CURRENCY.sub("", quantity).strip("-− ")
    if scaled := _SCALED.fullmatch(number):
        with suppress(InvalidOperation):  # An ambiguous amount such as "3,1415 million" is left unchanged.
            return sign + format(
                (Decimal(_normalize_separators(scaled[1])) * _SCALES[scaled[2].lower()]).normalize(), "f"
            )
    return sign + _normalize_separators(number)


def _normalize_separators(number: str) -> str:
    """Remove thousands separators and convert a decimal comma to a point. The ambiguous "1.250" is unchanged."""
    if IN_GROUPS.fullmatch(number):
        return number.replace(",", "")
    if _IN_OTHER_GROUPS.fullmatch(number):
        return re.sub(r"[. '\u00a0\u202f]", "", number).replace(",", ".")
    number = re.sub(r"^([0-9]+),([0-9]{1,2})(?![0-9,])", r"\1.\2", number)
    return "0" + number if number.startswith(".") else number


def stated_quantity(sentence: str, text: str = "") -> str | None:
    """Return the quantity that a sentence states as its result.

    Args:
        sentence: The sentence without its final punctuation.
        text: The text around the sentence. If several quantities in the sentence could be its result, the one that
            equals the result of the last calculation in this text is chosen.

    Returns:
        The quantity, or a comma-separated list if the sentence states several. The result is "" if the sentence is
            ambiguous, and None if it states no result.

    Example:
        >>> stated_quantity("That makes 12 stickers for each of the 6 friends")
        '12'
        >>> stated_quantity("There are 9 hens and 4 ducks")
        '9, 4'
        >>> stated_quantity("He gives 12 to Ann and keeps 15"), stated_quantity("We divide 12 by 4")
        ('', None)
    """
    sentence = _ROUNDED.sub("", sentence)
    side = _SIDE.search(sentence)
    if side and _TERM.search(side[1]):
        return side[1].strip()
    if is_formula(sentence):
        return "" if _ROOTS.search(sentence) else extract_last_number(sentence) or ""
    clause = _result_clause(sentence)
    if not clause.values:
        return "0" if _NOTHING_LEFT.search(sentence) else None
    if IMPOSSIBLE.search(sentence):
        return ""
    if (ORDER.match(clause.pattern) and not RESULT.search(clause.pattern)) or _NAMED_BY.fullmatch(clause.pattern):
        return None
    ends = [0, *(match.end() for match in SO.finditer(clause.pattern)), len(clause.pattern)]
    parts = [part for start, end in reversed(list(pairwise(ends))) if (part := clause.part(start, end)).values]
    told = next((told for part in parts if (told := _clause_result(part, ())) is not None), None)
    if told == "" and text and (results := read_clause(text).results):
        return next((told for part in parts if (told := _clause_result(part, results[-1:])) is not None), None)
    return told


def _result_clause(sentence: str) -> Clause:
    """Return the part of a sentence that holds its result, with its quantities extracted.

    If one bold passage contains a quantity, only that passage is used. Remarks in parentheses are ignored. A result
    that is spelled out, as in "is twelve", is converted to digits.
    """
    spans = _EMPHASISED.findall(sentence)
    if word := next((span for span in spans if span.strip(" .").lower() in _VALUES), None):
        return read_clause(str(_VALUES[word.strip(" .").lower()]))
    bold = [span for span in spans if _QUANTITY.search(span)]
    if len(bold) == 1 and len(bold[0]) < len(sentence) - 4:
        sentence = _with_scale_word(bold[0], sentence)
    outside = _BRACKETS.sub("", sentence)
    clause = read_clause(outside if _QUANTITY.search(outside) else sentence)
    if clause.values and not _WORDED_RESULT.search(sentence):
        return clause
    clause = read_clause(_words_to_digits(sentence))
    is_told = not _SUBJECT.match(clause.pattern) or RESULT.search(clause.pattern)
    return clause if is_told else Clause("", ())


def _with_scale_word(bold: str, sentence: str) -> str:
    """Extend a sentence's bold passage to the end of its amount, as in "**2** million"."""
    text = bold + sentence.partition(f"{bold}**")[2]
    amounts = (one for one in _WHOLE_QUANTITY.finditer(text) if one.lastgroup and one.start() < len(bold) < one.end())
    return next((text[: one.end()] for one in amounts if not _has_false_scale(one, sentence)), bold)


def _clause_result(clause: Clause, results: Collection[str]) -> str | None:
    """Return the number that a clause gives as its answer. Return "" if it is ambiguous, and None if there is none.

    `results` holds the results of calculations elsewhere in the completion. If the clause has several candidates, one
    that is also in `results` is preferred.
    """
    if (together := _combine_quantities(clause)) is not None:
        return together
    if which := WHICH.search(clause.pattern):
        head, tail = clause.part(0, which.start()), clause.part(which.end())
        first, second = (tail, head) if len(head.values) > 1 else (head, tail)
        return _new_quantity(first, results) or _new_quantity(second, results)
    if _ENDS_IN_RESULT.search(clause.pattern):
        return clause.values[-1]
    if label := _LABEL.match(clause.pattern):
        clause = clause.part(label.end())
    while opening := _OPENING.match(clause.pattern):
        clause = clause.part(opening.end())
    if _CONTRAST.search(clause.pattern):
        return ""
    reasons = (reason.start() for reason in _REASON.finditer(clause.pattern))
    clause = _merge_quantity_list(
        clause.part(0, next((start for start in reasons if MARK in clause.pattern[:start]), None))
    )
    if equal := clause.results:
        return equal[-1]
    return "" if _WHY.search(clause.pattern) else _new_quantity(clause, results)


def _combine_quantities(clause: Clause) -> str | None:
    """Return the quantities of a clause as one answer if they belong together, and None otherwise.

    For example, "2 hours and 10 minutes" gives "2 hours 10 minutes", "the ratio is 3 to 4" gives "3:4", and "9 hens and
    4 ducks" gives "9, 4".
    """
    if mixed := _MIXED.search(clause.pattern):
        first, second = clause.part(mixed.start(), mixed.end()).values
        return f"{first}.{second:0>2}" if mixed[2].startswith("cent") else f"{first} {mixed[1]} {second} {mixed[2]}"
    if _RATIO.search(clause.pattern):
        return ":".join(clause.values[:2])
    is_several = _SEVERAL.fullmatch(clause.pattern) or _PAIR.fullmatch(clause.pattern)
    return ", ".join(clause.values) if is_several else None


def _merge_quantity_list(clause: Clause) -> Clause:
    """Merge a list of quantities such as "2, 3 and 7" into a single value, unless they are inputs to a calculation."""
    operands = clause.operands
    rows = ((row, {clause.index(row.start()), clause.index(row.end()) - 1}) for row in _ROW.finditer(clause.pattern))
    row = next((row for row, ends in rows if not operands & ends), None)
    if row is None:
        return clause
    before, inside, behind = clause.part(0, row.start()), clause.part(*row.span()), clause.part(row.end())
    values = (*before.values, ", ".join(inside.values), *behind.values)
    return Clause(before.pattern + MARK + behind.pattern, values)


def _new_quantity(clause: Clause, results: Collection[str]) -> str | None:
    """Return the quantity that a clause presents as its result, skipping quantities that it treats as already known.

    For example, "he spends 27 on the 9 pots" gives "27", because "the" marks the 9 as known.

    If several quantities remain, one that is also in `results` (the results of calculations elsewhere in the
    completion) is chosen. The function returns "" if the choice stays ambiguous, and None if no quantity remains.
    """
    operands = clause.operands
    comes_to: list[str] = []
    new: list[str] = []
    beside: list[str] = []
    known: list[str] = []
    kind, end = new, 0
    for index, place in enumerate(match.start() for match in re.finditer(MARK, clause.pattern)):
        is_joined, end = _AND.fullmatch(clause.pattern, end, place) is not None, place + 1
        before, behind = (
            clause.pattern[max(0, place - _CONTEXT_CHARACTERS) : place],
            clause.pattern[place + 1 :][:_CONTEXT_CHARACTERS],
        )
        is_label = behind.startswith(":") and not before.strip(" *")
        if index in operands or is_label or _NO_QUANTITY.match(behind) or _DENIED.search(before):
            continue
        close = _ADVERB.sub("", before)
        if _COMES_TO.search(close):
            comes_to.append(clause.values[index])
            new.append(clause.values[index])
        elif not (is_joined and kind is known):
            kind = known if _KNOWN_QUANTITY.search(before) else beside if _BESIDE.search(close) else new
            kind.append(clause.values[index])
    if len(new) > 1 and len(equal := _EQUAL.findall(clause.pattern)) == 1:
        return clause.values[clause.index(clause.pattern.index(equal[0]) + len(equal[0]) - 1)]
    if len(new) > 2 and _LEFT_OF_OTHERS.search(clause.pattern):
        return new[-1]
    if len(new) > 1 and len(comes_to) == 1:
        return comes_to[0]
    if len(new) > 1 and re.match(rf"\s*{MARK}[ 个只位名]", clause.pattern):
        new = new[1:]
    found = new or (beside if _ENDS_SOON.search(clause.pattern) else [])
    if len(set(found)) > 1:
        found = [value for value in found if value in results] or [""]
    return found[0] if found else None


def _words_to_digits(text: str) -> str:
    """Replace English and Chinese number words with digits. "one" is left alone, because it is often a pronoun."""

    def digits(found: re.Match[str]) -> str:
        value = _VALUES[found[1].lower()] + _VALUES.get((found[2] or "zero").lower(), 0)
        return str(value * (100 if found[3] else 1)) if value != 1 or found[3] else found[0]

    text = _CHINESE.sub(lambda found: str(max(2, "两二三四五六七八九十".index(found[1]) + 1)), text)
    return NUMBER_WORD.sub(digits, text)


def is_formula(text: str) -> bool:
    """Return whether the text contains math beyond arithmetic on plain numbers, such as LaTeX commands or variables."""
    text = _PLAIN_MATH.sub(lambda math: math[0] if _OF_LETTERS.search(math[0].rpartition("=")[2]) else "", text)
    if "\\" in text or "^" in _QUANTITY.sub("", text):
        return True
    start = text.find("$")
    return start >= 0 and (end := text.find("$", start + 1)) > 0 and is_inline_math(text, start, end)


# ---- Non-numeric answers: a name, an object, a day or a direction

_NAME = r"[A-Z][\w'-]*(?:(?:\.?| and) [A-Z][\w'-]*){0,3}"
_THING = rf"(?-i:\"[^\"]{{1,40}}(?:\"|$)|(?:[Tt]he )?{_NAME}|[Tt]he [a-z'-]+(?: [a-z'-]+){{0,2}}|[a-z]+ \(?[A-Za-z]\)?)"
_BESIDE_NAME = "(?:,? (?:not|with|compared|which has|who|at) .*)?"
_GENERAL = re.compile(rf"(?i)(?:the )?{phrase('general')}\b")
"""Matches generic words such as "it" or "the answer", which are not names."""
_DAY, _DIRECTED, _DEPENDS, MOST_OF_ALL = map(phrases, ("day", "directed", "depends", "most_of_all"))
_WHO = re.compile(rf"(?i)(?:^|, )({_THING}) {phrase('is_somebody')}")
_IS_WHO = re.compile(rf"(?i){phrase('somebody_is')} ({_THING}){_BESIDE_NAME}$|{phrase('somebody_is_elsewhere')}")
_COMES_TO_NAME = re.compile(
    r"(?:度|°).*[东西南北東]{1,2}(?:方向|方|边|面)?$|\b[Tt]he colou?r .* (?:is|was) (?:(?:light|dark) )?[a-z]+$"
    rf"|\b(?:is|was|were|are|be) (?:an? |the )?(?:\"[^\"0-9]+\"?|[A-Z][a-z][^0-9,]*(?<!['’]s)){_BESIDE_NAME}$"
    rf"|^(?:[^,]*, )?{_NAME} (?:is|was|has|had) (?:\w+ )?(?:the (?:most|least|\w+est)|first)\b"
)
"""Matches a sentence that contains numbers but whose answer is a name, as in "the sector with 5% is Mining"."""
_SAID_FIRST = re.compile(rf"(?i)^\W*{phrase('said_first')},? ")


def stated_name(sentence: str) -> str | None:
    """Return the name, object, day or direction that a sentence states as its result, or None.

    Example:
        >>> stated_name("So, the toy in the middle is the green car")
        'green car'
        >>> stated_name("Dana is sitting to the left of Alex")
        'Dana'
        >>> stated_name("Then the arrow is pointing down"), stated_name("The method is the same")
        ('down', None)
    """
    sentence = _SAID_FIRST.sub("", _EMPHASIS.sub("", sentence)).strip(" .!")
    if day := _DAY.search(sentence):
        return str(day[1] or day[2])
    if _DEPENDS.search(sentence):
        return None
    if found := _DIRECTED.search(sentence) or _WHO.search(sentence) or _IS_WHO.search(sentence):
        name = next(group for group in found.groups() if group).strip(' ",.')
        return None if _GENERAL.match(name) else name.removeprefix("the ").removeprefix("The ")
    return None


def choose_quantity_or_name(sentence: str, told: str | None) -> str | None:
    """Decide whether a sentence's answer is a number or a name, and return it. `told` is the number found, if any.

    The name is returned in three cases:

    - No quantity was found.
    - The numbers only describe the name, as in "the sector with 5% is Mining".
    - The sentence ends in a conclusion without numbers, as in "5 is more than 3, so Dana is the tallest".
    """
    if told and not _COMES_TO_NAME.search(sentence):
        last = SO.split(sentence)[-1]
        sentence = "" if last == sentence or read_clause(last).values else last
    return stated_name(sentence) or told
