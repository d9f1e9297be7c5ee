"""HTML building blocks for report.html, `quorum inspect` and the other pages.

The pages contain no scripts and load no external resources. All colors come from the style sheet.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from functools import cache
from html import escape
from itertools import count
from pathlib import Path

from quorum.orchestration.planning.tradeoffs import CAUTION, HEADING, Tradeoff, describe_saving

INLINE_CHARACTERS = 80
"""An answer with more characters than this is shown in a separate HTML block instead of inline."""
ANSWER_CHARACTERS = 2000
"""The number of characters that are shown of one answer."""


@cache
def style() -> str:
    """Return the style sheet that all pages share."""
    return Path(__file__).with_name("style.css").read_text(encoding="utf-8")


def page(title: str, body: str, link: str = "") -> str:
    """Wrap `body` in an HTML document. The style sheet is inlined unless `link` gives its URL."""
    look = f'<link rel="stylesheet" href="{link}">' if link else f"<style>\n{style()}</style>"
    return (
        f'<!doctype html>\n<html lang="en">\n<head>\n<meta charset="utf-8">\n'
        f'<meta name="viewport" content="width=device-width, initial-scale=1">\n'
        f"<title>{escape(title)}</title>\n{look}\n</head>\n<body>\n{body}\n</body>\n</html>\n"
    )


def cut(text: str, limit: int) -> str:
    """Truncate a text to `limit` characters, and append the number of characters that were removed."""
    return text if len(text) <= limit else text[:limit] + f" ... ({len(text) - limit:,} more characters)"


def prose(text: str) -> str:
    """Escape a sentence as HTML, and show its parts in backticks as code.

    Example:
        >>> prose("Run `a < b`.")
        'Run <code>a &lt; b</code>.'
    """
    return re.sub("`([^`]+)`", r"<code>\1</code>", escape(text))


def indented_record(answer: str) -> str | None:
    r"""Pretty-print an answer that is a JSON object or a list starting with an object. Otherwise return None.

    Example:
        >>> indented_record('{"age":31}'), indented_record("[1, 2]")
        ('{\n  "age": 31\n}', None)
    """
    if not answer.startswith(('{"', '[{"')):
        return None
    try:
        return json.dumps(json.loads(answer), indent=2, ensure_ascii=False).encode().decode()
    except (ValueError, RecursionError):
        return None


def answer_html(answer: str) -> str:
    """Render an answer as escaped HTML. JSON objects and long or multi-line answers get a separate block."""
    text = indented_record(answer) or answer
    css = ' class="block"' if "\n" in text or len(text) > INLINE_CHARACTERS else ""
    return f"<code{css}>{escape(cut(text, ANSWER_CHARACTERS))}</code>"


def section(title: str, content: str, note: str = "") -> str:
    """Render a page section with a heading, or return "" if it has no content."""
    lead = f'<p class="note">{prose(note)}</p>' if note else ""
    return f"<h2>{escape(title)}</h2>{lead}{content}" if content else ""


def tradeoff_section(tradeoffs: Iterable[Tradeoff]) -> str:
    """Render the advice on faster settings that change training, or return "" if there is none."""
    parts = (
        f"<h3>{escape(one['title'])}</h3><p><b>Saving:</b> {escape(describe_saving(one))}<br>"
        f"<b>Price:</b> {prose(one['price'])}</p><pre>{escape(' '.join(one['overrides']))}</pre>"
        for one in tradeoffs
    )
    return section(HEADING, "".join(parts), CAUTION)


def tile(name: str, value: str, origin: str) -> str:
    """Render a box with one headline number (`value`), its `name`, and a caption below it (`origin`)."""
    return (
        f'<div class="tile"><div class="name">{escape(name)}</div><div class="value">{escape(value)}</div>'
        f'<div class="from">{escape(origin)}</div></div>'
    )


def card(title: str, content: str, note: str = "") -> str:
    """Render a plot in a titled frame, or return "" if `content` is empty."""
    foot = f'<p class="note">{escape(note)}</p>' if note else ""
    return f'<div class="card"><h3>{escape(title)}</h3>{content}{foot}</div>' if content else ""


def table(head: Iterable[str], rows: Iterable[Iterable[str]], numeric: set[int], *, css: str = "") -> str:
    """Render a table of plain-text cells, or return "" if there are no rows.

    `numeric` holds the indices of the right-aligned columns, and `css` is the table's CSS class.
    """
    return html_table(map(escape, head), (map(escape, row) for row in rows), numeric, css=css)


def html_table(
    head: Iterable[str], rows: Iterable[Iterable[str]], numeric: Iterable[int] = (), *, css: str = ""
) -> str:
    """Render a table like `table`, but from cells that are already HTML and are not escaped."""

    def line(cells: Iterable[str], tag: str) -> str:
        opened = (f'<{tag} class="n">' if index in numeric else f"<{tag}>" for index in count())
        return "<tr>" + "".join(f"{start}{cell}</{tag}>" for start, cell in zip(opened, cells, strict=False)) + "</tr>"

    body = "".join(line(row, "td") for row in rows)
    opened = f'<table class="{css}">' if css else "<table>"
    whole = f'<div class="scroll">{opened}<thead>{line(head, "th")}</thead><tbody>{body}</tbody></table></div>'
    return whole if body else ""
