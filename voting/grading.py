"""Decides whether an extracted answer states the ground truth, for accuracies and for given labels.

An extractor rewrites what it finds: `auto` turns "(B)" into "B" and "12 apples" into "12". The ground truth therefore
passes through the same extractor, and both sides then pass through `_standard_form`. None of this applies between two
completions.
"""

from __future__ import annotations

import re
from functools import lru_cache

from .answers.ambiguity import as_negative, find_false_matches
from .answers.amounts import read_amount
from .answers.ground_truth import is_spreadsheet_number, matches_ground_truth
from .answers.kinds import compare_literals, is_literal, unquoted
from .answers.numeric import MAX_CHARACTERS
from .answers.plain_text import TRUTH_VALUES, unstyled
from .answers.spelling import to_halfwidth
from .answers.wording import normalize, without_initial_capital
from .extract import BoundExtractor

_STATEMENTS = ("The answer is {}.", "\\boxed{{{}}}", "<answer>{}</answer>")
"""The ways in which a completion can state the ground truth. An extractor may rewrite it differently in each."""
_CHOICE_WITH_TEXT = re.compile(r"\(?([A-Z])[.):] (?!.*(?<!\w)[A-Z][.)](?: |\Z))(?!or |and )\S.*")
_PADDING = re.compile(r"\A([-+]?)0+(?=[0-9]+(?:\.[0-9]+)?\Z)")
_MEASURE = re.compile(r"(-?[1-9][0-9]*(?:\.[0-9]+)?) ?(?:\^ ?(?:\\circ|\{\\circ\})|°|\\?%)")
_WORDING = re.compile(
    r"(?<![\w\\])[a-zA-Z] ?=|\A[^=]*=(?!.*=)|(?<![\w\\])[^\W\d_]{2,}+(?:/\w+)?(?![({\w])|(?<=[0-9] )[^\W\d_]\Z"
    r"""|[\u0900-\u0eff\u3040-\u9fff]|°[CF]|\\?[$€£¥₹¢]|(?<![0-9])\*\*|\*\*\Z|[\s,.()"`]"""
)
"""Matches what an extractor may drop without changing a value: "x =", words, units, currency signs and punctuation."""
_PAIR = re.compile(r"-?[0-9]+,[0-9]+")


class GroundTruth:
    """One accepted answer to a prompt, with the spellings that the prompt's extractor gives it.

    Example:
        >>> from quorum.voting.extract import Plugin, make_extractor
        >>> truth = GroundTruth("(B)", make_extractor(Plugin(name="auto")))
        >>> truth.matches("B"), truth.matches("C")
        (True, False)
    """

    def __init__(self, text: str, extract: BoundExtractor, *, reads_amounts: bool = True) -> None:
        """Store the ground truth. `reads_amounts` accepts each reading of a local notation, such as "70.000"."""
        self.text = text
        self._amount = read_amount(normalize(text)) if reads_amounts else None
        self._is_literal = is_literal(text) and not is_spreadsheet_number(text)
        forms = set() if self._is_literal else _extracted_forms(text, extract)
        self._extracted = set(map(_standard_form, forms))

    def matches(self, answer: str) -> bool:
        """Return whether an extracted answer states this ground truth."""
        if (is_equal := compare_literals([self.text, answer]).get((0, 1))) is not None:
            return is_equal
        if self._is_literal:
            return (content := unquoted(self.text)) is not None and _standard_form(content) == _standard_form(answer)
        if is_literal(answer):
            return (content := unquoted(answer)) is not None and self.matches(content)
        if matches_ground_truth(self.text, answer):
            return True
        given = _standard_form(answer)
        return given in self._extracted or _is_same(_standard_form(self.text), given) or self._is_amount(answer)

    def _is_amount(self, answer: str) -> bool:
        if (truth := self._amount) is None or (given := read_amount(answer)) is None:
            return False
        if find_false_matches([self.text, answer]):
            return False
        may_be_lists = all(_PAIR.fullmatch(one) for one in (self.text, answer))
        has_same_unit = truth.unit == given.unit or (not truth.unit and given.unit != "%")
        return has_same_unit and not may_be_lists and truth.values[0] in given.values


def _extracted_forms(text: str, extract: BoundExtractor) -> set[str]:
    """Return what the extractor reads from completions that state `text`, unless it reads only a part of the value."""
    if not extract.is_linear or len(text) > MAX_CHARACTERS:  # Other extractors are safe only in a worker process.
        return set()
    forms = set()
    for statement in _STATEMENTS:
        found = _try_extract(extract, statement.format(text))
        is_from_statement = found == _try_extract(extract, statement.format(""))
        if found and not is_from_statement and not _is_fragment(_unstyled(found), _unstyled(text)):
            forms.add(found)
    return forms


def _try_extract(extract: BoundExtractor, text: str) -> str | None:
    try:
        return extract(text)
    except Exception:  # noqa: BLE001 - a plug-in may reject a format that its prompts never ask for
        return None


def _is_fragment(found: str, text: str) -> bool:
    """Return whether `found` lacks a part of the value of `text`, as "3" does for "2 or 3" and for "x > 3"."""
    if choice := _CHOICE_WITH_TEXT.fullmatch(text):
        return choice[1] != found
    # Trailing zeros may replace a word, as in "7 million".
    kept, whole = (_WORDING.sub("", one).rstrip("0").lower() for one in (found, text))
    return kept != whole


def _unstyled(text: str) -> str:
    return as_negative(unstyled(to_halfwidth(text)))


@lru_cache(maxsize=4096)
def _standard_form(text: str) -> str:
    """Remove styling and leading zeros, and give each truth value and each choice letter one spelling."""
    if len(text) > MAX_CHARACTERS:
        return text
    text = _unstyled(text)
    if text.lower() in TRUTH_VALUES:
        return TRUTH_VALUES[text.lower()]
    return _PADDING.sub(r"\1", without_initial_capital(text))


def _is_same(truth: str, answer: str) -> bool:
    """Compare two standard forms. One side may add a degree or percent sign, and an answer may quote its choice."""
    if len(truth) == 1 and (choice := _CHOICE_WITH_TEXT.fullmatch(answer)):
        return choice[1] == truth
    for one, other in ((truth, answer), (answer, truth)):
        if (measure := _MEASURE.fullmatch(one)) and measure[1] == other:
            return True
    return matches_ground_truth(truth, answer)
