r"""Extractors for the last `\boxed{}` of a completion: a tolerant one, and one that mimics the official SRT code.

The module also has `last_match`, with which all extractors search from the end of a text.
"""

from __future__ import annotations

import re
from collections import deque

from quorum.registry import Options
from quorum.text.literals import read_literal

from ..answers.wording import convert_to_base_unit
from .parts import count_parts, join_parts, without_unit
from .reply import after_thinking, around_reasoning

# `last_match` searches about this many characters at the end of a text before it searches the whole text.
_TAIL = 400


def last_match(pattern: re.Pattern[str], text: str) -> re.Match[str] | None:
    """Return the last match of a pattern in the text, or None.

    For speed, the end of the text is searched first. The whole text is searched only if the end has no match.

    Args:
        pattern: The pattern to find. The first search starts after a space near the end of the text, which could be
            inside a match. The pattern must therefore never match a space, or never match starting inside another
            match.
        text: The text to search. The positions of the match refer to the whole text.

    Example:
        >>> last_match(re.compile("[0-9]+"), "1 and 22").group()
        '22'
    """
    cut = text.rfind(" ", 0, max(0, len(text) - _TAIL)) + 1
    matches = deque(pattern.finditer(text, cut), maxlen=1)
    if not matches and cut:
        matches = deque(pattern.finditer(text), maxlen=1)
    return matches[0] if matches else None


# ---- Boxed answers

_BRACED = "\\boxed{"
_SPACED = "\\boxed "
NUMBER = r"[-+\u2212]?[0-9]+(?>,[0-9]{3})*+(?>\.[0-9]+)?+(?=[\s$.,;:!?)\]}*]|\\[)\]]|\Z)"
r"""The pattern for the number in a box without braces, such as `\boxed 7`."""
_ARGUMENT = r"\s*+(?:\{(?>[^{}]|\{(?>[^{}]|\{[^{}]*+\})*+\})*+\}|\[[^\]\n]*+\])"
_WITH_ARGUMENTS = rf"(?:[dt]?frac|sqrt|text|math[a-z]+|binom)(?>{_ARGUMENT}){{1,2}}+"
_COMMAND = rf"[-+]?\\(?:[dt]?frac[ ]?[0-9]{{2}}|{_WITH_ARGUMENTS}|(?:pi|infty)\b)"
_BOX = re.compile(rf"\\(?:boxed|fbox|framebox)(?:\s*+\{{|[ \t]*+({NUMBER}|{_COMMAND}))")
# Maps the character before "box" in `\boxed`, `\fbox` and `\framebox` to the distance from "box" back to the backslash.
_PREFIXES = {"\\": 1, "f": 2, "e": 6}
_BRACE = re.compile(r"[{}]")
BRACE_OR_ESCAPE = re.compile(r"\\.|[{}]", re.DOTALL)
_PLACEHOLDER = re.compile(
    r"\{*(?:\\(?:text|mathrm|textbf)\{\s*)?(?:(?:your|the|my)[ _]?)?(?:final[ _]?)?"
    r"(?:answer|number|result|solution|value)(?:[ _]here)?\s*\}*|\.{3}|\\(?:[lc]?dots|cdots)|\u2026|\?+",
    re.IGNORECASE,
)
_BETWEEN = re.compile(
    r"(?>[ \t$,;&\u3001\uff0c]|\n(?!\s*\n)|\\[()\[\],;]|\\quad|\\(?:text|mathrm)\{[\s,]*(?:and|or)?[\s,]*\}"
    r"|(?:and|or)\b|[\u548c\u6216\u4e0e]|\\?[A-Za-z](?:_\{?\w\}?)?\s*=)*+"
)
r"""Matches the text allowed between the boxes of one list, as in `\boxed{3}, x = \boxed{5} and \boxed{7}`."""
_JOINS = re.compile(r"[,;&\u3001\uff0c\u548c\u4e0e]|and|[$=}].*(?:or|\u6216)", re.DOTALL)
"""Matches a connector, such as a comma or "and", which shows that two boxes belong to one list.

A bare "or" does not match, because the second box is then often a correction of the first.
"""
_UNIT_AFTER_BOX = re.compile(r"[\s}$]*+(?:\\\))? ?(?:[^\W\d]|[%°]|\\(?:text|mathrm|[,%; ]))")
_AMOUNT = re.compile(r"\\boxed\{([0-9.]{1,20})\}(?>[ $]|\\[),; ]|\\text\{)*+([A-Za-z]{1,20})")
"""Matches a boxed number and the word after it, which may be its unit."""
_ALTERNATIVE = re.compile(r"\bor\b|或")
_NAME = re.compile(r"\\?([A-Za-z]+)(?:_\{?\w\}?)?\s*=\s*\Z")
"""Matches the variable assignment before a box, such as "x =", and captures the variable."""
_CODE = re.compile(
    r"```[ \t]*(?:python|py|c\+\+|cpp|java|javascript|js|julia|matlab|r|sage|bash|sh)[0-9]?[ \t]*\n", re.I
)
_FENCE = "```"
_MAX_BOXES = 20
r"""The maximum number of boxes that are joined into one answer, as in `\boxed{3}, \boxed{5}`.

The search for the last real box also gives up after skipping this many placeholders such as `\boxed{answer}`.
"""


