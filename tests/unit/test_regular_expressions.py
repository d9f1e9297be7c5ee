r"""Keeps the regular expressions right on Debian 12's Python.

Before Python 3.11.5, a possessive repeat of a group keeps what its last, failed repetition consumed. For example,
`(?:ab)*+` can swallow the "a" of "ac". Repeating an atomic group, as in `(?>ab)*+`, means the same and is right.
"""

import ast
import re

import pytest

from tests.support.source_rules import PACKAGES, sources

POSSESSIVE = r"(?:[*+?]|\{[0-9,]+\})\+"
TOKEN = re.compile(rf"\\.|\[\^?\]?(?:\\.|[^\]\\])*\]|(?P<open>\()|(?P<close>\))(?P<repeat>{POSSESSIVE})?", re.DOTALL)


def strings_in(source):
    """Yield each string of a module. A replacement field of an f-string counts as a group."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.JoinedStr):
            yield "".join(part.value if isinstance(part, ast.Constant) else "(?:field)" for part in node.values)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            yield node.value


def unsafe_repeats(source):
    """Yield each possessively repeated group that is not atomic."""
    for text in strings_in(source):
        starts = []
        for token in TOKEN.finditer(text):
            if token["open"]:
                starts.append(token.start())
            elif token["close"] and starts:
                group = text[starts.pop() : token.end()]
                if token["repeat"] and not group.startswith("(?>"):
                    yield group


@pytest.mark.parametrize(
    ("source", "count"),
    [
        ('"(?:a[)]b)*+"', 1),
        ('"(a|b){2,}+"', 1),
        ('f"{WORD}++"', 1),
        ('"(?>ab)*+ (?:ab)* [ab]++"', 0),
        (r'r"(\)*+)"', 0),
    ],
)
def test_unsafe_repeat_is_recognized(source, count):
    assert len(list(unsafe_repeats(source))) == count


def test_only_atomic_groups_are_repeated_possessively():
    texts = {str(path): path.read_text(encoding="utf-8") for path in sources(*PACKAGES)}
    suspects = {name: text for name, text in texts.items() if re.search(rf"[)}}]{POSSESSIVE}|\}}\}}\+", text)}
    assert suspects
    assert [(name, group) for name, text in suspects.items() for group in unsafe_repeats(text)] == []
