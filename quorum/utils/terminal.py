"""Terminal output: messages and tables, with control characters in untrusted text escaped."""

from __future__ import annotations

import shlex
import sys
import unicodedata
from collections.abc import Sequence
from contextlib import suppress
from typing import TextIO

# Unicode categories of characters that can move the cursor, reverse the text direction or hide text.
_CONTROL_CATEGORIES = frozenset(("Cc", "Cf", "Zl", "Zp", "Cs"))
# Characters that are not escaped. Zero-width joiners and non-joiners are needed in some words and emoji.
_HARMLESS = frozenset("\n\t\u200c\u200d")


def escape_control_characters(text: str) -> str:
    """Escape control and formatting characters (as in `\\x1b`), except for newlines and tabs.

    Example:
        >>> escape_control_characters("red: \\x1b[31m")
        'red: \\\\x1b[31m'
    """
    if text.isascii() and text.isprintable():
        return text
    return "".join(
        _escape(letter) if unicodedata.category(letter) in _CONTROL_CATEGORIES else letter for letter in text
    )


def shell_quote(path: object) -> str:
    """Shell-quote a path for a command that the user may copy and paste.

    Example:
        >>> shell_quote("my runs/a")
        "'my runs/a'"
    """
    return shlex.quote(f"{path}")


def counted(count: float, noun: str) -> str:
    """Format a count with its noun, in the singular or the plural.

    Example:
        >>> [counted(count, "step") for count in (0, 0.5, 1, 1200.0)]
        ['0 steps', '0.5 steps', '1 step', '1,200 steps']
    """
    return f"{count:,.15g} {noun}{'s' * (count != 1)}"


def print_escaped(text: object = "", *, file: TextIO | None = None, flush: bool = False) -> None:
    """Print a line with control characters escaped. Commands use this because their output can hold untrusted text."""
    stream = file or sys.stdout
    stream.write(escape_control_characters(f"{text}") + "\n")
    if flush:
        stream.flush()


def print_status(text: str) -> None:
    """Print a progress message to stderr. Stdout is flushed first, so that the output stays in order."""
    with suppress(OSError, ValueError, AttributeError):  # Print the message even if stdout is full, broken or closed.
        sys.stdout.flush()
    print_escaped(f"quorum: {text}", file=sys.stderr, flush=True)


def format_table(rows: Sequence[Sequence[str]], *, of_numbers: bool = False) -> str:
    """Format rows as a text table with aligned columns. With `of_numbers`, all but the first column align right."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    sides = ["<", *(">" if of_numbers else "<" for _ in widths[1:])]
    cells = [[f"{c:{side}{width}}" for c, side, width in zip(row, sides, widths, strict=True)] for row in rows]
    return "\n".join("  ".join(row).rstrip() for row in cells)


def _escape(letter: str) -> str:
    return letter if letter in _HARMLESS else letter.encode("unicode_escape").decode("ascii")