@around_reasoning
def extract_boxed(text: str, options: Options | None = None) -> str | None:
    r"""Extract the content of the last `\boxed{}` or `\fbox{}`, including nested braces.

    - Adjacent boxes that form a list are joined with commas.
    - Labelled parts of the answer, as in `(a) \boxed{5} (b) \boxed{7}`, form a tuple.
    - If the last box is empty or never closed, the completion abstains instead of voting with an earlier draft.
    - Placeholders such as `\boxed{answer}`, and boxes inside program code, are skipped.
    - Escaped braces (`\{`) do not count towards nesting.
    - A box without braces holds the number, fraction, root or text that follows, as in `\boxed 7`. In a phrase such as
      `put it into \boxed form`, the command is ignored.

    Args:
        text: The text of one completion.
        options: Unused.

    Returns:
        The content without surrounding whitespace, or None if there is no usable box.

    Example:
        >>> extract_boxed(r"First \boxed{3}, no: \boxed{\frac{1}{2}}.")
        '\\frac{1}{2}'
        >>> extract_boxed(r"The roots are \boxed{3} and \boxed{5}."), extract_boxed(r"so $\boxed 7$")
        ('3, 5', '7')
        >>> extract_boxed(r"\boxed{}") is None
        True
    """
    text = after_thinking(text)
    if (number := _only_number(text)) is not None:
        return number
    if _FENCE in text:
        text = remove_code_blocks(text)
    end = len(text)
    for _ in range(_MAX_BOXES):
        found = _last_box(text, end)
        if found is None:
            return None
        start, stop, content = found
        if content is None:
            return None
        if not _PLACEHOLDER.fullmatch(content):
            return _join_parts(text, start, _strip_outer_braces(content)) or None
        end = start
    return None


def _only_number(text: str) -> str | None:
    """Return the content of the text's only box if it consists of digits, or else None. This common case is fast."""
    start = text.find("box")
    if start < 1 or text.find("box", start + 3) >= 0 or not text.startswith(_BRACED, start - 1) or _FENCE in text:
        return None
    end = text.find("}", start)
    content = text[start - 1 + len(_BRACED) : end]
    return content if end >= 0 and content.isdigit() and content.isascii() else None


def _join_parts(text: str, start: int, last: str) -> str:
    """Return the answer that ends with the box at `start`, whose content is `last`, with all its labelled parts."""
    parts, leads = list[str](), list[str]()
    while last and len(parts) < _MAX_BOXES:
        start, part = _join_box_list(text, start, last)
        before = _last_box(text, start)
        if before is None and not parts:
            return part
        parts.insert(0, part)
        leads.insert(0, text[before[1] if before else 0 : start])
        if before is None or _PLACEHOLDER.fullmatch(before[2] or ""):
            break
        start, last = before[0], _strip_outer_braces(before[2] or "")
    if not parts:
        return ""
    count = count_parts(leads)
    return join_parts(parts[-count:]) if count > 1 else parts[-1]


def _join_box_list(text: str, start: int, last: str) -> tuple[int, str]:
    r"""Join the contents of adjacent boxes into one answer: `\boxed{3} and \boxed{5}` gives "3, 5".

    `start` is the position of the last box in `text`, and `last` is the content of that box. Return the position of the
    list's first box, and the answer.
    """
    has_unit = _UNIT_AFTER_BOX.match(text, text.find(last, start) + len(last)) is not None
    contents, names = [last], [_NAME.search(text, max(0, start - 20), start)]
    while last and len(contents) < _MAX_BOXES and (before := _last_box(text, start)) is not None:
        between = text[before[1] : start]
        if has_unit and not _BETWEEN.fullmatch(between) and not _ALTERNATIVE.search(between):
            if names[0] is None and _is_same_amount(text, before[0], start):
                break
            between = without_unit(between)
        if not before[2] or not _BETWEEN.fullmatch(between) or not _JOINS.search(between):
            break
        start = before[0]
        contents.insert(0, _strip_outer_braces(before[2]))
        names.insert(0, _NAME.search(text, max(0, start - 20), start))
    letters = [name[1] for name in names if name]
    # Values of distinct variables form a tuple, sorted by variable name.
    if len(contents) > 1 and len(set(letters)) == len(contents):
        return start, f"({', '.join(content for _, content in sorted(zip(letters, contents, strict=True)))})"
    return start, ", ".join(dict.fromkeys(contents))


