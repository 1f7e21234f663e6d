"""Turns the values that an evaluation has kept into labeled charts and maps."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.assembly.baselines.scoring import Baseline
from mpidl.assembly.baselines.timeline import read_label_times
from mpidl.base.durations import DAY
from mpidl.data.schema.origins import GREGORIAN, SampleOrigins
from mpidl.report.chart import Chart, Line, MapAxis, Maps, Pictures
from mpidl.report.pictures.keeper import KeptRows, View
from mpidl.task import Task
from mpidl.task.metrics import LOG_PREFIX
from mpidl.task.rollout import Rollout
from mpidl.task.variables import read_coordinate

TRUTH, MODEL = 2, 1  # colors


def compose_pictures(
    task: Task, views: Sequence[View], kept: Sequence[KeptRows], origins: SampleOrigins | None
) -> Pictures:
    """Return the pictures of the values that all ranks have kept.

    Args:
        origins: Supplies the coordinates and the times.
    """
    charts, maps = [], []
    for number, view in enumerate(views):
        # With model parallelism, several ranks have the same samples.
        parts = sorted({rows.first: rows for rows in kept if rows.view == number}.items())
        if not parts:
            continue
        samples = np.concatenate([first + np.arange(len(rows.true)) for first, rows in parts])
        predicted = np.concatenate([rows.predicted for _, rows in parts])
        true = np.concatenate([rows.true for _, rows in parts])
        if view.kind == "scatter":
            charts.append(_draw_scatter(view, predicted, true))
        elif view.kind == "series":
            series = [predicted, true]
            if past := [rows.persistence for _, rows in parts if rows.persistence is not None]:
                series.append(np.concatenate(past))
            charts.append(_draw_series(view, samples, series, origins))
        else:
            for sample, *values in zip(samples.tolist(), predicted, true, strict=True):
                title = _name_sample(task, view, sample, origins)
                axes = _describe_axes(task, view, origins)
                if view.kind == "map":
                    maps.append(_draw_maps(task, view, title, axes, values))
                elif axes:
                    lines = _draw_lines(np.array(axes[0].values), *values)
                    charts.append(Chart(title, lines, axes[0].label))
    return Pictures(charts=charts, maps=maps)


def draw_lead_times(
    task: Task, details: Mapping[str, Any], baselines: Sequence[Baseline]
) -> Iterator[Chart]:
    """Yield a rollout's error by lead time for each variable, beside that of the baselines."""
    variables = task.locate_variables()
    for variable in variables:
        field = variable.field
        key = f"rmse_by_frame[{field.name}]" if len(variables) > 1 else "rmse_by_frame"
        units = field.units
        if field.log:
            key = LOG_PREFIX + key
            units = "decades"
        curves = [("model", details.get(key)), *((b.title, b.curves.get(key)) for b in baselines)]
        lines = [
            _draw_line(name, np.arange(1, len(curve) + 1), np.array(curve), color, dash=color - 1)
            for color, (name, curve) in enumerate(curves, MODEL)
            if curve
        ]
        if lines:
            yield Chart(_with_units(f"rmse of {field.name}", units), lines, "lead time (steps)")


def _name_values(view: View) -> str:
    """Return a label such as "t2m (K)", or "rate (decades above 1e-12)" with `data.log`."""
    quantity = view.quantity
    units = quantity.units
    if quantity.is_log and (scale := view.variable.field.log):
        thresholds = set(scale.thresholds)
        if quantity.level is not None and len(scale.thresholds) == view.variable.levels:
            thresholds = {scale.thresholds[quantity.level]}
        if len(thresholds) == 1:
            units += f" above {thresholds.pop():g}"
    return _with_units(quantity.name, units)


def _with_units(name: str, units: str | None) -> str:
    return f"{name} ({units})" if units else name


def _draw_line(name: str, x: NDArray[Any], y: NDArray[Any], color: int, dash: int = 0) -> Line:
    order = np.argsort(x, kind="stable")
    order = order[np.isfinite(x[order]) & np.isfinite(y[order])]
    return Line(name, x[order].tolist(), y[order].tolist(), color, len(x) < 20, dash)


def _draw_lines(x: NDArray[Any], predicted: NDArray[Any], true: NDArray[Any]) -> list[Line]:
    return [_draw_line("truth", x, true, TRUTH), _draw_line("prediction", x, predicted, MODEL)]


def _draw_scatter(view: View, predicted: NDArray[Any], true: NDArray[Any]) -> Chart:
    points = _draw_line("", true.ravel(), predicted.ravel(), TRUTH)
    ends = [*points.x[:1], *points.x[-1:]]
    lines = [
        Line("", points.x, points.y, TRUTH, is_joined=False),
        Line("exact", ends, ends, 6, dash=1),
    ]
    name = _name_values(view)
    return Chart(f"predicted {name}", lines, f"true {name}")


