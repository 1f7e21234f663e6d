"""Render the charts of the report as inline SVG and HTML, without a plotting library.

The charts are readable without color: lines differ in width, markers and dashes, and bars have
labels.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from html import escape

import numpy as np
from numpy.typing import NDArray

from mpidl.base.log import replace_controls
from mpidl.report.chart import Chart, Line, Mark

STYLES = "abcdefgh"  # the CSS class of each color
DASHES = ("", "7 3", "2 3", "9 3 2 3")
WIDTH, HEIGHT = 480, 250
LEFT, RIGHT, TOP, BOTTOM = 54, 10, 8, 34
MAX_POINTS = 240  # longer series are averaged in bins and drawn with a min-max band
ROOM = 20  # vertical space for the label of a mark


class _Scale:
    """Maps data values to coordinates along one axis.

    Args:
        low: Smallest value.
        high: Largest value.
        start: Coordinate of `low`.
        stop: Coordinate of `high`.
        log: Whether the scale is logarithmic.
    """

    def __init__(
        self, low: float, high: float, start: float, stop: float, *, log: bool = False
    ) -> None:
        self.log = log and low > 0
        if high <= low:  # one value only
            room = abs(low) * 0.1 or 1.0
            low, high = (low / 1.5, high * 1.5) if self.log else (low - room, high + room)
        self.low, self.high, self._start, self._stop = low, high, start, stop

    def __call__(self, values: NDArray[np.float64] | float) -> NDArray[np.float64]:
        numbers = np.asarray(values, dtype=np.float64)
        low, high = self.low, self.high
        if self.log:
            numbers, low, high = np.log(numbers), math.log(low), math.log(high)
        return self._start + (numbers - low) / (high - low) * (self._stop - self._start)

    def ticks(self, wanted: int = 5) -> list[float]:
        """Return about `wanted` round tick values within the range."""
        if self.log and self.high > 8 * self.low:
            first, last = math.floor(math.log10(self.low)), math.ceil(math.log10(self.high))
            factors = (1, 2, 5) if last - first <= 2 else (1,)
            every = max(1, (last - first) // wanted)
            powers = range(first, last + 1, every)
            numbers = [factor * 10.0**power for power in powers for factor in factors]
        else:
            rough = (self.high - self.low) / wanted
            unit = 10.0 ** math.floor(math.log10(rough))
            step = next(unit * f for f in (1, 2, 2.5, 5, 10) if unit * f >= rough * 0.99)
            first = math.ceil(self.low / step)
            numbers = [step * (first + k) for k in range(wanted + 3)]
        return [number for number in numbers if self.low <= number <= self.high * (1 + 1e-9)]


def draw_chart(chart: Chart) -> str:
    """Return a chart of finite values as an HTML figure, or "" if it spans fewer than two steps."""
    lines, mark = [line for line in chart.lines if line.x], chart.mark
    if not lines:
        return ""
    steps = np.concatenate([line.x for line in lines])
    if steps.min() == steps.max():
        return ""
    values = np.concatenate([line.y for line in lines])
    low, high = float(values.min()), float(values.max())
    across = _Scale(float(steps.min()), float(steps.max()), LEFT, WIDTH - RIGHT)
    bottom, top = HEIGHT - BOTTOM, TOP
    if mark is not None:
        bottom, top = (bottom - ROOM, top) if mark.below else (bottom, top + ROOM)
    if 0.9 < low == high <= 1:  # a constant score, which cannot exceed 1
        low, high = 0.9, 1.0
    up = _Scale(low, high, bottom, top, log=chart.log and low > 0 and high > 8 * low)
    if chart.has_dates:
        ticks = chart.choose_date_ticks()
    else:
        is_whole = (steps % 1 == 0).all()
        ticks = {x: shorten_label(x) for x in across.ticks() if x == round(x) or not is_whole}
    parts = [*_draw_axes(across, up, chart.x_label, ticks)]
    for line in lines:
        parts += _draw_line(line, across, up)
    if mark is not None:
        parts.append(_draw_mark(mark, across, up))
    heading = chart.y_label
    named = sorted((line for line in lines if line.name), key=lambda line: line.color is None)
    legend = "".join(map(_legend, named))
    return replace_controls(
        f"<figure><figcaption><b>{escape(heading)}</b>{legend}</figcaption>"
        f'<svg viewBox="0 0 {WIDTH} {HEIGHT}" role="img" aria-label="{escape(heading)}">'
        f"{''.join(parts)}</svg></figure>"
    )


def _draw_axes(across: _Scale, up: _Scale, label: str, ticks: dict[float, str]) -> Iterator[str]:
    bottom = HEIGHT - BOTTOM
    for number in up.ticks():
        y = f"{float(up(number)):.1f}"
        yield f'<path class="grid" d="M{LEFT} {y}H{WIDTH - RIGHT}"/>'
        tick = shorten_label(number)
        yield f'<text x="{LEFT - 6}" y="{y}" dy=".35em" text-anchor="end">{tick}</text>'
    for number, tick in ticks.items():
        x = float(across(number))
        anchor = "end" if x > WIDTH - RIGHT - max(14, 3 * len(tick)) else "middle"
        place = f'x="{x:.1f}" y="{bottom + 15}" text-anchor="{anchor}"'
        yield f"<text {place}>{tick}</text>"
    yield f'<path class="axis" d="M{LEFT} {bottom}H{WIDTH - RIGHT}"/>'
    place = f'x="{(LEFT + WIDTH) // 2}" y="{HEIGHT - 3}" text-anchor="middle"'
    yield f"<text {place}>{escape(label)}</text>"


def _draw_line(line: Line, across: _Scale, up: _Scale) -> Iterator[str]:
    if not line.is_joined:
        points = zip(across(np.array(line.x)), up(np.array(line.y)), strict=True)
        circles = (f'<circle cx="{x:.1f}" cy="{y:.1f}" r="2.2"/>' for x, y in points)
        yield f'<g class="band dots {_style(line)}">{"".join(circles)}</g>'
        return
    steps, middle, low, high = thin(np.array(line.x, float), np.array(line.y, float))
    x, y = across(steps), up(middle)
    if len(line.x) > len(steps):
        edge = [*zip(x, up(high), strict=True), *reversed([*zip(x, up(low), strict=True)])]
        yield f'<path class="band {_style(line)}" d="M{_path(edge)}Z"/>'
    name = f"<title>{escape(line.name)}</title>" if line.name else ""
    if len(x) > 1:
        path = _path([*zip(x, y, strict=True)])
        yield f'<path class="line {_style(line)}"{_dashes(line)} d="M{path}">{name}</path>'
    if line.marked or len(x) == 1:
        for place, height in [*zip(x, y, strict=True)][:: max(1, len(x) // 40)]:
            yield f'<circle class="{_style(line)}" cx="{place:.1f}" cy="{height:.1f}" r="3"/>'


def _style(line: Line) -> str:
    return "quiet" if line.color is None else STYLES[line.color]


def _dashes(line: Line) -> str:
    return f' stroke-dasharray="{DASHES[line.dash]}"' if line.dash else ""


def _draw_mark(mark: Mark, across: _Scale, up: _Scale) -> str:
    x, y = float(across(mark.x)), float(up(mark.y))
    half = 3.6 * len(mark.label)  # estimated half width of the label
    place = min(max(x, LEFT + half), WIDTH - RIGHT - half)
    return (
        f'<circle class="best" cx="{x:.1f}" cy="{y:.1f}" r="6"/><text class="word" '
        f'x="{place:.1f}" y="{y + (19 if mark.below else -10):.1f}" text-anchor="middle">'
        f"{escape(mark.label)}</text>"
    )


def _legend(line: Line) -> str:
    dot = f'<circle class="{_style(line)}" cx="11" cy="5" r="3"/>' if line.marked else ""
    path = f'<path class="line {_style(line)}"{_dashes(line)} d="M0 5H22"/>'
    key = f'<svg class="key" viewBox="0 0 22 10">{path}{dot}</svg>'
    return f"<span>{key}{escape(line.name)}</span>"


def thin(
    steps: NDArray[np.float64], values: NDArray[np.float64], most: int = MAX_POINTS
) -> tuple[NDArray[np.float64], NDArray[np.float64], NDArray[np.float64], NDArray[np.float64]]:
    """Downsample to `most` bins; return their mean steps and mean, min and max values."""
    if len(steps) <= most:
        return steps, values, values, values
    starts = np.unique(np.linspace(0, len(steps), most + 1).astype(int)[:-1])
    counts = np.diff([*starts, len(steps)])
    means = np.add.reduceat(values, starts) / counts
    low, high = np.minimum.reduceat(values, starts), np.maximum.reduceat(values, starts)
    return np.add.reduceat(steps, starts) / counts, means, low, high


def _path(points: Sequence[tuple[float, float]]) -> str:
    return "L".join(f"{x:.1f} {y:.1f}" for x, y in points)


def draw_bars(rows: Sequence[tuple[str, Mapping[str, float]]], parts: Sequence[str]) -> str:
    """Return stacked horizontal bars on a common scale. Segments that are wide enough are labeled.

    Args:
        rows: The name of each bar and the lengths of its segments.
        parts: The segment names in drawing order, at most eight.
    """
    longest = max((sum(lengths.values()) for _, lengths in rows), default=0.0)
    if not longest:
        return ""
    text = []
    for name, lengths in rows:
        segments = []
        for number, part in enumerate(parts):
            percent = 100 * lengths.get(part, 0.0) / longest
            if percent < 0.1:
                continue
            label = escape(part) if percent > 1.6 * len(part) + 2 else ""
            style = f"width:{percent:.2f}%"
            segments.append(
                f'<i class="p{number}" style="{style}" title="{escape(part)}">{label}</i>'
            )
        text.append(
            f'<div class="bar"><span>{escape(name)}</span><div>{"".join(segments)}</div></div>'
        )
    keys = "".join(
        f'<span><i class="p{n}"></i>{escape(part)}</span>' for n, part in enumerate(parts)
    )
    return f'<div class="bars">{"".join(text)}<p class="keys">{keys}</p></div>'


def shorten_label(number: float) -> str:
    """Format a tick label compactly: 1.5M, 20k, 0.002."""
    if abs(number) >= 1e12:
        return f"{number:.0e}"
    for size, letter in ((1e9, "G"), (1e6, "M"), (1e3, "k")):
        if abs(number) >= size and (size > 1e3 or abs(number) >= 1e4):
            return f"{number / size:.4g}{letter}"
    return f"{number:.4g}"
