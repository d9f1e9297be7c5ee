"""How report.html and `quorum inspect` look: parts of a page, and small charts as SVG. No script, nothing loaded from
anywhere; colours come from the style sheet."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import cache
from html import escape
from itertools import count
from pathlib import Path
from statistics import fmean


@cache
def style() -> str:
    """The style sheet of all pages."""
    return Path(__file__).with_name("style.css").read_text(encoding="utf-8")


def page(title: str, body: str, link: str = "") -> str:
    """The whole document, with its style inline, or behind a `link`."""
    look = f'<link rel="stylesheet" href="{link}">' if link else f"<style>\n{style()}</style>"
    return (
        f'<!doctype html>\n<html lang="en">\n<head>\n<meta charset="utf-8">\n'
        f'<meta name="viewport" content="width=device-width, initial-scale=1">\n'
        f"<title>{escape(title)}</title>\n{look}\n</head>\n<body>\n{body}\n</body>\n</html>\n"
    )


def cut(text: str, limit: int) -> str:
    """The first `limit` characters, with how many more there are."""
    return text if len(text) <= limit else text[:limit] + f" ... ({len(text) - limit:,} more characters)"


def section(title: str, content: str, note: str = "") -> str:
    """A titled part of the page; "" when it has no content."""
    lead = f'<p class="note">{escape(note)}</p>' if note else ""
    return f"<h2>{escape(title)}</h2>{lead}{content}" if content else ""


def tile(name: str, value: str, origin: str) -> str:
    """A headline figure, with where it came from beneath."""
    return (
        f'<div class="tile"><div class="name">{escape(name)}</div><div class="value">{escape(value)}</div>'
        f'<div class="from">{escape(origin)}</div></div>'
    )


def card(title: str, content: str, note: str = "") -> str:
    """A plot in its frame; "" when there is nothing to plot."""
    foot = f'<p class="note">{escape(note)}</p>' if note else ""
    return f'<div class="card"><h3>{escape(title)}</h3>{content}{foot}</div>' if content else ""


def table(head: Iterable[str], rows: Iterable[Iterable[str]], numeric: set[int], *, css: str = "") -> str:
    """A table of escaped cells; "" without rows. `numeric` columns are right-aligned; `css` is its class."""
    return html_table(map(escape, head), (map(escape, row) for row in rows), numeric, css=css)


def html_table(
    head: Iterable[str], rows: Iterable[Iterable[str]], numeric: Iterable[int] = (), *, css: str = ""
) -> str:
    """`table` whose cells are HTML."""

    def line(cells: Iterable[str], tag: str) -> str:
        opened = (f'<{tag} class="n">' if index in numeric else f"<{tag}>" for index in count())
        return "<tr>" + "".join(f"{start}{cell}</{tag}>" for start, cell in zip(opened, cells, strict=False)) + "</tr>"

    body = "".join(line(row, "td") for row in rows)
    opened = f'<table class="{css}">' if css else "<table>"
    whole = f'<div class="scroll">{opened}<thead>{line(head, "th")}</thead><tbody>{body}</tbody></table></div>'
    return whole if body else ""


# ---- Charts

WIDTH, HEIGHT = 440, 224
LEFT, RIGHT, TOP, BOTTOM = 52, 18, 12, 30
MAX_POINTS = 400
"""Longer series are averaged in equal runs of points."""
SHARE_FROM_ZERO = 0.25
"""Shares that get below this are drawn from 0, so that small ones look small."""
Shown = Callable[[float], str]
"""How a value is written."""


@dataclass(frozen=True, slots=True)
class Series:
    """One line, of what was measured."""

    name: str
    xs: Sequence[float]
    ys: Sequence[float]
    lows: Sequence[float] = ()
    """[len(ys)] lower ends of a band, or empty."""
    highs: Sequence[float] = ()


def share(value: float) -> str:
    """A share in percent.

    Example:
        >>> share(0.5), share(0.123)
        ('50%', '12.3%')
    """
    return f"{100 * value:.1f}".removesuffix(".0") + "%"


def number(value: float) -> str:
    """A number with three digits, large ones with thousands separators.

    Example:
        >>> number(0.01234), number(12345.6), number(2.0)
        ('0.0123', '12,346', '2')
    """
    return f"{value:,.0f}" if abs(value) >= 1000 else f"{value:.3g}"


def nice_ticks(low: float, high: float) -> list[float]:
    """Round values that span [low, high] in about four steps.

    Example:
        >>> nice_ticks(0.0, 1.0)
        [0.0, 0.25, 0.5, 0.75, 1.0]
    """
    if high <= low:
        low, high = low - (abs(low) or 1) * 0.1, high + (abs(high) or 1) * 0.1
    raw = (high - low) / 4
    size = 10 ** math.floor(math.log10(raw))
    step = next(factor * size for factor in (1, 2, 2.5, 5, 10) if factor * size >= raw * 0.999)
    first, last = math.floor(low / step + 1e-9), math.ceil(high / step - 1e-9)
    return [round(index * step, 12) for index in range(first, last + 1)]


def line_chart(
    series: Sequence[Series],
    *,
    shown: Shown = number,
    x_name: str = "step",
    x_shown: Shown | None = None,
    span: Sequence[float] = (),
) -> str:
    """A chart of one or more lines, over steps or what `x_name` says.

    Args:
        series: at most five lines; those without any value are left out.
        shown: how a value is written on the axis and in tooltips.
        x_shown: how its values are written; None is for whole numbers, others then get no tick.
        span: values that the vertical axis reaches in any case.

    Returns:
        An <svg> element preceded by its legend, which over steps states each line's last value; "" when there is
        nothing to draw.
    """
    drawn = [(color, _thin(item)) for color, item in enumerate(series) if item.ys]
    if not drawn:
        return ""
    ys = [y for _, item in drawn for y in (*item.ys, *item.lows, *item.highs, *span)]
    low = 0.0 if shown is share and 0 <= min(ys) < SHARE_FROM_ZERO else min(ys)
    axes = _Axes([x for _, item in drawn for x in item.xs], nice_ticks(low, max(ys)), shown, x_name, x_shown)
    parts = [part for color, item in drawn for part in axes.line(item, color)]
    return _legend(drawn, None if x_shown else shown) + axes.picture(drawn, parts)


def stacked_chart(series: Sequence[Series], *, shown: Shown = number) -> str:
    """Areas that add up, first at the bottom. All series share the first one's steps."""
    drawn = [*enumerate(map(_thin, series))]
    if not drawn or not drawn[0][1].xs:
        return ""
    sums = map(sum, zip(*(item.ys for _, item in drawn), strict=True))
    axes = _Axes(drawn[0][1].xs, nice_ticks(0.0, max(*sums, 1e-9)), shown, "step", None)
    floor, parts = [0.0] * len(drawn[0][1].xs), []
    for color, item in drawn:
        top = [below + y for below, y in zip(floor, item.ys, strict=True)]
        tip = f"<title>{escape(item.name)}: {shown(sum(item.ys) / len(item.ys))} on average</title>"
        parts.append(f'<polygon class="area f{color}" points="{axes.band(item.xs, floor, top)}">{tip}</polygon>')
        floor = top
    return _legend(drawn, shown) + axes.picture(drawn, parts)


