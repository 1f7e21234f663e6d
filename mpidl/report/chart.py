"""Charts and maps as data, independent of how they are rendered.

`mpidl.report.plot` renders them as image files with matplotlib. `mpidl.report.svg` renders them
for report.html, which every run writes even if matplotlib is not installed.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

# Evenly spaced colors of matplotlib's "viridis", "RdBu_r" and "tab10"
SEQUENTIAL = "440154 472d7b 3b528b 2c728e 21918c 28ae80 5ec962 addc30 fde725"
DIVERGING = "053061 2166ac 4393c3 92c5de d1e5f0 f7f7f7 fddbc7 f4a582 d6604d b2182b 67001f"
CATEGORICAL = "1f77b4 ff7f0e 2ca02c d62728 9467bd 8c564b e377c2 7f7f7f bcbd22 17becf"
CORRECTNESS = "f7f7f7 b2182b"


@dataclass(frozen=True)
class Line:
    """A series of points.

    Attributes:
        name: Legend label, or "" for none.
        x: Ascending positions.
        y: The value at each position.
        color: Index into the renderer's palette, or None for gray.
        marked: Whether to draw a marker at each point.
        dash: Solid (0), dashed (1), dotted (2) or dash-dotted (3).
        is_joined: False for a scatter plot.
    """

    name: str
    x: Sequence[float]
    y: Sequence[float]
    color: int | None = 0
    marked: bool = False
    dash: int = 0
    is_joined: bool = True


@dataclass(frozen=True)
class Mark:
    """A highlighted point with a label above or below it."""

    x: float
    y: float
    label: str
    below: bool = False


@dataclass(frozen=True)
class Chart:
    """Lines on common axes.

    Attributes:
        y_label: The plotted quantity and its unit.
        lines: The series, in drawing order.
        log: Prefer a logarithmic y axis, if all values are positive.
        mark: A point that the report highlights.
        has_dates: Whether x counts days since 1970.
    """

    y_label: str
    lines: Sequence[Line]
    x_label: str = "step"
    log: bool = False
    mark: Mark | None = None
    has_dates: bool = False

    def choose_date_ticks(self) -> dict[float, str]:
        """Return a few labels, such as "2020-03", by their position on an axis of dates."""
        days = np.concatenate([line.x for line in self.lines])
        first, last = (np.datetime64(round(86400 * day), "s") for day in (days.min(), days.max()))
        for unit in ("Y", "M", "D", "m", "s"):
            dates = np.arange(first, last, dtype=f"M8[{unit}]") + 1
            if len(dates) >= 2:
                break
        dates = dates[:: -(-len(dates) // 3) or 1]
        seconds = dates.astype("M8[s]").astype(np.int64)
        return {
            s / 86400: str(date).replace("T", " ") for s, date in zip(seconds, dates, strict=True)
        }


@dataclass(frozen=True)
class MapAxis:
    """An axis of a map.

    Attributes:
        values: The coordinate of each row from the top, or of each column from the left.
        has_coordinate: False if `values` are indices.
    """

    label: str
    values: list[float]
    has_coordinate: bool = False

    def choose_ticks(self) -> list[int]:
        """Return the cells to label with their coordinate, which suits irregular grids too."""
        return sorted({round(part * (len(self.values) - 1) / 4) for part in range(5)})


@dataclass(frozen=True)
class Panel:
    """One map with its color scale, which reaches from `low` to `high`. NaN is drawn gray.

    Attributes:
        palette: Colors in hex, separated by spaces.
        classes: The names of the values 0, 1, ..., if they are classes.
    """

    name: str
    values: NDArray[np.float32]
    low: float
    high: float
    palette: str
    classes: Sequence[str] = ()

    def colors(self, count: int) -> NDArray[np.float64]:
        """Return the colors of `count` equal parts of the scale, as (count, 3) from 0 to 255."""
        anchors = np.array([list(bytes.fromhex(color)) for color in self.palette.split()], float)
        centers = (np.arange(count) + 0.5) / count
        if self.classes:
            return np.asarray(anchors[(centers * len(self.classes)).astype(int) % len(anchors)])
        places = np.linspace(0, 1, len(anchors))
        return np.stack([np.interp(centers, places, channel) for channel in anchors.T], axis=1)


@dataclass(frozen=True)
class Maps:
    """The predicted and the true field of one sample, both (rows, columns).

    Attributes:
        classes: The names of the classes, if the values are class indices.
    """

    title: str
    predicted: np.ndarray
    true: np.ndarray
    y: MapAxis
    x: MapAxis
    classes: tuple[str, ...] = ()

    def panels(self) -> list[Panel]:
        """Return prediction and truth on a shared scale, and the error on a scale around 0."""
        is_known = np.isfinite(self.true)
        true = np.where(is_known, self.true, np.nan)
        predicted = np.where(is_known & np.isfinite(self.predicted), self.predicted, np.nan)
        error = predicted - true
        if self.classes:
            scale = -0.5, len(self.classes) - 0.5, CATEGORICAL, self.classes
            wrong = np.sign(np.abs(error))
            last = Panel("error", wrong, -0.5, 1.5, CORRECTNESS, ("correct", "wrong"))
        else:
            scale = *_find_range(np.stack([predicted, true])), SEQUENTIAL, ()
            limit = float(np.nan_to_num(np.abs(error), posinf=0).max()) or 1.0
            last = Panel("prediction - truth", error, -limit, limit, DIVERGING)
        return [Panel("prediction", predicted, *scale), Panel("truth", true, *scale), last]


def _find_range(values: NDArray[np.float32]) -> tuple[float, float]:
    known = values[~np.isnan(values)]
    if not len(known):
        return 0.0, 1.0
    low, high = float(known.min()), float(known.max())
    return (low, high) if low < high else (low - 1, high + 1)


@dataclass(frozen=True)
class Pictures:
    """The pictures of one evaluation.

    Attributes:
        step: The training step of the model.
        note: Why samples are not shown, if they are not.
    """

    step: int = 0
    charts: Sequence[Chart] = ()
    maps: Sequence[Maps] = ()
    note: str = ""