def _is_same_amount(text: str, first: int, second: int) -> bool:
    """Return whether the boxes at two positions give one amount in two units, such as 3 hours and 180 minutes."""
    one, other = _AMOUNT.match(text, first), _AMOUNT.match(text, second)
    values = convert_to_base_unit(" ".join(one.groups()), " ".join(other.groups())) if one and other else None
    return values is not None and values[0] == values[1]


def _strip_outer_braces(content: str) -> str:
    r"""Strip one extra pair of braces around the content of a box, so that `\boxed{{7}}` gives "7"."""
    is_held = content.startswith("{") and closing_brace(BRACE_OR_ESCAPE, content, 1) == len(content) - 1
    return content[1:-1].strip() if is_held and not read_literal(content) else content


def _last_box(text: str, end: int) -> tuple[int, int, str | None] | None:
    """Return (start, end, content) of the last box before the position `end`, or None if there is no box.

    The content is None if the box is never closed.
    """
    at = end
    while (at := text.rfind("box", 0, at)) > 0:
        start = at - _PREFIXES.get(text[at - 1], 0)
        if start == at or start < 0 or text[start] != "\\" or not (box := _BOX.match(text, start)):
            continue
        if box[1] is not None:
            return start, box.end(), box[1].strip()
        close = text.find("}", box.end())
        if close >= 0 and ("{" in (content := text[box.end() : close]) or "\\" in content):
            close = closing_brace(BRACE_OR_ESCAPE, text, box.end())
        return start, close + 1, text[box.end() : close].strip() if close >= 0 else None
    return None


def remove_code_blocks(text: str) -> str:
    """Remove fenced source code, which may contain a box in a print statement. Blocks of program output are kept."""
    parts, position = [], 0
    while code := _CODE.search(text, position):
        close = text.find(_FENCE, code.end())
        parts.append(text[position : code.start()])
        position = close + len(_FENCE) if close >= 0 else len(text)
    return "".join([*parts, text[position:]]) if parts else text


def extract_boxed_raw(text: str, options: Options | None = None) -> str | None:
    r"""Extract the last `\boxed{}` exactly as the official SRT code does, for use with the `srt_compat` rule.

    This reproduces the behavior of `last_boxed_only_string` and `remove_boxed` in `verl/utils/reward_score` of
    github.com/tajwarfahim/srt:

    - Whitespace is kept, and escaped braces count towards nesting.
    - An empty box gives the answer "", which gets a vote. No other extractor returns "".
    - If `\boxed` is followed by a space anywhere, the answer is the text from the last such place to the next "$".
    - `\fbox` is not recognized.

    Args:
        text: The text of one completion.
        options: Unused.

    Returns:
        The unmodified content, or None if there is no box or the last one has no matching braces.

    Example:
        >>> extract_boxed_raw(r"\boxed{ 7 }"), extract_boxed_raw(r"\boxed{}"), extract_boxed_raw("7")
        (' 7 ', '', None)
    """
    start = text.rfind(_SPACED) + len(_SPACED)
    if start >= len(_SPACED):
        end = text.find("$", start)
        return text[start:end] if end >= 0 else text[start:]
    start = text.rfind("\\boxed") + len(_BRACED)
    if start < len(_BRACED) or text[start - 1 : start] != "{":
        return None
    end = closing_brace(_BRACE, text, start)
    return text[start:end] if end >= 0 else None


def closing_brace(pattern: re.Pattern[str], text: str, start: int) -> int:
    """Return the index of the "}" that matches the "{" just before `text[start]`, or -1 if there is none.

    `pattern` finds the braces. It can also match escaped braces, which are then skipped.
    """
    depth = 1
    for match in pattern.finditer(text, start):
        if match[0] == "{":
            depth += 1
        elif match[0] == "}":
            depth -= 1
            if depth == 0:
                return match.start()
    return -1