def _thin(series: Series) -> Series:
    count = len(series.xs)
    if count <= MAX_POINTS:
        return series
    size = math.ceil(count / MAX_POINTS)
    runs = [slice(start, start + size) for start in range(0, count, size)]
    return Series(series.name, [series.xs[run][-1] for run in runs], [fmean(series.ys[run]) for run in runs])


def _legend(drawn: Iterable[tuple[int, Series]], shown: Shown | None) -> str:
    """`shown`: how each line's last value is written; None leaves it out."""
    items = []
    for color, item in drawn:
        value = "" if shown is None else f" <b>{shown(item.ys[-1])}</b>"
        items.append(f'<span><i class="key b{color}"></i>{escape(item.name)}{value}</span>')
    return f'<div class="legend">{"".join(items)}</div>'


class _Axes:
    """Where values lie in a picture, and the lines and numbers that say so."""

    def __init__(
        self, xs: Sequence[float], ticks: Sequence[float], shown: Shown, x_name: str, x_shown: Shown | None
    ) -> None:
        self._ticks, self._shown, self._x_name, self._x_shown = ticks, shown, x_name, x_shown
        self._low, self._high = min(xs), max(xs)

    def picture(self, drawn: Iterable[tuple[int, Series]], parts: Iterable[str]) -> str:
        """The <svg> element."""
        label = escape(", ".join(item.name for _, item in drawn))
        inside = "".join([*self._grid(), *parts])
        return f'<svg viewBox="0 0 {WIDTH} {HEIGHT + 4}" role="img" aria-label="{label}">{inside}</svg>'

    def band(self, xs: Sequence[float], lows: Sequence[float], highs: Sequence[float]) -> str:
        """Points of the polygon between two lines."""
        return self._points([*zip(xs, highs, strict=True), *reversed([*zip(xs, lows, strict=True)])])

    def _x(self, value: float) -> float:
        span = (self._high - self._low) or 1
        return round(LEFT + (value - self._low) / span * (WIDTH - LEFT - RIGHT), 1)

    def _y(self, value: float) -> float:
        span = (self._ticks[-1] - self._ticks[0]) or 1
        return round(HEIGHT - BOTTOM - (value - self._ticks[0]) / span * (HEIGHT - TOP - BOTTOM), 1)

    def _points(self, values: Iterable[tuple[float, float]]) -> str:
        return " ".join(f"{self._x(x)},{self._y(y)}" for x, y in values)

    def _grid(self) -> Iterable[str]:
        for tick in self._ticks:
            y = self._y(tick)
            yield f'<line class="grid" x1="{LEFT}" x2="{WIDTH - RIGHT}" y1="{y}" y2="{y}"/>'
            yield _text(LEFT - 6, y + 3.5, "end", _tick(tick, self._shown))
        for tick in nice_ticks(self._low, self._high):
            if self._low <= tick <= self._high and (self._x_shown or tick == int(tick)):
                label = _tick(tick, self._x_shown) if self._x_shown else f"{int(tick):,}"
                yield _text(self._x(tick), HEIGHT - 14, "middle", label)
        yield _text(WIDTH - RIGHT, HEIGHT, "end", escape(self._x_name))

    def line(self, series: Series, color: int) -> Iterable[str]:
        """A line with its band and points."""
        name = escape(series.name)
        if series.lows:
            yield f'<polygon class="band f{color}" points="{self.band(series.xs, series.lows, series.highs)}"/>'
        measured = [*zip(series.xs, series.ys, strict=True)]
        if len(measured) > 1:
            yield f'<polyline class="line s{color}" points="{self._points(measured)}"/>'
        for x, y in measured:
            at = self._x_shown(x) if self._x_shown else f"{x:g}"
            kind, radius = (f"dot f{color}", 2.5) if len(measured) <= 30 or (x, y) == measured[-1] else ("target", 4)
            tip = f"<title>{name}, {escape(self._x_name)} {at}: {self._shown(y)}</title>"
            yield f'<circle class="{kind}" cx="{self._x(x)}" cy="{self._y(y)}" r="{radius}">{tip}</circle>'


def _text(x: float, y: float, anchor: str, text: str) -> str:
    return f'<text class="tick" x="{x}" y="{y}" text-anchor="{anchor}">{text}</text>'


def _tick(value: float, shown: Shown) -> str:
    """Ticks are round numbers: a share among them is written exactly."""
    return f"{100 * value:.4f}".rstrip("0").rstrip(".") + "%" if shown is share else shown(value)
