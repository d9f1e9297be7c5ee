"""Finds the variables whose letter case matters in a question, such as the radii R and r."""

from __future__ import annotations

import re

_RUN = re.compile(r"\\(?:text[a-z]*|mathrm)\{[^{}]*\}|\\[A-Za-z]+|['’][a-z]\b|([A-Za-z]+)")
"""Matches a run of letters, and captures it unless it is a LaTeX command, LaTeX text or the ending of "Ann's"."""
_CAPITAL = re.compile(r"[A-Z](?<![A-Za-z\\].)(?![A-Za-z])")
_ARTICLE = re.compile(r"(?:(?:^|(?<=[.?!:] ))A|(?<![^\s(])a) (?!(?:and|or|is|be)\b)(?=[\w$]|\\[($])", re.MULTILINE)
"""Matches the article "a", or "A" at the start of a sentence."""


def variables_in(text: str, longest: int = 1) -> set[str]:
    """Return the letters that stand in runs of at most `longest` letters."""
    return set("".join(run for run in _RUN.findall(text) if len(run) <= longest))


def letters_in_both_cases(question: str) -> str:
    """Return the lowercase letters that stand alone in a question both in upper and in lower case, other than articles.

    Example:
        >>> letters_in_both_cases("The radii are R and r. Find x.")
        'r'
    """
    variables = variables_in(_ARTICLE.sub("", question)) if _CAPITAL.search(question) else set()
    return "".join(sorted(letter for letter in variables if letter.islower() and letter.upper() in variables))