def _draw_series(
    view: View,
    samples: NDArray[np.int64],
    series: list[NDArray[Any]],
    origins: SampleOrigins | None,
) -> Chart:
    """Draw the predictions, the truth, and persistence if `series` has a third member."""
    x, label = samples.astype(np.float64), "sample"
    if origins is not None and (times := read_label_times(origins, samples)) is not None:
        order = np.arange(len(samples))
        if (np.diff(times) <= 0).any():
            # In the order of the files, the time jumps back where another series begins.
            order = np.argsort(origins.numbers.take(samples), kind="stable")
            jumps = np.flatnonzero(np.diff(times[order]) <= 0)
            order = order[: jumps[0] + 1] if len(jumps) else order
        if len(order) > 1:
            x, label = times[order], "time"
            series = [values[order] for values in series]
            if origins.calendar and np.ptp(x) < 3:  # the ticks of dates are whole seconds
                x, label = x - x[0], "seconds after the first forecast"
            elif origins.calendar in GREGORIAN:
                x, label = x / DAY, "date"
            elif origins.calendar:
                x, label = (x - x[0]) / DAY, "days after the first forecast"
    lines = _draw_lines(x, series[0], series[1])
    for values in series[2:]:
        lines.append(replace(_draw_line("persistence", x, values, 0), dash=1))
    name = _name_values(view)
    return Chart(name, lines, label, has_dates=label == "date")


def _format_time(seconds: float, calendar: str) -> str:
    if calendar not in GREGORIAN:
        return ""
    return str(np.datetime64(round(seconds), "s")).replace("T", " ").removesuffix(" 00:00:00")


def _name_sample(task: Task, view: View, sample: int, origins: SampleOrigins | None) -> str:
    """Return a title such as "t2m (K), sample 12, 2020-01-04, depth 3"."""
    parts = [_name_values(view), f"sample {sample:,}"]
    if origins is not None and (times := read_label_times(origins, np.array([sample]))) is not None:
        parts.append(_format_time(times[0], origins.calendar))
    variable = view.variable
    for axis, position in enumerate(view.index):
        is_level = axis == variable.level_axis
        if isinstance(position, int) and variable.shape[axis] > 1 and not is_level:
            whole = _describe_axis(task, view, axis, origins)
            parts.append(f"{whole.label} {whole.values[position]:g}")
    return ", ".join(filter(None, parts))


def _describe_axis(
    task: Task, view: View, variable_axis: int, origins: SampleOrigins | None
) -> MapAxis:
    """Return the name and all values of an axis; its indices if it has no coordinate."""
    field, size = view.variable.field, view.variable.shape[variable_axis]
    if isinstance(task, Rollout) and variable_axis == 0:
        return MapAxis("lead time", list(range(1, size + 1)), has_coordinate=True)
    stored = view.variable.axes[variable_axis]
    name, values = read_coordinate(origins, field.name, stored, size)
    if origins and values is not None and values.dtype.kind in "iuf" and np.isfinite(values).all():
        units = origins.coordinates[name].attributes.get("units")
        return MapAxis(_with_units(name, units), values.tolist(), has_coordinate=True)
    meaning = field.axis_names[stored] if field.axis_names else "other"
    return MapAxis(name or (f"axis {stored}" if meaning == "other" else meaning), list(range(size)))


def _describe_axes(task: Task, view: View, origins: SampleOrigins | None) -> list[MapAxis]:
    """Return the axes that a view spans, with the values that it shows."""
    axes = []
    for axis, part in enumerate(view.index):
        if isinstance(part, slice):
            whole = _describe_axis(task, view, axis, origins)
            axes.append(MapAxis(whole.label, whole.values[part], whole.has_coordinate))
    return axes


def _draw_maps(
    task: Task, view: View, title: str, axes: list[MapAxis], values: list[NDArray[Any]]
) -> Maps:
    """Orient the maps: y is vertical, and a coordinate grows upward or to the right."""
    names = view.variable.field.axis_names
    parts = zip(view.variable.axes, view.index, strict=True)
    shown = [stored for stored, part in parts if isinstance(part, slice)]
    if names and [names[stored] for stored in shown] == ["x", "y"]:
        axes, values = axes[::-1], [array.T for array in values]
    for number, axis in enumerate(axes):
        is_ascending = axis.values[-1] > axis.values[0]
        if axis.has_coordinate and is_ascending == (number == 0):  # the first row is at the top
            axes[number] = MapAxis(axis.label, axis.values[::-1], has_coordinate=True)
            values = [np.flip(array, number) for array in values]
    target = task.spec.target
    classes = target.class_names or tuple(map(str, range(target.classes or 0)))
    return Maps(title, values[0], values[1], axes[0], axes[1], classes)
