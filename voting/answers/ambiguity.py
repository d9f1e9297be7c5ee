"""Recognizes answers that only look like a certain amount, such as "2mn", "5 bin bags" or "5 below zero"."""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import product

from .units import WORDS

_TABLE: dict[str, list[str]] = WORDS["ambiguous"]
_FALSE_SCALE = re.compile(rf"(?i)[-+−]?[0-9][0-9.,]*\s*(?:{'|'.join(_TABLE['false_scales'])})\b")
_FOREIGN_SCALE = re.compile(rf"(?i)[^a-z]+(?:{'|'.join(_TABLE['english_nouns'])})")
_ENGLISH = re.compile(rf"(?i)\b(?:{'|'.join(_TABLE['english'])})\b")
_FRENCH = re.compile(rf"(?i)\b(?:{'|'.join(_TABLE['french'])})\b")
_MINUTES = re.compile(r"(?<![$€£0-9.,])([0-9][0-9.,]{0,15}(?:\*\*)?) ?(?:\\text\{ ?mn\}|mn\b(?! ?[-+/=^_]))")
_LATEX = re.compile(r"[$\\]")
_CONTEXT_CHARACTERS = 100
"""This many characters on each side of a word, within its line, are read to find its language."""
_PRODUCT = re.compile(r"[-+−]?[0-9]+mn")
_POSSIBLE_PRODUCT = re.compile(r"[-+]?[0-9]+ ?([mb]n)")
_COMMAND = re.compile(r"\\[A-Za-z]+")
_STYLE = re.compile(r"\\(?:text[a-z]{0,2}|mathrm|mbox)|\\[,;: ]|[{}~]")
_BELOW_ZERO = rf"(?:\s?°[CF]?| (?:{'|'.join(_TABLE['degrees'])}))? ({'|'.join(_TABLE['below_zero'])})\b"
BELOW_ZERO = re.compile(_BELOW_ZERO, re.IGNORECASE)
"""Matches the words after a number that make it negative. Its group omits the unit."""
_NEGATIVE = re.compile(rf"(?i)[-−]?([0-9][0-9.,/]*){_BELOW_ZERO}")
_SIGN_IN_WORDS = re.compile(r"(?i)(?:negative|minus) ([0-9][0-9.,/]*)")
_CHANGED_VALUE = re.compile(rf"(?i)[0-9](?:{_BELOW_ZERO}| (?:{'|'.join(_TABLE['changes_value'])})\Z)")
_STERLING = re.compile(r"£|\\sterling|GBP")
_WEIGHT = re.compile(r"(?i)(?<![a-z])(?:lbs?|oz|ounces?)\b")


def is_english(text: str) -> bool:
    """Return whether a text has a common word that the other languages with scale words lack."""
    return _ENGLISH.search(text) is not None


def is_product(text: str) -> bool:
    """Return whether a text is only an integer times the variables m and n."""
    return _PRODUCT.fullmatch(text) is not None


def as_negative(answer: str) -> str:
    """Write an answer such as "5 below zero" or "negative 5" as a negative number. Return any other unchanged.

    "Below freezing" is unchanged, because water freezes at 32 degrees Fahrenheit.

    Example:
        >>> as_negative("5 degrees below zero"), as_negative("5 below freezing")
        ('-5', '5 below freezing')
    """
    text = " ".join(_STYLE.sub(" ", answer).split())
    if signed := _SIGN_IN_WORDS.fullmatch(text):
        return f"-{signed[1]}"
    found = _NEGATIVE.fullmatch(text)
    return f"-{found[1]}" if found and "freezing" not in found[2].lower() else answer


def without_minutes(text: str) -> str:
    """Remove the unit "mn" from French sentences, where it stands for minutes and not for a million.

    Example:
        >>> without_minutes("Il faut 45 mn."), without_minutes("Sales were 45 mn.")
        ('Il faut 45.', 'Sales were 45 mn.')
    """

    def shorten(found: re.Match[str]) -> str:
        before = text[max(0, found.start() - _CONTEXT_CHARACTERS) : found.start()].rpartition("\n")[2]
        after = text[found.end() : found.end() + _CONTEXT_CHARACTERS].partition("\n")[0]
        line = before + found[0] + after
        may_be_product = is_product(found[0]) and _LATEX.search(line)
        is_french = _FRENCH.search(line) and not is_english(line)
        return found[1] if is_french and not may_be_product else found[0]

    return _MINUTES.sub(shorten, text) if "mn" in text else text


def has_false_scale(amount: str, rest: str = "", sentence: str = "") -> bool:
    """Return whether the word after a number is spelled like a scale word, but means something else.

    Args:
        amount: The number and that word.
        rest: The text after them.
        sentence: The whole sentence, which may show the language.

    Example:
        >>> has_false_scale("5 bin", " bags"), has_false_scale("5 bin", " lira"), has_false_scale("5 mN")
        (True, False, True)
    """
    if _FALSE_SCALE.match(amount + rest):
        return True
    return _FOREIGN_SCALE.fullmatch(amount) is not None and is_english(sentence)


def find_products(answers: Sequence[str]) -> set[int]:
    """Return the indices of answers such as "3bn" whose letters are variables, because another answer uses them so.

    Example:
        >>> find_products(["3bn", "3nb"]), find_products(["3bn", "3000000000"])
        ({0}, set())
    """
    words = {i: found[1] for i, answer in enumerate(answers) if (found := _POSSIBLE_PRODUCT.fullmatch(answer))}
    if not words:
        return set()
    formulas = [one for one in answers if is_product(one) or not re.search(r"[0-9 {][mb]n\b", one)]
    variables = [set(filter(str.isalpha, _COMMAND.sub("", one))) for one in formulas]
    return {i for i, word in words.items() if set(word) in variables}


def find_false_matches(answers: Sequence[str]) -> set[tuple[int, int]]:
    """Return the index pairs (i, j), with i < j, of answers that differ although their numbers and units may match.

    "£1" and "16 oz" both equal "1 pound", and "5 below zero" looks like 5 with a unit.

    Example:
        >>> find_false_matches(["£1", "1 pound", "16 oz"]), find_false_matches(["5", "5 below zero"])
        ({(0, 2)}, {(0, 1)})
    """
    texts = {i: " ".join(_STYLE.sub(" ", one).split()) for i, one in enumerate(answers) if not one.isdigit()}
    money = {i for i, text in texts.items() if _STERLING.search(text)}
    weights = {i for i, text in texts.items() if _WEIGHT.search(text)} - money
    changed = {i for i, text in texts.items() if _CHANGED_VALUE.search(text)}
    unchanged = set(range(len(answers))) - changed
    pairs = (*product(money, weights), *product(changed, unchanged))
    return {(min(pair), max(pair)) for pair in pairs}
