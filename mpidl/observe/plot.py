"""Write plots as image files (PNG, PDF and others). Requires matplotlib.

The charts of report.html are drawn by `mpidl.report.charts` instead, because every run writes a
report even if matplotlib is not installed.
"""

from __future__ import annotations

import textwrap
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.errors import ConfigError
from mpidl.extras import load_extra
from mpidl.files import check_folder
from mpidl.observe.metrics import metric_series, name_split
from mpidl.storage import open_output

NUMBERED = 20  # maximum number of classes for which cells show their counts
NAMED = 60  # maximum number of classes for which the axes show class names


def plot_confusion(
    counts: NDArray[np.int64], names: Sequence[str] | None, path: Path, title: str
) -> None:
    """Plot a confusion matrix, with colors normalized by row.

    Args:
        counts: Shape (classes, classes); rows are true classes and columns are predictions.
        names: The class names, or None to show indices.
        path: The output file; its suffix selects the format.
    """
    classes = len(counts)
    shares = counts / np.maximum(counts.sum(axis=1, keepdims=True), 1)
    side = min(max(4.0, 0.62 * classes), 13.0)
    figure, ((axis,),) = subplots(1, size=(side + 1.2, side))
    image = axis.imshow(100 * shares, cmap="Blues", vmin=0, vmax=100)
    figure.colorbar(image, ax=axis, label="share of the true class (%)", shrink=0.8)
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
    finish(figure, path, textwrap.fill(title, int(10 * (side + 1))))


MOST_LABELS = 10  # maximum number of labeled lines


def plot_run(
    records: list[dict[str, Any]],
    path: Path,
    title: str,
    metric: str = "accuracy",
    *,
    percent: bool = True,
) -> None:
    """Plot the training and validation loss and one metric over steps.

    Args:
        records: The result of `read_metrics`.
        path: The output file; its suffix selects the format.
        metric: The name of the metric, or "loss" to plot only the loss.
        percent: Whether to show the metric as a percentage.

    Raises:
        PlatformError: matplotlib is missing.
        OSError: The file cannot be written.
    """
    steps = [r for r in records if r["kind"] == "step"]
    tests = [r for r in records if r["kind"] == "evaluation"]
    unit = " (%)" if percent else ""
    labels = {"loss": "loss"} | {metric: metric.replace("_", " ") + unit}
    names = [name for name in labels if any(name in record for record in (*steps, *tests))]
    count = max(len(names), 1)
    figure, (axes,) = subplots(count, size=(5 * count, 4))
    for axis, name in zip(axes, names, strict=False):
        is_percent = percent and name == metric != "loss"
        x, y = metric_series(steps, name, percent=is_percent)
        if x:
            axis.plot(x, y, marker=_marker(x), color="0.6", lw=1, label="training batches")
        if tests:
            x, y = metric_series(tests, name, percent=is_percent)
            axis.plot(x, y, "o-", color="tab:blue", label=f"{name_split(tests)} set")
        axis.set(xlabel="step", ylabel="loss" if name == "loss" else labels[name])
        axis.grid(alpha=0.3)
        axis.legend()
    set_log(axes[0].yaxis)
    finish(figure, path, title)


