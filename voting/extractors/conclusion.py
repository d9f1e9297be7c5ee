"""Finds the result of a text without an answer marker, on a separate line or in its last sentences."""

from __future__ import annotations

import re
from fractions import Fraction

from ..answers.numeric import numeric_value
from ..answers.spelling import to_halfwidth
from .sentence import (
    MARK,
    MOST_OF_ALL,
    NUMBER_WORD,
    ORDER,
    RESULT,
    SO,
    WHICH,
    Clause,
    choose_quantity_or_name,
    is_formula,
    phrase,
    phrases,
    read_clause,
    stated_name,
    stated_quantity,
)

_MAX_CHARACTERS = 3000
"""Only this many characters at the end of a text are read."""
_MAX_VALUE_LINE_CHARACTERS = 100
"""A line with more characters than this is never treated as a bare result such as "12 apples" or "Total: 12"."""
_MAX_PARTS = 8
_MAX_NAME_SENTENCES = 2
"""Only this many sentences at the end of a text are searched for an answer that is a name, such as "Dana"."""
_DISPLAY = re.compile(r"\\\[.*?\\\]|\$\$.*?\$\$|\\begin\{([a-z]+\*?)\}.*?\\end\{\1\}", re.DOTALL)
_END_INSIDE = re.compile(r"[.,]\s*(?=(?:\\\]|\$\$)\Z)")
_PROGRAM = re.compile(r"```[ \t]*(?!output|text|plain)[A-Za-z+]+[0-9]?[ \t]*\n(.*?)(?:```|\Z)", re.DOTALL)
_PRINTED = re.compile(r"(?:#\s*(?:Output:?\s*)?|>>>[^\n]*\n)([-+]?[0-9][^\n]*)\s*\Z")
_SENTENCE = re.compile(
    r"(?<!\b[DMS][rst]\.)(?<!\bMrs\.)(?<!\bvs\.)(?<!\bapprox\.)(?<! [K-Z]\.)(?<!(?i:\b[ap]\.m\.))(?<![0-9]!)(?<=[.!?])"
    r"""[*_"')\]”]*(?:\s+|\Z)|(?<=।)|(?<=[^\x00-\x7f][.!?;])"""
)
_BULLET = re.compile(r"[#>\s]*(?:[-*+•]\s+|[*_]*[0-9]{1,2}[.)]\s+)?(?=\S)")
_FIRST = re.compile(r"(?!1\.)([0-9]{1,2})\.\s+(?=[A-Z가-힣])")
"""Matches a number that opens a reply as its answer, such as the 12 in "12. This is because ...".

"1." does not match, because it usually starts a numbered list.
"""
_SENTENCE_START = r"(?im)(?:^|(?<=[.!?:] )|(?<=[^\x00-\x7f][.!?]))[\s>#*_(]*"
_ASIDE = re.compile(rf"{_SENTENCE_START}(?:{phrase('explanation')}|{phrase('digression')})")
_DIGRESSION = re.compile(rf"{_SENTENCE_START}{phrase('digression')}")
_WRONG = phrases("wrong")
UNANSWERED = phrases("unanswered")
_CUT_OFF_ENDING = re.compile(rf"(?i){phrase('torn')}\Z")
_ITEM = re.compile(r"[#* ]*[0-9]{1,2}[.)]|[^\n]*[0-9] [-+×/]")
"""Matches a last line that breaks off in the middle of a numbered list or a calculation."""
_UNFINISHED_CLAUSE = re.compile(r"[0-9],? (?:but|so|because|where|which) [^0-9]*[a-z]$")
_WORDS_OF_A_HEADING = 7
_CALCULATION = re.compile(rf"{MARK}\s*[-+*/x×÷·−–]\s*{MARK}\s*(?:=|is(?: equal to)?|equals)\s*{MARK}")
_QUANTITIES_OF_A_CALCULATION = 3
_CONCLUSION = re.compile(r"(?i)\n[#*_ ]*conclusion[*_: ]*\n\s*(?=\W{0,3}\w)")
_ENDED = re.compile(r"""\w{2}[)"'*]*[.!?]\s|[^\x00-\x7f][.!?]""")
_WORD = re.compile(r"[^\W\d_]{3}")
_CONCLUDES = re.compile(rf"(?i)\W*{phrase('concludes')}")
_REMARK = re.compile(rf"(?i)\W*{phrase('remark')}")
_COUNTED = re.compile(
    rf"(?:{MARK}(?!(?:st|nd|rd|th)\b)(?:\s*,\s*{MARK})*|[a-z]\s*=\s*{MARK})(?: ?[^\W\d_]+){{0,2}}[.!]?"
)
_LABELLED = re.compile(rf"[^{MARK}:]{{1,40}}:\s*{MARK}(?:\s[^\W\d_]+){{0,2}}\.?")
_TOTAL = phrases("total")
_NEXT_PART = re.compile(r"[,;]\s+(?=\(?[b-h][.)]\s)")
_PART = re.compile(r"[*_(\s]*([a-h])[*_]*[.)][*_)]*\s*(\S.*)")


