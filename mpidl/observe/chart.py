"""Line charts as data, independent of how they are rendered.

`mpidl.observe.plot` renders them as image files with matplotlib. `mpidl.report.svg` renders them
for report.html, which every run writes even if matplotlib is not installed.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass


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
    """

    name: str
    x: Sequence[float]
    y: Sequence[float]
    color: int | None = 0
    marked: bool = False
    dash: int = 0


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
    """

    y_label: str
    lines: Sequence[Line]
    x_label: str = "step"
    log: bool = False
    mark: Mark | None = None
