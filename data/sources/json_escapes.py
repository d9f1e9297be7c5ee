r"""Repairs JSON text in which LaTeX was typed with single backslashes.

JSON reads `\neq` as a line break followed by "eq", and rejects `\sqrt`. The repair doubles such backslashes before the
text is parsed. A real line break or tab before an ordinary word, as in `first\nequal`, is left alone.
"""

from __future__ import annotations

import re

# A backslash that does not follow another one.
_BACKSLASH = r"\\(?<!\\\\)"
# The pattern for the end of a command's name. An accented letter may be written as an escape, such as `\u00e9`.
_END = r"(?![^\W\d_]|\\u00[c-f])"
# Matches a backslash that starts an invalid JSON escape, or a LaTeX command that is unlikely to be a valid escape
# followed by an ordinary word.
_COMMAND = re.compile(
    _BACKSLASH + r"(?=[^\"\\/bfnrtu\s]| |u(?![0-9A-Fa-f]{4})|b[a-z]{2}|bf\b|bm\b|(?:"
    r"frac|forall|flat|fbox|frown"
    r"|nabla|notin|nmid|n[lg]eq(?:slant)?|nsu[bp]seteq|nparallel|ncong|newline|not(?=[\\=])"
    r"|neq(?![.:])(?:(?<= \\neq)|(?<![.:!?;]\\neq)(?<!\\n\\neq)(?! ?[0-9]+:| ?[0-9]* ?=))"
    r"|ne(?<=[ \"$][A-Za-z0-9] \\ne)(?= -?(?:[0-9\\]|[b-z]\b))|nu(?<=\"\\nu)(?=\")"
    r"|rho|right(?:arrow|leftharpoons)?|rangle|rceil|rfloor|rbrace|rbrack|rvert|rm"
    r"|times|theta|tfrac|tbinom|text(?:bf|it|rm|tt|sf|style)|text(?= ?\{)|therefore|triangle|tilde|tanh"
    r"|(?:tan|tau)(?:(?<=[ \"(={]\\t..)(?! [a-z]{2})|(?=[(^_\\]))|to(?<= \\to)(?= )"
    rf"){_END})"
)
# Matches the backslash of a command that could also be a line break or tab before a word, such as `\ne`.
_SHORT_COMMAND = re.compile(rf"{_BACKSLASH}(?=(?:ne[gq]|ne(?![)^_.])|nu|not|nexists|nless|tan|tau|top?){_END})")
# Matches math between delimiters. Only inline math is captured, because display math often has real line breaks.
_INLINE_MATH = re.compile(r"\$\$[^$\"]*+\$\$|(\$(?! )[^$\"]{1,200}+(?<! )(?<!\\n)\$(?![0-9])|\\\([^\"]{1,200}?\\\))")
_ESCAPED_COMMAND = re.compile(r"(?<!\\)\\\\(?:[A-Za-z]{2}|[(\[])")
"""Matches LaTeX with a correctly doubled backslash."""
# Matches a LaTeX environment, such as a matrix, typed with single backslashes. Two backslashes in it end a row.
_ENVIRONMENT = re.compile(rf'{_BACKSLASH}begin\{{([a-zA-Z*]++)\}}[^"]{{0,4000}}?(?:(?<!\\)|(?<=\\\\))\\end\{{\1\}}')
_WINDOWS_PATH = re.compile(r"[ \"'`(](?:[A-Z]:|\.\.?|%\w++%)\\[A-Za-z]|\w\\[A-Za-z]\w++\\\w++\.[a-z]{2,4}\b")
"""Matches a Windows path whose backslashes are not escaped for JSON."""


def _double_row_breaks(environment: re.Match[str]) -> str:
    r"""Escape the row breaks (`\\`) of a matched LaTeX environment for JSON, by doubling each run of backslashes."""
    return re.sub(r"\\{2,}", lambda run: run[0] * 2, environment[0])


def escape_latex(text: str) -> str:
    r"""Double the single backslashes of LaTeX commands in JSON text.

    Text with an unescaped Windows path is returned unchanged, because its folder names cannot be told from escapes.

    Example:
        >>> print(escape_latex(r'"Let x \neq \sqrt{2}.\nequal?"'))
        "Let x \\neq \\sqrt{2}.\nequal?"
    """
    if "\\" not in text:
        return text
    repaired = _COMMAND.sub(r"\\\\", _ENVIRONMENT.sub(_double_row_breaks, text))
    # If all other LaTeX is escaped correctly, a short command such as `\nu` is a real line break before a letter.
    if _SHORT_COMMAND.search(repaired) and (repaired != text or not _ESCAPED_COMMAND.search(text)):
        repaired = _INLINE_MATH.sub(lambda math: _SHORT_COMMAND.sub(r"\\\\", math[0]) if math[1] else math[0], repaired)
    return text if len(repaired) == len(text) or _WINDOWS_PATH.search(text) else repaired
