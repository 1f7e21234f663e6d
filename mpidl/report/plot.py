"""Write plots as image files (PNG, PDF and others). Requires matplotlib."""

from __future__ import annotations

import io
import re
import textwrap
import warnings
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.base.extras import load_extra
from mpidl.base.files import check_folder
from mpidl.errors import ConfigError
from mpidl.report.chart import Chart, Line, MapAxis, Maps, Pictures
from mpidl.report.metrics import name_split
from mpidl.storage import open_output

NUMBERED = 20  # maximum number of classes for which cells show their counts
NAMED = 60  # maximum number of classes for which the axes show class names
DASHES = ("-", "--", ":", "-.")
LONG_LABEL = 30  # a legend with a longer label is placed below the charts


def plot_confusion(
    counts: NDArray[np.int64], names: Sequence[str] | None, path: Path, title: str
) -> None:
    """Plot a confusion matrix, with colors normalized by row.

    Args:
        counts: Shape (classes, classes); rows are true classes and columns are predictions.
        names: The class names, or None to show indices.
        path: The output file; its suffix selects the format.
    """
    side = min(max(4.0, 0.62 * len(counts)), 13.0)
    figure, ((axis,),) = subplots(1, size=(side + 1.2, side))
    _draw_confusion(axis, counts, names)
    finish(figure, path, textwrap.fill(title, int(10 * (side + 1))))


def _draw_confusion(axis: Any, counts: NDArray[np.int64], names: Sequence[str] | None) -> None:
    classes = len(counts)
    shares = counts / np.maximum(counts.sum(axis=1, keepdims=True), 1)
    image = axis.imshow(100 * shares, cmap="Blues", vmin=0, vmax=100)
    axis.figure.colorbar(image, ax=axis, label="share of the true class (%)", shrink=0.8)
    axis.set(xlabel="predicted class", ylabel="true class")
    if classes <= NAMED:
        labels = [name[:20] for name in names or map(str, range(classes))]
        turned = max(map(len, labels)) > 3
        axis.set_xticks(range(classes), labels, rotation=45 if turned else 0, parse_math=False)
        if turned:
            for label in axis.get_xticklabels():
                label.set(horizontalalignment="right", rotation_mode="anchor")
        axis.set_yticks(range(classes), labels, parse_math=False)
    for row, column in np.ndindex(counts.shape) if classes <= NUMBERED else ():
        if count := int(counts[row, column]):
            color = "white" if shares[row, column] > 0.55 else "black"
            text = f"{count:,}" if count < 1_000_000 else f"{count / 1e6:.3g}M"
            axis.text(column, row, text, ha="center", va="center", color=color, fontsize=8)


def plot_charts(charts: Sequence[Chart], path: Path, title: str) -> None:
    """Plot charts side by side. The suffix of `path` selects the format."""
    finish(_draw_charts(charts, height=4, width=5), path, title)


def _draw_charts(charts: Sequence[Chart], *, height: float = 5, width: float = 6) -> Any:
    """Return a figure with two charts per row, each of the given size in inches."""
    labels = [line.name for line in charts[0].lines if line.name]
    is_outside = any(len(label) > LONG_LABEL for label in labels)
    columns, rows = min(len(charts), 2), (len(charts) + 1) // 2
    size = width * columns, height * rows + 0.2 * len(labels) * is_outside
    figure, axes = subplots(columns, rows, size)
    for axis, chart in zip(axes.flat, charts, strict=True):
        _draw_chart(axis, chart, has_legend=not is_outside)
    if is_outside:
        figure.legend(*axes[0, 0].get_legend_handles_labels(), loc="outside lower left", fontsize=8)
    return figure