def plot_runs(
    runs: Mapping[str, Sequence[dict[str, Any]]], path: Path, metric: str, *, percent: bool
) -> None:
    """Plot the validation loss and one metric over steps, with one line per run.

    Args:
        runs: The records of each run, by legend label. Only the first `MOST_LABELS` runs get a
            color and a label.
        metric: The name of the metric, or "loss" to plot only the loss.
        percent: Whether to show the metric as a percentage.
    """
    names = dict.fromkeys(("loss", metric))
    split = name_split(record for records in runs.values() for record in records)
    labeled = min(len(runs), MOST_LABELS)
    figure, (axes,) = subplots(len(names), size=(5 * len(names), 4 + 0.2 * labeled))
    for axis, name in zip(axes, names, strict=True):
        is_percent = percent and name == metric
        for number, (label, records) in enumerate(runs.items()):
            tests = [r for r in records if r["kind"] == "evaluation"]
            style: dict[str, Any] = {"label": label, "ms": 3}
            if number >= MOST_LABELS:
                first = number == MOST_LABELS
                rest = f"{len(runs) - MOST_LABELS} others" if first else None
                style = {"label": rest, "color": "0.8", "lw": 0.7, "ms": 1, "zorder": 1}
            axis.plot(*metric_series(tests, name, percent=is_percent), marker="o", **style)
        unit = " (%)" if is_percent else ""
        axis.set(xlabel="step", ylabel=f"{split} {name.replace('_', ' ')}{unit}")
        axis.grid(alpha=0.3)
    set_log(axes[0].yaxis)
    lines, labels = axes[0].get_legend_handles_labels()
    figure.legend(lines, labels, loc="outside lower left", fontsize=8)
    finish(figure, path, "")


def plot_collectives(results: Sequence[dict[str, Any]], path: Path, title: str) -> None:
    """Plot time and bus bandwidth over message size, from the rows of `mpidl bench collectives`."""
    figure, (axes,) = subplots(2)
    for name in dict.fromkeys(row["algorithm"] for row in results):
        rows = [row for row in results if row["algorithm"] == name]
        style: dict[str, Any] = {"lw": 2.5, "color": "black"} if name == "auto" else {"lw": 1.2}
        style["ls"] = "--" if name in ("native", "gloo") else "-"
        for axis, key in zip(axes, ("median_us", "bus_gb_s"), strict=True):
            axis.plot(
                [row["bytes"] for row in rows], [row[key] for row in rows], label=name, **style
            )
    for axis, label in zip(
        axes, ("time of the slowest rank, median (us)", "bus bandwidth (GB/s)"), strict=True
    ):
        axis.set(xlabel="message (bytes)", ylabel=label, xscale="log")
        axis.grid(alpha=0.3)
    axes[0].set_yscale("log")
    axes[0].legend()
    finish(figure, path, title)


def plot_plan(
    steps: Sequence[Any], path: Path, title: str, ranges: Sequence[tuple[float, float]] = ()
) -> None:
    """Plot the scaling efficiency and per-bucket all-reduce times that `mpidl plan` predicts.

    Args:
        ranges: The lowest and highest likely efficiency of each step, drawn as a band.
    """
    figure, ((left, right),) = subplots(2)
    ranks = [step.ranks for step in steps]
    left.plot(ranks, [100 * step.efficiency for step in steps], "o-", color="black")
    if ranges:
        lows, highs = [100 * low for low, _ in ranges], [100 * high for _, high in ranges]
        left.fill_between(ranks, lows, highs, color="0.85")
    left.axhline(90, color="0.7", ls=":")
    left.set(
        xlabel="ranks", ylabel="predicted weak-scaling efficiency (%)", xscale="log", ylim=(0, 104)
    )
    for name in sorted({name for step in steps for name in step.algorithms}):
        rows = [(s.ranks, 1e3 * s.algorithms[name]) for s in steps if s.algorithms.get(name)]
        if rows:  # a single rank has no all-reduce
            right.plot(*zip(*rows, strict=True), "o-", ms=3, label=name)
    right.set(xlabel="ranks", ylabel="all-reduce of one bucket (ms)", xscale="log", yscale="log")
    if right.has_data():
        right.legend()
    for axis in (left, right):
        axis.set_xscale("log", base=2)
        axis.grid(alpha=0.3)
    finish(figure, path, title)


