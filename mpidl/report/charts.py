"""Draw the charts of the report as inline SVG and HTML, without a plotting library.

The charts are readable without color: lines differ in width, markers and dashes, and bars have
labels.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from html import escape

import numpy as np
from numpy.typing import NDArray

from mpidl.observe.metrics import metric_series
from mpidl.report.facts import Record, RunFacts, is_plain_number, training_speeds
from mpidl.task import format_metric, is_share

STYLES = "abcdefgh"
FAR = 100.0  # values above this multiple of the median of the lines' minima are not drawn
MOST_RUNS = 8  # runs with a distinct color; the others are gray
LONGEST, SHORT = 28, 16  # maximum length of a legend label, with up to 4 runs and with more
DASHES = ("", "7 3", "2 3", "9 3 2 3")


def draw_run(facts: RunFacts) -> Iterator[str]:
    """Yield a run's charts: loss, main metric, logged values, learning rate and throughput."""
    for name in dict.fromkeys(("loss", facts.metric, *facts.terms)):
        steps, tests = facts.of_kind("step", name), facts.of_kind("evaluation", name)
        lines = [
            _line("training batches", steps, name, "a"),
            _line(f"{facts.split} data", tests, name, "b", marked=True),
            _line("callback", facts.of_kind("callback", name), name, "c", marked=True),
        ]
        yield draw_lines(
            lines,
            name.replace("_", " "),
            unit="%" if is_share(name) else "",
            log=name == "loss",
            mark=_best(facts, name),
        )
    rates = facts.of_kind("step", "lr")
    yield draw_lines([_line("", rates, "lr", "c")], "learning rate")
    speeds = training_speeds(facts.records)
    positions = np.array([speed.step for speed in speeds], np.float64)
    line = Line("", positions, np.array([speed.value for speed in speeds], np.float64), "d")
    yield draw_lines([line], "throughput", unit="samples/s")


def _line(
    name: str, records: Sequence[Record], value: str, style: str, *, marked: bool = False
) -> Line:
    steps, values = np.array(metric_series(records, value, percent=is_share(value)), np.float64)
    return Line(name, steps, values, style, marked)


def _best(facts: RunFacts, name: str) -> Mark | None:
    """Return the chart marker for the best evaluation, or None if it lacks the metric `name`."""
    if facts.best is None or not is_plain_number(facts.best.get(name)):
        return None
    value = facts.best[name] * (100 if is_share(name) else 1)
    word = f"best: {format_metric(facts.metric, facts.best[facts.metric])}"
    word = word if name == facts.metric else "best"
    return Mark(facts.best["step"], value, word, below=not facts.is_larger_better(name))