def _draw_chart(axis: Any, chart: Chart, *, has_legend: bool) -> None:
    lines = [line for line in chart.lines if line.x]
    for line in lines:
        has_markers = line.marked or len(line.x) == 1 or not line.is_joined
        axis.plot(
            line.x,
            line.y,
            label=line.name,
            color="0.75" if line.color is None else f"C{line.color}",
            linestyle=DASHES[line.dash] if line.is_joined else "",
            linewidth=1.5 if line.marked else 1,
            marker="o" if has_markers else "",
            markersize=4 if line.is_joined else 2,
        )
    if mark := chart.mark:
        label = f"{mark.label} (step {mark.x:,.0f})"
        axis.plot(mark.x, mark.y, "k*", markersize=11, label=label)
    if chart.has_dates:
        ticks = chart.choose_date_ticks()
        axis.set_xticks(list(ticks), list(ticks.values()))
    axis.set_xlabel(chart.x_label, parse_math=False)
    axis.set_ylabel(chart.y_label, parse_math=False)
    axis.grid(alpha=0.3)
    if chart.log and lines:
        set_log(axis.yaxis)
    if has_legend and any(line.name for line in lines):
        axis.legend(fontsize=8)


def plot_pictures(
    pictures: Pictures,
    path: Path,
    title: str,
    confusion: tuple[NDArray[np.int64], Sequence[str] | None] | None = None,
) -> None:
    """Plot the charts in rows of up to three, and then a row for each sample's maps.

    Args:
        confusion: The counts and class names of a confusion matrix, which comes first.
    """
    maps = pictures.maps
    cells = [partial(_draw_chart, chart=chart, has_legend=True) for chart in pictures.charts]
    if confusion is not None:
        cells.insert(0, partial(_draw_confusion, counts=confusion[0], names=confusion[1]))
    columns = 3 if maps else min(3, len(cells))
    chart_rows = -(-len(cells) // columns)
    rows = chart_rows + len(maps)
    figure, axes = subplots(columns, rows, (max(4.6 * columns, 6), 3.6 * rows + 0.5))
    for index, axis in enumerate(axes[:chart_rows].flat):
        if index < len(cells):
            cells[index](axis)
        else:
            axis.axis("off")
    for row, sample in zip(axes[chart_rows:], maps, strict=True):
        _draw_maps(row, sample)
    finish(figure, path, textwrap.fill(title, max(45 * columns, 60)))


def _draw_maps(axes: Sequence[Any], maps: Maps) -> None:
    colors = load_extra("matplotlib.colors", "drawing plots")
    for axis, panel in zip(axes, maps.panels(), strict=True):
        palette = colors.ListedColormap(panel.colors(len(panel.classes) or 256) / 255)
        limits = {"vmin": panel.low, "vmax": panel.high}
        image = axis.imshow(panel.values, palette, aspect="auto", interpolation="nearest", **limits)
        bar = axis.figure.colorbar(image, ax=axis)
        if 0 < len(panel.classes) <= NUMBERED:
            bar.set_ticks(range(len(panel.classes)), labels=panel.classes, parse_math=False)
        axis.set_title(f"{panel.name}\n{maps.title[:60]}", fontsize=9, parse_math=False)
        axis.set_facecolor("0.67")
        _label_map_axis(axis.xaxis, maps.x)
        _label_map_axis(axis.yaxis, maps.y)


def _label_map_axis(axis: Any, described: MapAxis) -> None:
    cells = described.choose_ticks()
    axis.set_ticks(cells, [f"{described.values[cell]:.4g}" for cell in cells])
    axis.set_label_text(described.label, parse_math=False)


def _columns(rows: Sequence[Mapping[str, Any]], x: str, y: str) -> tuple[list[Any], list[Any]]:
    return [row[x] for row in rows], [row[y] for row in rows]


def plot_collectives(results: Sequence[dict[str, Any]], path: Path, title: str) -> None:
    """Plot time and bus bandwidth over message size, from the rows of `mpidl bench collectives`."""
    times, rates = [], []
    for color, name in enumerate(dict.fromkeys(row["algorithm"] for row in results)):
        rows = [row for row in results if row["algorithm"] == name]
        marked, dash = name == "auto", int(name in ("native", "gloo"))
        times.append(Line(name, *_columns(rows, "bytes", "median_us"), color, marked, dash))
        rates.append(Line("", *_columns(rows, "bytes", "bus_gb_s"), color, marked, dash))
    time = Chart("time of the slowest rank, median (us)", times, "message (bytes)", log=True)
    figure = _draw_charts([time, Chart("bus bandwidth (GB/s)", rates, time.x_label)])
    for axis in figure.axes:
        axis.set_xscale("log")
    finish(figure, path, title)


def plot_plan(
    steps: Sequence[Any], path: Path, title: str, ranges: Sequence[tuple[float, float]] = ()
) -> None:
    """Plot the scaling efficiency and per-bucket all-reduce times that `mpidl plan` predicts.

    Args:
        ranges: The lowest and highest likely efficiency of each step, drawn as a band.
    """
    ranks, times = [step.ranks for step in steps], []
    efficiency = Line("", ranks, [100 * step.efficiency for step in steps], marked=True)
    for color, name in enumerate(sorted({name for step in steps for name in step.algorithms})):
        timed = [step for step in steps if step.algorithms.get(name)]  # not those of one rank
        milliseconds = [1e3 * step.algorithms[name] for step in timed]
        times.append(Line(name, [step.ranks for step in timed], milliseconds, color, marked=True))
    scaling = Chart("predicted weak-scaling efficiency (%)", [efficiency], "ranks")
    buckets = Chart("all-reduce of one bucket (ms)", times, "ranks", log=True)
    figure = _draw_charts([scaling, buckets])
    left = figure.axes[0]
    if ranges:
        left.fill_between(ranks, *(100 * np.transpose(ranges)), color="0.85")
    left.axhline(90, color="0.7", ls=":")
    left.set_ylim(0, 104)
    for axis in figure.axes:
        axis.set_xscale("log", base=2)
    finish(figure, path, title)


def plot_load(
    measured: Sequence[tuple[dict[str, Any], Sequence[float]]], path: Path, title: str
) -> None:
    """Plot the latency of a server by percentile and against throughput.

    Args:
        measured: Pairs of a row of `mpidl bench serve` and its request latencies in seconds.
    """
    by_percentile, by_throughput = [], []
    for color, (row, seconds) in enumerate(measured):
        is_open = row["loop"] != "closed"
        label = f"{row['rate']:g} requests/s" if is_open else f"{row['clients']} client(s)"
        fractions = [(k + 0.5) / len(seconds) for k in range(len(seconds))]
        milliseconds = [1e3 * time for time in sorted(seconds)]
        by_percentile.append(Line(label, fractions, milliseconds, color, dash=int(is_open)))
    for dash, loop in enumerate(("closed", "open")):
        rows = [row for row, seconds in measured if row["loop"] == loop and len(seconds)]
        for color, name in enumerate(("p50", "p95", "p99")):
            points = _columns(rows, "samples_per_second", f"{name}_ms")
            by_throughput.append(Line(f"{name}, {loop} loop", *points, color, True, dash))
    charts = {"percentile": by_percentile, "throughput (samples/s)": by_throughput}
    figure = _draw_charts([Chart("latency (ms)", charts[x], x, log=True) for x in charts])
    left = figure.axes[0]
    left.set_xscale("function", functions=(_nines, lambda x: 1 - 10.0**-x))
    left.set_xlim(0, 0.9995)
    left.set_xticks([0, 0.5, 0.9, 0.95, 0.99, 0.999], ["0", "50 %", "90", "95", "99", "99.9"])
    finish(figure, path, title)


def _nines(share: Any) -> Any:
    """Map percentiles to a scale on which 90 %, 99 % and 99.9 % are equally spaced."""
    return -np.log10(np.maximum(1 - share, 1e-9))


_COSTS = {"seconds": "wall time (s)", "seen": "samples", "sent_bytes": "bytes sent by a rank"}


def plot_comparison(rows: Sequence[dict[str, Any]], path: Path, title: str) -> None:
    """Plot the results of `mpidl compare`: loss over time, samples and traffic, and staleness."""
    split = name_split(record for row in rows for record in row["records"])
    loss = f"loss ({split} set; dotted: training batches)"
    charts = [Chart(loss, list(_losses(rows, cost)), x, log=True) for cost, x in _COSTS.items()]
    staleness = "staleness (updates by other ranks between read and write)"
    charts.append(Chart("fraction of updates", list(_staleness(rows)), staleness))
    figure = _draw_charts(charts, height=4)
    by_bytes = figure.axes[2]
    by_bytes.set_xscale("symlog", linthresh=1e4)  # some strategies send next to nothing
    by_bytes.set_xlim(left=0)
    finish(figure, path, title)


def _losses(rows: Sequence[dict[str, Any]], cost: str) -> Iterator[Line]:
    for color, row in enumerate(rows):
        steps = [r for r in row["records"] if r["kind"] == "step" and "seconds" in r]
        tests = [r for r in row["records"] if r["kind"] == "evaluation" and "loss" in r]
        costs, losses = _columns(steps, cost, "loss")
        yield Line("", costs, _running_mean(losses), color, dash=2)
        yield Line(row["name"], *_columns(tests, cost, "loss"), color, marked=True)


def _staleness(rows: Sequence[dict[str, Any]]) -> Iterator[Line]:
    for color, row in enumerate(rows):
        counts = row["report"].get("staleness", {})
        if total := sum(counts.values()):
            fractions = [count / total for count in counts.values()]
            yield Line(row["name"], list(map(int, counts)), fractions, color, marked=True)


def _running_mean(values: list[float], width: int = 9) -> list[float]:
    parts = [values[max(0, i - width + 1) : i + 1] for i in range(len(values))]
    return [sum(part) / len(part) for part in parts]


def subplots(columns: int, rows: int = 1, size: tuple[float, float] = (12, 5)) -> tuple[Any, Any]:
    """Return a figure of `size` inches and its (rows, columns) array of axes.

    Raises:
        PlatformError: matplotlib is missing.
    """
    matplotlib = load_extra("matplotlib.figure", "drawing plots")  # imports faster than pyplot
    figure = matplotlib.Figure(figsize=size, layout="constrained")
    return figure, figure.subplots(rows, columns, squeeze=False)


def set_log(axis: Any) -> None:
    """Use a logarithmic y scale, unless there are non-positive values.

    The scale has few ticks, because matplotlib needs milliseconds for each.
    """
    ticker = load_extra("matplotlib.ticker", "drawing plots")
    low, high = axis.get_data_interval()
    if low <= 0:
        return
    axis.axes.set_yscale("log")
    locator = ticker.LogLocator(subs=(1, 2, 5) if high < 100 * low else (1,))
    axis.set_major_locator(ticker.MaxNLocator(6) if high < 5 * low else locator)
    axis.set_major_formatter("{x:g}")
    axis.set_minor_locator(ticker.NullLocator())


def check_plot(path: Path) -> None:
    """Check that a plot can be written to `path`, before any work is done.

    Raises:
        PlatformError: matplotlib is missing.
        ConfigError: The suffix is unknown, or the directory does not exist.
    """
    bases = load_extra("matplotlib.backend_bases", "drawing plots")
    kinds = bases.FigureCanvasBase.get_supported_filetypes()
    if path.suffix[1:].lower() not in kinds:
        known = ", ".join(f".{kind}" for kind in sorted(kinds))
        raise ConfigError(
            f"unknown plot format {path.suffix!r}",
            file=path,
            remedy=f"use one of {known}",
        )
    check_folder(path)


def finish(figure: Any, path: Path, title: str) -> None:
    """Add the title and save the figure.

    Raises:
        OSError: The file cannot be written.
    """
    figure.suptitle(title, parse_math=False)
    save_figure(figure, path, dpi=120)


def save_figure(figure: Any, path: Path, dpi: int) -> None:
    """Write a figure. Control characters in its names become "?" in SVG, as XML forbids them."""
    image, kind = io.BytesIO(), path.suffix[1:].lower()
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Glyph")  # the message would repeat the character
        figure.savefig(image, dpi=dpi, format=kind)
    data = image.getvalue()
    with open_output(path) as file:
        file.write(re.sub(rb"[\0-\x08\x0b-\x1f]", b"?", data) if kind == "svg" else data)
