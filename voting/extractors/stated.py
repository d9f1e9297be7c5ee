"""Extractors for stated answers: "The final answer is X.", "**Answer:** X", or a multiple-choice letter.

Only the value is extracted. Any explanation after it in the same sentence is dropped.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from functools import lru_cache
from string import ascii_uppercase
from typing import Annotated

from pydantic import Field, field_validator

from quorum.registry import Options

from ..answers.spelling import MATH
from .boxed import extract_boxed, last_match
from .reply import after_thinking, around_reasoning

_BLOCK = r"\{(?:align|equation|gather|center|aligned|gathered|split)\*?\}"
SPACE = "".join(char for char in map(chr, range(0x3001)) if char.isspace())
_LOOSE = SPACE + "*_`"
_FINAL = _LOOSE + "\u2713\u2714\u2705.,;:\u3002\uff0c\uff1b\uff1a"
_BEFORE = re.compile(
    r"(?>[\s}]|[*_]++(?=\s)|(?<=\n)(?>[-=*_][ \t]*){3,}+(?=\n)|(?<=\n)[ \t]*+(?:>|[-*+\u2022][ \t]|[0-9]\.[ \t])"
    rf"|\\begin{_BLOCK}(?:\s*&)?"
    r"|(?:as follows|[a-z ]{0,40}?the following(?! reason)(?: [a-z]+)?"
    r"|equal to|given by|found to be|simply|therefore|thus|hence|exactly|just|clearly"
    r"|indeed|(?:the|a total of) (?:number|value|fraction|integer|quantity|point|interval|function)s?"
    r"(?: is| are| equals)?(?= [$\\\d(\[-]))"
    r"(?![A-Za-z])[ \t]*+[:,\uff1a]?)*+",
    re.IGNORECASE,
)
"""Matches filler between a phrase such as "the answer is" and the value, for example a bullet or "as follows"."""
_FENCE = re.compile(r"(```|~~~|`)(?>(?<=[`~]{3})[ \t]*+[\w+-]*+[ \t]*+\n)?+")
_BLOCK_END = re.compile(rf"\\end{_BLOCK}")
EMPHASIS = re.compile(r"[*_]{1,3}")
_SHORTENED = r"(?<!\b[DMS]r)(?<!\b[MS]t)(?<!\bMs)(?<!\bMrs)(?<!\bvs)(?<!\bapprox)"
"""Lookbehinds that prevent the period of an abbreviation, such as "Dr.", from ending a sentence."""
_END = re.compile(rf"""\n|</|<\||{_SHORTENED}[.!?](?=[*_"'\u201d]*+(?:\s|\Z|<))|[\u3002\uff01\uff1b]""")
_VALUE = r"[-+\u2212]?[$\\\d(\[{\u20ac\u00a3\u00a5]|\w\s*[=(<>]|\w\b(?!\s+\w{2})"
_REASON = re.compile(
    r"(?:[,;]?\s+(?:since|because|hence|whereas|so that|which|i\.e\.|all in all|in total|in all|altogether"
    r"|as (?:we|the|it|each|there|shown|required|claimed|desired|expected|needed|asked|stated|above|was|well as we)"
    r"|and (?:we|so|this|that|it|he|she|they|there|therefore|thus|hence|nothing))\b)"
    r"|(?:,\s+(?:the|an?|who|whose|with|in|at|on|but|not|as|so|for|where|when|if|while|thus|therefore)\b)"
    r"|(?P<number>,\s+(?!(?:and|or)\b)(?=[^\W\d_]{2,}+(?!\())"
    r"|,\s+(?:and|or)\s+(?!"
    + _VALUE
    + r")|\s+(?:so|as|where|for|if|when|after|but|not)\b|\s+of\s+(?:the|an?|his|her|their|its|all)\b"
    r"|(?<=[$)\]])\s*(?:\u3067\u3059|\u3067\u3042|\uc785\ub2c8\ub2e4)|[:;]\s+(?=[^\W\d_]{2,})|\s+and\s+(?!"
    + _VALUE
    + r")(?=[^\W\d_]{2,})|\s+[-\u2013\u2014]+\s+(?=[^\W\d_]{2,})|\s*[\u2013\u2014]+\s*(?=[^\W\d_]{2,})"
    r"|\s+\((?!\s*(?:mod|\\|[-\d]))(?=[^()]*[^\W\d_]{2,})|[\uff0c\uff08](?=[^\W\d_]{2,}))",
    re.IGNORECASE,
)
"""Matches the start of an explanation after the answer, such as ", since".

The phrases in the regex group named `number` count as an explanation only if the answer before them is a number, a
formula or a single letter.
"""
_MAX_STATEMENT_CHARACTERS = 500
"""Only this many characters after "the answer is" are searched for an explanation to cut off, such as ", since"."""
_IS_VALUE = re.compile(r"[0-9=\\$^\u221a\u03c0]|[A-Z]\Z|\(?[A-Z]\)\Z")
_NOT_AN_ANSWER = re.compile(
    r"(?:\W*|(?:as )?(?:follows|above|below|shown.*|given (?:above|below).*|boxed.*)|the following.*)\Z",
    re.IGNORECASE | re.DOTALL,
)


def read_value(text: str, start: int) -> str | None:
    r"""Return the value that follows an answer marker such as "the answer is".

    Line breaks, horizontal rules, quote marks, code fences and LaTeX environments before the value are skipped. The
    value ends with its sentence, line or block, or where an explanation begins, as in "72, since ...".

    Args:
        text: The text of one completion.
        start: The position just after the marker.

    Returns:
        The value without surrounding math delimiters, emphasis or final punctuation, or None if there is no value.

    Example:
        >>> read_value("is:\n```\n24\n```", 3), read_value("is $72$, which is even.", 2)
        ('24', '72')
    """
    position = _skip_filler(text, start)
    fence = _FENCE.match(text, position)
    if fence is not None:
        close = text.find(fence[1], fence.end())
        inside = text[fence.end() : close if close >= 0 else len(text)]
        return strip_wrappers(inside) or None
    emphasis = EMPHASIS.match(text, position)
    if emphasis is None:
        statement = _statement(text, position)
    else:
        statement = _statement(text, emphasis.end()).replace(emphasis[0], "", 1)
    value = strip_wrappers(drop_unmatched_bracket(_remove_explanation(statement).rstrip(_FINAL)))
    return None if _NOT_AN_ANSWER.match(value) else value


def statement_at(text: str, start: int) -> str:
    """Return the rest of the sentence or line after a phrase such as "the answer is", which ends at `start`.

    Any explanation after the answer is included.
    """
    return _statement(text, _skip_filler(text, start))


def _skip_filler(text: str, start: int) -> int:
    match = _BEFORE.match(text, start)
    return match.end() if match else start


def _statement(text: str, start: int) -> str:
    """Return the sentence or line that begins at `start`, cut at the end of an enclosing LaTeX environment."""
    return _BLOCK_END.split(sentence_at(text, start, _END), maxsplit=1)[0]


def sentence_at(text: str, start: int, end: re.Pattern[str]) -> str:
    """Return the text from the position `start` up to the next match of the sentence-ending pattern `end`.

    If the text begins with a math expression, punctuation inside that expression does not end the sentence.
    """
    position = start
    for opening, closing in MATH:
        if text.startswith(opening, start):
            close = text.find(closing, start + len(opening))
            if close >= 0 and (opening != "$" or is_inline_math(text, start, close)):
                position = close + len(closing)
            break
    if text.endswith((".$", ".\\)"), start, position):
        return text[start:position]
    end_of_sentence = end.search(text, position)
    return text[start : end_of_sentence.start() if end_of_sentence else len(text)]


def is_inline_math(text: str, start: int, end: int) -> bool:
    """Return whether the dollar signs at `start` and `end` delimit math ("$x$") and are not prices ("$5 and $6")."""
    between = text[start + 1 : end]
    return "\n" not in between and between.strip() == between != "" and not text[end + 1 : end + 2].isdigit()


def _remove_explanation(statement: str) -> str:
    """Cut a statement at the first explanation outside math and brackets: "72, since 8 * 9 = 72" gives "72"."""
    for reason in _REASON.finditer(statement, 0, _MAX_STATEMENT_CHARACTERS):
        head = statement[: reason.start()].rstrip(_FINAL)
        if not head.strip(_LOOSE) or not _is_closed(head):
            continue
        if reason["number"] is None or _IS_VALUE.search(head.strip("*_ ")):
            return head
    return statement


def _is_closed(head: str) -> bool:
    """Return whether every math delimiter and bracket in the text is closed. "[0, 1)" counts as closed."""
    opened = sum(map(head.count, "([{")) - sum(map(head.count, ")]}"))
    return opened <= 0 and (head.count("$") % 2 == 0 or "$$" not in head and not _has_open_math(head))


def _has_open_math(head: str) -> bool:
    last = head.rfind("$")
    return not head[last + 1 : last + 2].isdigit()


def drop_unmatched_bracket(answer: str) -> str:
    """Remove a trailing brace or parenthesis that has no opening partner in the answer: "7)" gives "7"."""
    if answer.endswith("}") and answer.count("}") > answer.count("{"):
        return answer[:-1]
    if answer.endswith(")") and answer.count(")") > answer.count("(") and "[" not in answer and "]" not in answer:
        return answer[:-1]
    return answer


def strip_wrappers(answer: str, loose: str = _LOOSE, final: str = _FINAL) -> str:
    """Strip final punctuation, emphasis and math delimiters from around an answer: "**$7$**." gives "7".

    `loose` holds the characters to strip from the start, and `final` those to strip from the end.
    """
    while True:
        shorter = answer.lstrip(loose).rstrip(final)
        for opening, closing in MATH:
            inner = shorter[len(opening) : -len(closing)]
            if shorter.startswith(opening) and shorter.endswith(closing) and opening not in inner:
                shorter = inner
                break
        if shorter == answer:
            return answer
        answer = shorter


# ---- Answers stated as "The answer is ..."

_IS = r"[\s*_]++(?i:is|(?:should|must|would) be)\b(?:[ \t*_]*+[:\uff1a])?|[ \t*_]*+[:\uff1a]"
_STATES = rf"(?<![A-Za-z0-9].)(?i:nswer)(?:{_IS})"
HEADING = r"[#*_ \t]*+(?i:final answer)[*_ \t\r]*+(?=\n\s*+(?!is\b))"
_MARKER = re.compile(rf"a{_STATES}|A{_STATES}|\n{HEADING}")
"""Matches a phrase that introduces the answer, such as "answer is" or "Answer:".

"a" and "A" are separate alternatives because that is much faster than a case-insensitive search.
"""
_ELSEWHERE = re.compile(
    r"\u7b54(?!\u3048)\u6848?[*_ ]*(?:\u662f|\u4e3a|\u70ba)?[*_ ]*[:\uff1a]?|\u7b54\u3048[*_ ]*(?:\u306f|[:\uff1a])"
    r"|\ub2f5[*_ ]*(?:\uc740|[:\uff1a])|(?i:\u043e\u0442\u0432\u0435\u0442)[*_ ]*[:\u2014\u2013-]"
    r"|(?i:r\u00e9ponse)(?: finale)?[*_ ]*(?:est|:)"
)
"""Matches the equivalent of "the answer is" in Chinese, Japanese, Korean, Russian or French."""


@around_reasoning
def extract_final_answer(text: str, options: Options | None = None) -> str | None:
    r"""Extract the value after the last "final answer is", "answer is" or "answer:".

    - The marker can be in any case, in bold, or a "Final Answer" heading. Chinese, Japanese, Korean, Russian and French
      markers are also recognized.
    - The value can be inside a code fence, quote, list or LaTeX environment. Math at its start can span several lines.
    - The value ends with its sentence or where an explanation begins, as in "72, since ..." or "72 (seventy-two)". A
      decimal point does not end a sentence. An exclamation mark does, unless it is in math such as `$5!$`.
    - If the statement contains a `\boxed{}`, the content of the box is the answer.
    - Only the last marker counts. If nothing follows it, the completion abstains.

    Args:
        text: The text of one completion.
        options: Unused.

    Returns:
        The value without surrounding whitespace, math delimiters, emphasis or final punctuation, or None.

    Example:
        >>> extract_final_answer("The final answer is $x^2$. I hope it is correct.")
        'x^2'
        >>> extract_final_answer("**Answer:** 3.5 km, as shown above\nThat is all.")
        '3.5 km'
    """
    text = "\n" + after_thinking(text)
    marker = last_match(_MARKER, text)
    if not text.isascii():
        other = last_match(_ELSEWHERE, text)
        marker = other if marker is None or (other is not None and other.start() > marker.start()) else marker
    if marker is None:
        return None
    statement = statement_at(text, marker.end())
    if "\\boxed" in statement or "\\fbox" in statement:
        return extract_boxed(statement)
    return read_value(text, marker.end())


# ---- Multiple-choice letters

_OPEN = r"""(?>[\s*_"'(\[{$]|\\[(\[]|\\(?:text|mathrm|mathbf|rm|bf)[a-z]{0,2}\b|(?i:option|choice|letter)\b)*+"""
_CLOSE = r"""(?>[\s*_"')\]}$.:!]|\\[)\]])*+"""
_PUNCTUATION = r"""(?:[,;:!?)\]}$"<\u2013\u2014]|\.(?!\d)|\*(?!\w)|_(?![\w{])|'(?!\w)|\\[)\]\\]|\s*+\Z|[ \t\r]*+\n)"""
# The words that introduce a multiple-choice letter. The first letter is split off so that the pattern can start with a
# literal, which is much faster than a case-insensitive search.
_STATING = tuple((word[0], word[1:]) for lower in ("answer", "option", "choice") for word in (lower, lower.title()))
# After these words, no choice is being stated: "each option: A) ..." discusses all options. The fixed-width lookbehind
# that uses them relies on "answer", "option" and "choice" all having six letters.
_EACH = ("each", "every", "each answer")
_AFTER_ARTICLE = r"(?:because|since|as|which|due|for|from)\b"
_CHOICE_ELSEWHERE = ("\u7b54", "\u9009", "\u9078", "\ub2f5")
"""The characters for "answer" and "choose" in Chinese, Japanese and Korean."""
_ARTICLES = "AI"
"""Multiple-choice letters that are also English words. Before another word, as in "I think", they are no answer."""


class ChoiceOptions(Options):
    """Options of the `choice` extractor."""

    letters: Annotated[str, Field(pattern="^[A-Z]{2,26}$")] = ascii_uppercase
    """The valid option letters, in upper case."""

    @field_validator("letters")
    @classmethod
    def _check_letters(cls, letters: str) -> str:
        if len(set(letters)) < len(letters):
            raise ValueError(f"The option letters must list each multiple-choice letter only once, got {letters!r}.")
        return letters


_ALL_LETTERS = ChoiceOptions()


@dataclass(frozen=True, slots=True)
class _Patterns:
    boxed: re.Pattern[str]
    stated: re.Pattern[str]
    bold: re.Pattern[str]
    alone: re.Pattern[str]
    correct: re.Pattern[str]
    said: re.Pattern[str]
    elsewhere: re.Pattern[str]


@around_reasoning
def extract_choice(text: str, options: ChoiceOptions = _ALL_LETTERS) -> str | None:
    r"""Extract the letter of a multiple-choice answer, as used in GPQA.

    These formats are tried in order:

    - The last box, if it starts with a letter: `C`, `\text{(C)}` or `C. Paris`.
    - The last "answer is" or "answer:" that is followed by a letter. "option", "choice" and the Chinese, Japanese and
      Korean equivalents also count.
    - Bold text at the end of the last line: `**C**` or `**(C) Paris**`.
    - A last line that holds only a letter, or that says "C is correct" or "I choose C".

    "A", "I" and lower-case letters are not choices if another word follows. There is also no choice if two letters are
    named ("B and D") or all options are being listed ("each option: A) ...").

    Returns:
        One upper-case letter from `options.letters`, or None.

    Example:
        >>> extract_choice("A is too small. The answer is (C).")
        'C'
        >>> extract_choice("The answer is A good question.") is None
        True
    """
    text = after_thinking(text)
    patterns = choice_patterns(options.letters, rf"{_IS}|[ ][-\u2013\u2014][ ]")
    boxed = extract_boxed(text)
    found = patterns.boxed.match(boxed) if boxed else None
    found = found or last_match(patterns.stated, text)
    if any(word in text for word in _CHOICE_ELSEWHERE) and (other := last_match(patterns.elsewhere, text)):
        found = other if found is None or (found.string is text and other.start() > found.start()) else found
    if found is None:
        last_line = text[text.rstrip().rfind("\n") + 1 :].strip()
        found = patterns.bold.search(last_line) or patterns.alone.match(last_line) or patterns.correct.search(last_line)
        found = found or patterns.said.search(last_line)
    return next(letter for letter in found.groups() if letter).upper() if found else None


@lru_cache(maxsize=16)
def choice_patterns(letters: str, states: str) -> _Patterns:
    """Compile the regular expressions that find a multiple-choice answer in each supported format.

    `letters` holds the valid option letters, such as "ABCD". `states` is a pattern for the text between the word
    "answer" and the letter, such as " is ".
    """
    any_case = letters + letters.lower()
    articles = "".join(letter for letter in letters if letter in _ARTICLES)
    plain = "".join(letter for letter in letters if letter not in _ARTICLES)
    word = [rf"(?<=[{plain}])[ \t]++[A-Za-z(\[\u2013\u2014-]"] if plain else []
    word += [rf"(?<=[{articles}])[ \t]++(?:{_AFTER_ARTICLE}|[(\[\u2013\u2014-])"] if articles else []
    after = "|".join([_PUNCTUATION, *word])
    another = rf"[\s*_(\[]*+[{letters}](?![\w'])"
    both = rf"(?:[/&]|and\b|or\b){another}(?!(?<=[{_ARTICLES}])\s+[a-z])"
    listed = rf",{another}(?!\s+(?!and\b|or\b)[a-z])"
    letter = rf"([{any_case}])(?![\s*_)\]]*+(?:{both}|{listed}))(?={after})"
    words = "|".join(f"{first}(?<!\\w.)(?i:{rest})" for first, rest in _STATING)
    words = f"(?:{words})" + "".join(rf"(?<!(?i:{each}) \w{{6}})" for each in _EACH)
    one, two = (rf"[ \t*_]*+\n[\s*_(\[]*+{item}[).:]" for item in letters[:2])
    stated = rf"{words}(?:{states})(?!{one}[^\n]*+{two})"
    mark, strip_wrappers, with_text = r"(?:\*\*|__)", r"[)\].:]{0,2}", r"[)\].:]{1,2}[ \t][^*_]*+"
    return _Patterns(
        boxed=re.compile(_OPEN + letter),
        stated=re.compile(stated + "[\\s}]*+" + _OPEN + letter),
        bold=re.compile(
            rf"{mark}(?<!and ..)(?<!or ..)(?<!, ..)[(\[]?([{letters}])(?:{strip_wrappers}|{with_text}){mark}[.!]?\Z"
        ),
        alone=re.compile(rf"{_OPEN}([{any_case}]){_CLOSE}\Z"),
        correct=re.compile(
            rf"(?<!nor )(?i:option|choice)[\s*_(]++([{letters}])[\s*_)]++is (?:the )?(?:correct|right)\b"
        ),
        said=re.compile(
            rf"(?:\A|[.,:;] |\b(?i:so|that|hence|thus|therefore|only) )\(?([{letters}])\)?"
            rf" (?:is|must be) (?:the )?(?:only )?(?:correct|right|true|best)\b(?!\?)"
            rf"|\b(?i:choose|pick|select|chose|go with|it is|it's|must be)[\s*_(]++([{letters}])"
            rf"(?![\s*_)]*+(?:{both}|{listed}))[*_)]*(?=[.,!]|\Z)"
        ),
        elsewhere=re.compile(
            r"(?:\u7b54\u6848?|\u6545?[\u9009\u9078](?:\u62e9|\u64c7|\u9879|\u9805)?|\u7b54\u3048|\uc815\ub2f5|\ub2f5)\s*(?:\u5e94\u8be5|\u5e94)?(?:\u9009|\u662f|\u4e3a|\u70ba|\u306f|\uc740)?"
            rf"[\s:\uff1a*_(\uff08\u3010\[]*([{letters}])(?![A-Za-z0-9_\u3001]|(?:\u9009?\u9879|\u662f|\u7684|\u8bf4\u6cd5)*(?:\u9519|\u4e0d)|\s*(?:\u548c|\u6216|\u4e0e|,\s*[{letters}]))"
        ),
    )