def extract_conclusion(text: str) -> str | None:
    """Return the result of a completion that is written in plain sentences, without an answer marker.

    Returns:
        The resulting number. Thousands separators and currency signs are removed. A percent sign, AM/PM or fraction is
            kept. Several results are joined with commas. A name is returned if the text concludes with one. The result
            is None if the text is ambiguous or states no result.

    Example:
        >>> extract_conclusion("Each pot costs $3. In total, Ivan will spend $27 filling all 9 pots.")
        '27'
        >>> extract_conclusion("He gives 12 to Ann and keeps 15.") is None
        True
    """
    text = _DISPLAY.sub(
        lambda math: _END_INSIDE.sub("", math[0].replace("\n", " ")), to_halfwidth(text[-_MAX_CHARACTERS:])
    )
    programs = _PROGRAM.findall(text)
    whole = _PROGRAM.sub("\n", text)
    said = _remove_asides(whole)
    if said is whole and _is_cut_off(text):
        if _WRONG.search(text):
            return None
        cut = max(map(text.rfind, ("\n", ". ")))
        found = _single_calculation_result(text[:cut])
        return None if found and re.search(rf"\b{re.escape(found)}(?: more)? ?[-+*/×÷ ]", text[cut:]) else found
    if derived := _derived_result(whole):
        return derived
    if asked := UNANSWERED.search(said):
        return _single_calculation_result(said[: asked.start()])
    last = _CONCLUSION.split(said, maxsplit=1)[-1]
    lines = [line.strip() for line in last.splitlines() if any(map(str.isalnum, line))]
    found = (_result_from_lines(lines) or _result_from_sentences(lines, said)) if lines else None
    return found or (_program_output(programs[-1]) if programs else None)


def _derived_result(text: str) -> str | None:
    """Return the result of the last calculation if the closing sentence concludes with it, and None otherwise.

    This agreement outweighs any earlier phrase. "To find this" or "is unknown" then belongs to a step of the solution,
    and neither starts a trailing explanation nor declines to answer.
    """
    lines = [line.strip() for line in text.splitlines() if any(map(str.isalnum, line))]
    sentences = _split_sentences(lines[-_MAX_PARTS:]) if "=" in text else []
    if len(sentences) < 2 or _is_cut_off(text) or _result_from_lines(lines):
        return None
    last = sentences[-1]
    if _ASIDE.match(last) or UNANSWERED.search(last) or _DIGRESSION.search(text):
        return None
    if _lone_value(sentences[0]) or _FIRST.match(lines[0]):  # The reply opens with its answer.
        return None
    stated = stated_quantity(last, text)
    if WHICH.search(last) and (clause := read_clause(last)).results and clause.values.count(stated) > 1:
        stated = clause.results[-1]  # The sentence goes on to calculate with its first number.
    results = read_clause(text).results
    if results and stated and _same_number(stated, results[-1]):
        return choose_quantity_or_name(last, stated)
    return None