def plot_load(
    measured: Sequence[tuple[dict[str, Any], Sequence[float]]], path: Path, title: str
) -> None:
    """Plot the latency of a server by percentile and against throughput.

    Args:
        measured: Pairs of a row of `mpidl bench serve` and its request latencies in seconds.
    """
    figure, ((left, right),) = subplots(2)
    for row, seconds in measured:
        closed = row["loop"] == "closed"
        label = f"{row['clients']} client(s)" if closed else f"{row['rate']:g} requests/s"
        shares = [1 - (k + 0.5) / len(seconds) for k in range(len(seconds))]
        times = [1e3 * t for t in sorted(seconds, reverse=True)]
        left.plot(shares, times, "-" if closed else "--", label=label)
    left.set(xlabel="percentile", ylabel="latency (ms)")
    left.set_xscale("function", functions=(_nines, lambda x: 1 - 10.0**-x))
    left.set_xlim(0, 0.9995)
    left.set_xticks([0, 0.5, 0.9, 0.95, 0.99, 0.999], ["0", "50 %", "90", "95", "99", "99.9"])
    for loop, style in (("closed", "o-"), ("open", "s--")):
        rows = [r for r, seconds in measured if r["loop"] == loop and len(seconds)]
        for number, name in enumerate(("p50", "p95", "p99")):
            pairs = [(r["samples_per_second"], r[f"{name}_ms"]) for r in rows]
            if pairs:
                x, y = zip(*pairs, strict=True)
                right.plot(x, y, style, ms=4, color=f"C{number}", label=f"{name}, {loop} loop")
    right.set(xlabel="throughput (samples/s)", ylabel="latency (ms)")
    for axis in (left, right):
        axis.grid(alpha=0.3)
        set_log(axis.yaxis)
        if axis.has_data():
            axis.legend()
    finish(figure, path, title)


def _nines(share: Any) -> Any:
    """Map percentiles to a scale on which 90 %, 99 % and 99.9 % are equally spaced."""
    return -np.log10(np.maximum(1 - share, 1e-9))


def plot_comparison(rows: Sequence[dict[str, Any]], path: Path, title: str) -> None:
    """Plot the results of `mpidl compare`: loss over time, samples and traffic, and staleness."""
    figure, axes = subplots(2, 2, size=(12, 8))
    *by_cost, staleness = axes.flat
    split = name_split(record for row in rows for record in row["records"])
    for axis, (key, label) in zip(by_cost, _COSTS.items(), strict=True):
        for number, row in enumerate(rows):
            _draw_loss(axis, row, key, f"C{number}")
        axis.set(xlabel=label, ylabel=f"loss ({split} set; thin: training batches)")
        set_log(axis.yaxis)
    by_cost[-1].set_xscale("symlog", linthresh=1e4)  # bytes: some strategies send next to nothing
    by_cost[-1].set_xlim(left=0)
    for number, row in enumerate(rows):
        _draw_staleness(staleness, row, f"C{number}")
    staleness.set(
        xlabel="staleness (updates by other ranks between read and write)",
        ylabel="share of updates",
    )
    for axis in axes.flat:
        axis.grid(alpha=0.3)
        if axis.has_data():
            axis.legend(fontsize=8)
    finish(figure, path, title)


_COSTS = {"seconds": "wall time (s)", "seen": "samples", "sent_bytes": "bytes sent by a rank"}


def _draw_loss(axis: Any, row: dict[str, Any], key: str, color: str) -> None:
    steps = [r for r in row["records"] if r["kind"] == "step" and "seconds" in r]
    tests = [r for r in row["records"] if r["kind"] == "evaluation" and "loss" in r]
    losses = _running_mean([r["loss"] for r in steps])
    axis.plot([r[key] for r in steps], losses, _marker(steps), color=color, alpha=0.35, lw=1)
    axis.plot(
        [r[key] for r in tests],
        [r["loss"] for r in tests],
        "o-",
        color=color,
        ms=4,
        label=row["name"],
    )


def _marker(points: Sequence[Any]) -> str:
    """Return a marker for a single point, which would be invisible as a line."""
    return "." if len(points) == 1 else ""


def _draw_staleness(axis: Any, row: dict[str, Any], color: str) -> None:
    counts = {int(k): v for k, v in row["report"].get("staleness", {}).items()}
    total = sum(counts.values())
    if total:
        shares = [count / total for count in counts.values()]
        axis.plot(list(counts), shares, "o-", color=color, label=row["name"])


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
    with open_output(path) as file:
        figure.savefig(file, dpi=120, format=path.suffix[1:].lower())