def draw_comparison(runs: Sequence[RunFacts], names: Sequence[str]) -> Iterator[str]:
    """Yield charts that compare runs by validation loss and metric, or else by training values.

    Args:
        runs: The runs, best first. Only the first `MOST_RUNS` get a color.
        names: The legend label of each run.
    """
    metric = next((run.metric for run in runs if run.best is not None), "loss")
    for name in dict.fromkeys(("loss", metric)):
        lines = []
        for number, (run, label) in enumerate(zip(runs, names, strict=True)):
            tests = run.of_kind("evaluation", name)
            records = tests or run.of_kind("step", name)
            style = STYLES[number] if number < MOST_RUNS else "quiet"
            label = label[: LONGEST if len(runs) <= 4 else SHORT] + ("" if tests else " (training)")
            line = _line(label, records, name, style, marked=bool(tests) and style != "quiet")
            lines.append(replace(line, dash=DASHES[number // 2 % len(DASHES)]))
        others = [replace(line, name="", dash="") for line in lines[MOST_RUNS:]]
        if others:
            others[0] = replace(others[0], name=f"{len(others)} others")
        shown = _cut([*others, *lines[:MOST_RUNS]])
        unit = "%" if is_share(name) else ""
        yield draw_lines(shown, name.replace("_", " "), unit=unit, log=name == "loss")


def _cut(lines: Sequence[Line]) -> list[Line]:
    """Drop extreme values, so that a diverged run does not flatten the other lines."""
    ends = [np.abs(line.values).min() for line in lines if len(line.values)]
    most = FAR * max(float(np.median(ends)), 1e-9) if ends else 0.0
    return [
        replace(line, steps=line.steps[near], values=line.values[near])
        for line in lines
        for near in [np.abs(line.values) <= most]
    ]


WIDTH, HEIGHT = 480, 250
LEFT, RIGHT, TOP, BOTTOM = 54, 10, 8, 34
MOST_POINTS = 240  # longer series are averaged in bins and drawn with a min-max band
ROOM = 20  # vertical space for the label of a mark


@dataclass(frozen=True)
class Line:
    """A series of values over steps.

    Attributes:
        name: Legend label, or "" for none.
        steps: Ascending step numbers, shape (n,).
        values: Finite values, shape (n,).
        style: CSS class: "a" to "h", or "quiet".
        marked: Whether to draw a marker at each point.
    """

    name: str
    steps: NDArray[np.float64]
    values: NDArray[np.float64]
    style: str = "a"
    marked: bool = False
    dash: str = ""


@dataclass(frozen=True)
class Mark:
    """A highlighted point with a label above or below it."""

    step: float
    value: float
    word: str
    below: bool = False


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


def draw_lines(
    lines: Sequence[Line],
    title: str,
    *,
    unit: str = "",
    log: bool = False,
    mark: Mark | None = None,
) -> str:
    """Return a line chart as an HTML figure, or "" if the lines span fewer than two steps.

    Args:
        lines: The series, in legend order.
        log: Use a logarithmic scale if the values are positive and span a wide range.
        mark: A point to highlight.
    """
    lines = [line for line in lines if len(line.steps)]
    if not lines:
        return ""
    steps = np.concatenate([line.steps for line in lines])
    if steps.min() == steps.max():
        return ""
    values = np.concatenate([line.values for line in lines])
    low, high = float(values.min()), float(values.max())
    across = _Scale(float(steps.min()), float(steps.max()), LEFT, WIDTH - RIGHT)
    bottom, top = HEIGHT - BOTTOM, TOP
    if mark is not None:
        bottom, top = (bottom - ROOM, top) if mark.below else (bottom, top + ROOM)
    up = _Scale(low, high, bottom, top, log=log and low > 0 and high > 8 * low)
    parts = [*_draw_axes(across, up)]
    for line in lines:
        parts += _draw_line(line, across, up)
    if mark is not None:
        parts.append(_draw_mark(mark, across, up))
    heading = f"{title} ({unit})" if unit else title
    named = sorted((line for line in lines if line.name), key=lambda line: line.style == "quiet")
    legend = "".join(map(_legend, named))
    return (
        f"<figure><figcaption><b>{escape(heading)}</b>{legend}</figcaption>"
        f'<svg viewBox="0 0 {WIDTH} {HEIGHT}" role="img" aria-label="{escape(heading)}">'
        f"{''.join(parts)}</svg></figure>"
    )


def _draw_axes(across: _Scale, up: _Scale) -> Iterator[str]:
    bottom = HEIGHT - BOTTOM
    for number in up.ticks():
        y = f"{float(up(number)):.1f}"
        yield f'<path class="grid" d="M{LEFT} {y}H{WIDTH - RIGHT}"/>'
        yield f'<text x="{LEFT - 6}" y="{y}" dy=".35em" text-anchor="end">{shorten(number)}</text>'
    for number in across.ticks():
        if number == round(number):
            x = float(across(number))
            anchor = "end" if x > WIDTH - RIGHT - 14 else "middle"
            place = f'x="{x:.1f}" y="{bottom + 15}" text-anchor="{anchor}"'
            yield f"<text {place}>{shorten(number)}</text>"
    yield f'<path class="axis" d="M{LEFT} {bottom}H{WIDTH - RIGHT}"/>'
    yield f'<text x="{(LEFT + WIDTH) // 2}" y="{HEIGHT - 3}" text-anchor="middle">step</text>'


def _draw_line(line: Line, across: _Scale, up: _Scale) -> Iterator[str]:
    steps, middle, low, high = thin(line.steps, line.values)
    x, y = across(steps), up(middle)
    if len(line.steps) > len(steps):
        edge = [*zip(x, up(high), strict=True), *reversed([*zip(x, up(low), strict=True)])]
        yield f'<path class="band {line.style}" d="M{_path(edge)}Z"/>'
    name = f"<title>{escape(line.name)}</title>" if line.name else ""
    if len(x) > 1:
        path = _path([*zip(x, y, strict=True)])
        yield f'<path class="line {line.style}"{_dashes(line)} d="M{path}">{name}</path>'
    if line.marked or len(x) == 1:
        for place, height in [*zip(x, y, strict=True)][:: max(1, len(x) // 40)]:
            yield f'<circle class="{line.style}" cx="{place:.1f}" cy="{height:.1f}" r="3"/>'


def _dashes(line: Line) -> str:
    return f' stroke-dasharray="{line.dash}"' if line.dash else ""


def _draw_mark(mark: Mark, across: _Scale, up: _Scale) -> str:
    x, y = float(across(mark.step)), float(up(mark.value))
    half = 3.6 * len(mark.word)  # estimated half width of the label
    place = min(max(x, LEFT + half), WIDTH - RIGHT - half)
    return (
        f'<circle class="best" cx="{x:.1f}" cy="{y:.1f}" r="6"/><text class="word" '
        f'x="{place:.1f}" y="{y + (19 if mark.below else -10):.1f}" text-anchor="middle">'
        f"{escape(mark.word)}</text>"
    )


def _legend(line: Line) -> str:
    dot = f'<circle class="{line.style}" cx="11" cy="5" r="3"/>' if line.marked else ""
    path = f'<path class="line {line.style}"{_dashes(line)} d="M0 5H22"/>'
    key = f'<svg class="key" viewBox="0 0 22 10">{path}{dot}</svg>'
    return f"<span>{key}{escape(line.name)}</span>"


def thin(
    steps: NDArray[np.float64], values: NDArray[np.float64], most: int = MOST_POINTS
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


def shorten(number: float) -> str:
    """Format a tick label compactly: 1.5M, 20k, 0.002."""
    if abs(number) >= 1e12:
        return f"{number:.0e}"
    for size, letter in ((1e9, "G"), (1e6, "M"), (1e3, "k")):
        if abs(number) >= size and (size > 1e3 or abs(number) >= 1e4):
            return f"{number / size:.4g}{letter}"
    return f"{number:.4g}"