def _same_number(one: str, other: str) -> bool:
    return one == other or numeric_value(one) == numeric_value(other) is not None


def _remove_asides(text: str) -> str:
    """Remove a trailing explanation, verification or sign-off, so that its numbers are not taken for the answer.

    Only a passage that starts after the text's first number is removed. The text is left whole if it goes on to admit a
    mistake, because a corrected answer may follow.
    """
    number = re.search("[0-9]", text) or NUMBER_WORD.search(text)
    if number is None or _WRONG.search(text, number.end()):
        return text
    aside = _ASIDE.search(text, number.end())
    return text[: aside.start()] if aside else text


def _is_cut_off(text: str) -> bool:
    """Return whether a completion appears to break off before its end.

    One sign is an ending that needs a continuation, such as an unclosed formula or an empty list item. Another is a
    last sentence without final punctuation in a text whose earlier sentences have it.
    """
    text = text.rstrip(" \n$")
    if _CUT_OFF_ENDING.search(text) or text.rfind("\\[") > text.rfind("\\]"):
        return True
    line = text[text.rfind("\n") + 1 :].strip()
    is_next = line.isdecimal() and f"\n{int(line) - 1}. " in text
    if is_next or (line != text and _ITEM.fullmatch(line)):
        return True
    last = re.split(r"[:|!?]|[.](?![0-9])", line)[-1]
    is_unsaid = _CONCLUDES.match(last) is not None and not any(map(str.isdigit, last)) and not stated_name(last)
    if _UNFINISHED_CLAUSE.search(last) or (is_unsaid and last == line):
        return True
    has_digits = any(map(str.isdigit, last))
    has_words = _WORD.search(last) is not None if has_digits else any(map(str.isalpha, last))
    needs_end = "=" not in last and has_words and not _lone_value(line)
    is_long = last.count(" ") > _WORDS_OF_A_HEADING and not has_digits
    return needs_end and (is_long or ORDER.match(last) is not None or _ENDED.search(text) is not None)


def _single_calculation_result(text: str) -> str | None:
    """Return the result if all quantities in the text belong to a single calculation: "3 + 4 = 7" gives "7"."""
    clause = read_clause(text)
    done = list(_CALCULATION.finditer(clause.pattern))
    quantities = {value for one in done for value in clause.part(*one.span()).values}
    if not done or quantities != set(clause.values) or len(quantities) > _QUANTITIES_OF_A_CALCULATION:
        return None
    return clause.part(*done[-1].span()).values[-1]


def _program_output(program: str) -> str | None:
    """Return the output shown at the end of a program, such as 42 in "# Output: 42", or None."""
    printed = _PRINTED.search(program)
    return printed[1].strip() if printed else None


def _result_from_lines(lines: list[str]) -> str | None:
    """Return the result from lines that are not sentences, or None if they give none.

    The result can be a number alone on the first or last line, the total in a table, or a list of values. For example,
    the lines "a) 5" and "b) 7" give "5, 7".
    """
    if lines[-1].startswith("|"):
        cell = lines[-1].strip("| ").rpartition("|")[2].strip(" *_$")
        has_total = any(line.startswith("|") and _TOTAL.search(line) for line in lines)
        is_whole = lines[-1].endswith("|") and has_total
        return (_lone_value(cell) or (cell if is_formula(cell) else None)) if is_whole else None
    parts = [part for line in lines[-_MAX_PARTS:] for one in _NEXT_PART.split(line) if (part := _PART.match(one))]
    if len(parts) > 1 and [part[1] for part in parts] == list("abcdefgh"[: len(parts)]):
        values = [_lone_value(part[2]) for part in parts]
        return ", ".join(filter(None, values)) if all(values) else None
    labels = [
        read_clause(line) for line in lines[-_MAX_PARTS:] if ":" in line and len(line) <= _MAX_VALUE_LINE_CHARACTERS
    ]
    labelled = [label for label in labels if _LABELLED.fullmatch(label.pattern)]
    if len(labelled) > 1 and len(labelled) >= len(lines) - 1 and labelled[-1] is labels[-1] and ":" in lines[-1]:
        has_total = _TOTAL.search(labelled[-1].pattern) is not None
        return ", ".join(label.values[0] for label in labelled[-has_total:])
    bullets = [_lone_value(line) for line in lines[-_MAX_PARTS:] if line.startswith(("- ", "* ", "• "))]
    if len(bullets) > 1 and all(bullets) and _lone_value(lines[-1]) == bullets[-1]:
        return ", ".join(filter(None, bullets))
    return _lone_value(lines[-1]) or (_lone_value(lines[0]) if "=" not in lines[0] else None)


