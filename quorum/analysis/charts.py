"""Draws SVG charts and formats their numbers. All colors come from the style sheet."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from html import escape
from statistics import fmean

from ..stats import Interval, format_difference

WIDTH, HEIGHT = 440, 224
LEFT, RIGHT, TOP, BOTTOM = 68, 22, 12, 38
MAX_INTERVALS = 5
MAX_POINTS = 400
"""A series with more points than this is downsampled by averaging consecutive points."""
SHARE_FROM_ZERO = 0.25
"""An axis that shows fractions starts at 0 if any value is below this limit, so that small values look small."""
Shown = Callable[[float], str]
"""A function that formats a value for display."""


@dataclass(frozen=True, slots=True)
class Series:
    """The measured points of one line in a chart, with an optional band around it."""

    name: str
    xs: Sequence[float]
    ys: Sequence[float]
    lows: Sequence[float] = ()
    """The lower bound of the band at each point, or empty if there is no band."""
    highs: Sequence[float] = ()


def share(value: float) -> str:
    """Format a fraction as a percentage.

    Example:
        >>> share(0.5), share(0.123)
        ('50%', '12.3%')
    """
    return f"{100 * value:.1f}".removesuffix(".0") + "%"


def number(value: float) -> str:
    """Format a number with three significant digits, or with thousands separators if it is at least 1,000.

    Example:
        >>> number(0.01234), number(12345.6), number(2.0)
        ('0.0123', '12,346', '2')
    """
    return f"{value:,.0f}" if abs(value) >= 1000 else f"{value:.3g}"


def nice_ticks(low: float, high: float) -> list[float]:
    """Return round tick values that cover [low, high] in about four intervals.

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
    marks: Sequence[tuple[float, str]] = (),
) -> str:
    """Render a line chart as SVG.

    Args:
        series: at most five lines. Empty ones are skipped.
        shown: formats y values for the axis and the tooltips.
        x_name: the label of the x axis.
        x_shown: formats x values. If None, only integers get a tick and the legend shows each line's last value.
        span: y values that the vertical axis must include.
        marks: the x value and the tooltip of each vertical line.

    Returns:
        A legend followed by an <svg> element, or "" if all series are empty.
    """
    plotted = [(color, _downsample(item)) for color, item in enumerate(series) if item.ys]
    if not plotted:
        return ""
    ys = [y for _, item in plotted for y in (*item.ys, *item.lows, *item.highs, *span)]
    low = 0.0 if shown is share and 0 <= min(ys) < SHARE_FROM_ZERO else min(ys)
    ticks = nice_ticks(low, max(ys))
    if shown is share and low == max(ys) and 0 <= low <= 1:  # A constant series has no range.
        ticks = nice_ticks(0.0, 1.0)
    axes = _Axes([x for _, item in plotted for x in item.xs], ticks, shown, x_name, x_shown)
    parts = [*axes.marks(marks), *(part for color, item in plotted for part in axes.line(item, color))]
    return _legend(plotted, None if x_shown else shown) + axes.picture(plotted, parts)


def stacked_chart(series: Sequence[Series], *, shown: Shown = number) -> str:
    """Render a stacked area chart, with the first series at the bottom. All series must have the same steps."""
    plotted = [*enumerate(map(_downsample, series))]
    if not plotted or not plotted[0][1].xs:
        return ""
    sums = map(sum, zip(*(item.ys for _, item in plotted), strict=True))
    axes = _Axes(plotted[0][1].xs, nice_ticks(0.0, max(*sums, 1e-9)), shown, "step", None)
    floor, parts = [0.0] * len(plotted[0][1].xs), []
    for color, item in plotted:
        top = [below + y for below, y in zip(floor, item.ys, strict=True)]
        tip = f"<title>{escape(item.name)}: {shown(sum(item.ys) / len(item.ys))} on average</title>"
        parts.append(f'<polygon class="area f{color}" points="{axes.band(item.xs, floor, top)}">{tip}</polygon>')
        floor = top
    return _legend(plotted, shown) + axes.picture(plotted, parts)


