"""Tells a result from a number that a sentence only makes a claim about, as in "1900 is not a leap year".

Opposite claims share their subject, so they would vote together if the subject counted as their answer.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

from ..answers.spelling import to_halfwidth
from .sentence import MARK, Clause, phrase, phrases, read_clause

_MAX_CHARACTERS = 1000
"""Only this many characters at the end of a text are read."""
_CLAUSE = re.compile(r"[^,.;:!?()\n،।]+")
_VERDICT = re.compile(
    rf"(?i)\W*(?P<word>{phrase('yes')}|(?P<no>{phrase('no')}))[*_]*(?:[,.!:،।]| [–—-])\s*"
    r"(?P<sentence>(?:[^.!?\n]|\.[0-9])*)"
)
_IS, _IS_NOT, _NEGATION = phrases("is"), phrases("is_not"), phrases("negation")
_DENIED = re.compile(rf"(?i){phrase('denies')} ?\Z")
_IDENTIFIES = phrases("identifies")
_COUNTS = phrases("counts")
_JUDGES = phrases("judges")
_OPENING = re.compile(rf"(?i)\W*(?:{phrase('concludes')}\W*)?")
_PREDICATE = re.compile(r"\S* [^\W\d]\S* \S")
_GIVES_RESULT = re.compile(rf"(?i)\b(?:{phrase('answer_is')}|{phrase('answer_elsewhere_is')}) \Z")


def check_claim(text: str, answer: str, *, is_marked: bool = False) -> str:
    """Return `answer` if `text` gives it as a result. Otherwise return the text's opening yes or no, or else "".

    A number that shares its clause with a negation is no result, unless a calculation gave it. Neither is a number that
    opens its clause, unless the clause identifies it as the result or counts something.

    Args:
        text: The sentences from which the answer was read.
        answer: The number or name that was read.
        is_marked: Whether the text follows a marker such as "Answer:", after which a result normally comes first.

    Example:
        >>> [check_claim(text, "91") for text in ("91 is the sum.", "91 is prime.", "Nein, 91 ist nicht prim.")]
        ['91', '', 'Nein']
    """
    verdict = _VERDICT.match(to_halfwidth(text[:_MAX_CHARACTERS]))
    text = to_halfwidth(text[-_MAX_CHARACTERS:])
    if verdict and answer not in read_clause(verdict["sentence"]).values:
        verdict = None  # The word may only acknowledge the request.
    head, found, tail = text.rpartition(answer.rpartition(", ")[2])
    tail = tail.lstrip("$*_\\)")
    is_denied = found and (_IS_NOT.match(tail) or (", " in answer and tail.startswith((" are not", " aren't"))))
    if not is_denied and head.rstrip("$ ").endswith("="):  # This common case needs no parsing.
        return answer
    whole = read_clause(text)
    if answer not in whole.values:
        return "" if is_denied else answer
    *earlier, (before, after) = _mentions(whole, answer)
    if any(len(end.split()) < 2 and _GIVES_RESULT.search(start) for start, end in earlier[-1:]) and not verdict:
        return answer  # Any claim is a remark on the result, as in "The sum is 91, and 91 is not prime".
    instead = verdict["word"].capitalize() if verdict else ""
    if _IS_NOT.match(after) or _DENIED.search(before):
        return instead
    is_measure = answer.endswith("%") or f"${answer}" in text.replace(f"${answer}$", "")
    is_result = is_measure or _IDENTIFIES.search(after)
    if (_IS.match(after) and not is_result) or (verdict and verdict["no"] and not _GIVES_RESULT.search(before)):
        return answer if answer in whole.results else instead
    is_first = _OPENING.fullmatch(before) and _PREDICATE.match(after) and not is_result
    is_count = (is_marked or _COUNTS.match(after)) and not _JUDGES.search(after) and not verdict
    is_doubted = (is_first and not is_count) or _NEGATION.search(f"{before} {after}")
    return "" if is_doubted and answer not in whole.results else answer


def _mentions(whole: Clause, value: str) -> Iterator[tuple[str, str]]:
    """Yield the words before and after each occurrence of a value, within its clause."""
    values = iter(whole.values)
    for clause in _CLAUSE.findall(whole.pattern):
        for mark in re.finditer(MARK, clause):
            if next(values) == value:
                yield clause[: mark.start()], clause[mark.end() :]