def _lone_value(line: str) -> str | None:
    """Return the value of a line that holds only a quantity and at most two words: "12 apples" gives "12"."""
    if len(line) > _MAX_VALUE_LINE_CHARACTERS:
        return None
    clause = read_clause(_BULLET.sub("", line, count=1).strip("*_`= "))
    return ", ".join(clause.values) if _COUNTED.fullmatch(clause.pattern) else None


def _split_sentences(lines: list[str]) -> list[str]:
    """Split lines into sentences, dropping questions and any closing remarks."""
    sentences = [part for line in lines for part in _SENTENCE.split(_BULLET.sub("", line, count=1))]
    sentences = [
        part.strip(" .!。！।") for part in sentences if part.strip() and not part.rstrip().endswith(("?", "？"))
    ]
    while len(sentences) > 1 and _REMARK.match(sentences[-1]) and not SO.search(sentences[-1]):
        del sentences[-1]
    return sentences


def _result_from_sentences(lines: list[str], text: str) -> str | None:
    """Return the result of the last sentence in `lines` that states one, or None.

    `text` is the whole reply. Its calculations decide between several possible results in one sentence.
    """
    if (first := _FIRST.match(lines[0])) and not any(line.startswith(f"{int(first[1]) + 1}.") for line in lines):
        results = read_clause("\n".join(lines)).results
        if not results or first[1] in results:
            return first[1]
        lines = [lines[0][first.end() :], *lines[1:]]
    sentences = _split_sentences(lines)
    if not sentences:
        return None
    if "=" not in sentences[0] and (alone := _lone_value(sentences[0])):
        return alone
    if (
        MOST_OF_ALL.search(sentences[0])
        and not read_clause(sentences[0]).values
        and (name := stated_name(sentences[0]))
    ):
        return name
    if len(sentences) == 2 and (answer := _result_before_explanation(*map(read_clause, sentences))) is not None:
        return answer or None
    for back, sentence in enumerate(reversed(sentences)):
        told = stated_quantity(sentence, text)
        if back < _MAX_NAME_SENTENCES:
            told = choose_quantity_or_name(sentence, told)
        if told is not None or _CONCLUDES.match(sentence):
            return told or None
    return None


def _result_before_explanation(first: Clause, last: Clause) -> str | None:
    """Return the answer of a two-sentence reply that states a result and then explains it with two numbers.

    For example, "The total is 20. He has 8 red and 12 blue ones" gives "20", because 8 + 12 is 20. A difference,
    product or quotient of the two numbers also counts.

    Returns:
        The number in the first sentence, or None if the reply does not have this form. The result is "" (ambiguous) if
            the first sentence does not present its number as a result. In "Tom has 20 apples. He eats 8 and keeps 12",
            the answer could be 20 or 12.
    """
    if len(first.values) != 1 or len(last.values) != 2 or RESULT.search(last.pattern):
        return None
    try:
        answer, one, other = (Fraction(value) for value in (*first.values, *last.values))
    except (ValueError, ZeroDivisionError):
        return None
    if answer not in (one + other, abs(one - other), one * other, other and one / other, one and other / one):
        return None
    return first.values[0] if RESULT.search(first.pattern) else ""
