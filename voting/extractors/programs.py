"""Finds program code in a reply. A number in a program, or in its explanation, is no answer."""

from __future__ import annotations

import ast
import re
import warnings

from .reply import after_thinking

PROGRAM_ADVICE = (
    "Quorum does not run programs, so it cannot vote on them. Remove these prompts, or set "
    "voting.rewards=[FILE.py:FUNCTION] to a reward function that runs and scores the programs."
)
_FENCE = re.compile(r"```[ \t]*+([A-Za-z+#0-9]*+)[ \t]*+\n(.*?)(?:```|\Z)", re.DOTALL)
_DEFINITION = (
    r"(?:async )?def \w++\(|class \w++[^\n]{0,80}[:{][ \t]*$|import [\w.]++(?: as \w++)?;?$|from [\w.]++ import "
    r"|#include ?[<\"]|public (?:static|class) |(?:pub )?(?:fn|func|function) \w++\([^\n]{0,200}\{"
)
_CODE = re.compile(
    rf"(?m)^[ \t]*+(?:{_DEFINITION}|return\b|(?:for|while) ?\(|(?:for \w[^\n]{{0,80}} in |while )[^\n]{{1,200}}:$)"
    r"|\b(?:print\w*+|input|console\.log)\("
)
_TAKES_INPUT = re.compile(r"\b(?:def|class|return|fn|func|function|stdin|cin|Scanner)\b|\b(?:input|scanf|open)\(")
"""Matches a function or a read. A script without either is a calculation, if the reply goes on to give its result."""
_UNFENCED = re.compile(rf"(?m)^(?:{_DEFINITION})")
_LAST_CODE_LINE = re.compile(rf"(?ms).*^(?:[ \t]++\S|\}}|print\(|assert |{_DEFINITION})[^\n]*+")
_MAY_BE_PROSE = re.compile(
    r"[ \t]*+(?:(class [^\n]{1,200}:)[ \t]*+$\s*?^([ \t]*+)(?=\S)|(from [^\n(\\]{1,200})$)", re.M
)
"""Matches a class header with the indentation of its next line, or an import. Both begin with an English word."""
_HINTS = ("```", "def ", "import ", "#include", "class ", ") {", "){")
_WAS_RUN = re.compile(r"```output|</(?!answer|solution|code)\w++>")
"""Matches the output of a program, or the end of a tool's call. Such a program is only a step to the answer."""


def split_at_program(reply: str) -> tuple[str, str] | None:
    """Return the text before a reply's first program and after its last one.

    The result is None if the reply has no program, has the output of its last one, or only calculates with it.

    Example:
        >>> split_at_program("Here:\\n```python\\nprint(input())\\n```\\nIt echoes."), split_at_program("It is 2.")
        (('Here:\\n', '\\nIt echoes.'), None)
    """
    if not any(map(reply.__contains__, _HINTS)):
        return None
    spans = [block.span() for block in _FENCE.finditer(reply) if block[1] != "output" and _find_code(_CODE, block[2])]
    if not spans and (first := _find_code(_UNFENCED, reply)) and (last := _LAST_CODE_LINE.match(reply)):
        spans = [(first.start(), last.end())]
    if not spans or _WAS_RUN.search(reply, spans[-1][1]):
        return None
    before, after = reply[: spans[0][0]], reply[spans[-1][1] :]
    is_calculation = after.strip() and not any(_TAKES_INPUT.search(reply, *span) for span in spans)
    return None if is_calculation else (before, after)


def _find_code(pattern: re.Pattern[str], text: str) -> re.Match[str] | None:
    """Return the first match that is not prose, such as "class A has 3 pupils:"."""
    return next((found for found in pattern.finditer(text) if not _is_prose(text, found.start())), None)


def _is_prose(text: str, start: int) -> bool:
    """Return whether the line at `start` resembles a class header or an import, but Python's parser rejects it."""
    if (line := _MAY_BE_PROSE.match(text, start)) is None:
        return False
    try:
        with warnings.catch_warnings(action="ignore"):
            ast.parse(line[3] or f"{line[1]}\n{line[2]}pass")
    except (SyntaxError, ValueError, MemoryError, RecursionError):
        return True
    return False


def ends_with_program(text: str) -> bool:
    """Return whether the reply of a completion has a program whose output does not follow."""
    return split_at_program(after_thinking(text)) is not None