def interval_chart(intervals: Mapping[str, Interval]) -> str:
    """Render up to `MAX_INTERVALS` named differences between fractions as SVG, in points beside a line at zero."""
    bounds = [100 * bound for interval in intervals.values() for bound in interval]
    ticks = nice_ticks(min(0.0, *bounds), max(0.0, *bounds))
    bottom = HEIGHT - BOTTOM

    def x_of(points: float) -> float:
        return round(RIGHT + (points - ticks[0]) / (ticks[-1] - ticks[0]) * (WIDTH - 2 * RIGHT), 1)

    parts = [_text(WIDTH - RIGHT, HEIGHT, "end", "points")]
    for tick in ticks:
        parts.append(f'<path class="{"grid" if tick else "mark"}" d="M{x_of(tick)} {TOP}V{bottom}"/>')
        parts.append(_text(x_of(tick), HEIGHT - 19, "middle", f"{tick:+g}" if tick else "0"))
    for row, (name, interval) in enumerate(intervals.items()):
        y = round(TOP + (row + 0.7) * (bottom - TOP) / len(intervals), 1)
        value, low, high = (x_of(100 * one) for one in interval)
        parts.append(_text(RIGHT + 4, y - 10, "start", escape(name)))
        parts.append(f'<path class="interval" d="M{low} {y}H{high}"/>')
        tip = f"<title>{format_difference(interval)}</title>"
        parts.append(f'<circle class="interval" cx="{value}" cy="{y}" r="3">{tip}</circle>')
    label = escape(", ".join(intervals))
    return f'<svg viewBox="0 0 {WIDTH} {HEIGHT + 4}" role="img" aria-label="{label}">{"".join(parts)}</svg>'


def _downsample(series: Series) -> Series:
    count = len(series.xs)
    if count <= MAX_POINTS:
        return series
    size = math.ceil(count / MAX_POINTS)
    runs = [slice(start, start + size) for start in range(0, count, size)]
    return Series(series.name, [series.xs[run][-1] for run in runs], [fmean(series.ys[run]) for run in runs])


def _legend(plotted: Sequence[tuple[int, Series]], shown: Shown | None) -> str:
    """Render a chart legend. `shown` formats each line's last value, and None omits the values."""
    items = []
    end = max(item.xs[-1] for _, item in plotted)
    for color, item in plotted:
        when = "" if item.xs[-1] == end else f" at step {item.xs[-1]:,.0f}"
        value = "" if shown is None else f" <b>{shown(item.ys[-1])}</b>{when}"
        items.append(f'<span><i class="key b{color}"></i>{escape(item.name)}{value}</span>')
    return f'<div class="legend">{"".join(items)}</div>'


class _Axes:
    """Maps data values to SVG coordinates, and renders a chart's grid, tick labels and lines."""

    def __init__(
        self, xs: Sequence[float], ticks: Sequence[float], shown: Shown, x_name: str, x_shown: Shown | None
    ) -> None:
        self._ticks, self._shown, self._x_name, self._x_shown = ticks, shown, x_name, x_shown
        self._low, self._high = min(xs), max(xs)

    def picture(self, plotted: Iterable[tuple[int, Series]], parts: Iterable[str]) -> str:
        """Return the chart's <svg> element, which contains the grid and the SVG fragments in `parts`."""
        label = escape(", ".join(item.name for _, item in plotted))
        inside = "".join([*self._grid(), *parts])
        return f'<svg viewBox="0 0 {WIDTH} {HEIGHT + 4}" role="img" aria-label="{label}">{inside}</svg>'

    def marks(self, marks: Iterable[tuple[float, str]]) -> list[str]:
        """Return a vertical line with a tooltip for each mark within the range of the x axis."""
        bottom, top = self._ticks[0], self._ticks[-1]
        lines = [(self._points([(x, bottom), (x, top)]), text) for x, text in marks if self._low <= x <= self._high]
        return [f'<polyline class="mark" points="{at}"><title>{escape(text)}</title></polyline>' for at, text in lines]

    def band(self, xs: Sequence[float], lows: Sequence[float], highs: Sequence[float]) -> str:
        """Return the SVG points of the polygon between a lower and an upper line."""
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
            yield _text(LEFT - 6, y + 5, "end", _tick(tick, self._shown))
        for tick in nice_ticks(self._low, self._high):
            if self._low <= tick <= self._high and (self._x_shown or tick == int(tick)):
                label = _tick(tick, self._x_shown) if self._x_shown else f"{int(tick):,}"
                yield _text(self._x(tick), HEIGHT - 19, "middle", label)
        yield _text(WIDTH - RIGHT, HEIGHT, "end", escape(self._x_name))

    def line(self, series: Series, color: int) -> Iterable[str]:
        """Yield the SVG elements of one series: its band, its line and its points."""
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
    """Format a tick label. Percentages get up to four decimals, so that close ticks stay distinct."""
    return f"{100 * value:.4f}".rstrip("0").rstrip(".") + "%" if shown is share else shown(value)
