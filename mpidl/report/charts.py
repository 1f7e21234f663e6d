"""Describe the learning curves of runs, for report.html and for image files."""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from mpidl.errors import DataError
from mpidl.report.chart import Chart, Line, Mark
from mpidl.report.comparison import BaselineComparison
from mpidl.report.facts import (
    Record,
    RunFacts,
    choose_best,
    choose_ranking_metric,
    is_plain_number,
    read_run_settings,
    training_speeds,
)
from mpidl.report.metrics import metric_series
from mpidl.report.plot import plot_charts
from mpidl.task import format_metric, is_share

FAR = 100.0  # values above this multiple of the median of the lines' minima are not drawn
MAX_RUNS = 8  # runs with a distinct color; the others are gray


def plot_run(
    records: Sequence[Record],
    path: Path,
    title: str,
    metric: str,
    comparison: BaselineComparison | None = None,
    folder: Path | None = None,
) -> None:
    """Write the curves of the loss and of a metric, with the best step and the best baseline.

    Args:
        folder: The run directory, whose settings decide which evaluation is the best.

    Raises:
        PlatformError: matplotlib is missing.
        OSError: The file cannot be written.
    """
    facts = RunFacts(path.parent, {}, records, metric=metric)
    if folder is not None:
        with suppress(DataError):
            facts = replace(facts, best=choose_best(read_run_settings(folder), records)[1])
    charts = {name: _curves(facts, name) for name in ("loss", metric)}
    if comparison is not None and comparison.baselines:
        if comparison.metric not in charts:
            charts = {"loss": charts["loss"]}
        charts[comparison.metric] = _curves_with_baseline(facts, comparison.whole)
    plot_charts(list(charts.values()), path, title)


def _curves_with_baseline(facts: RunFacts, comparison: BaselineComparison) -> Chart:
    name = comparison.metric
    chart = _curves(facts, name)
    baseline = comparison.ranked[0]
    if name in baseline.metrics:
        level = baseline.metrics[name] * (100 if is_share(name) else 1)
        line = Line(f"baseline: {baseline.title}", [0, facts.last_step], [level] * 2, 3, dash=1)
        chart = replace(chart, lines=[*chart.lines, line])
    units = {quantity.units for quantity in comparison.quantities}
    if comparison.has_units(name) and len(units) == 1 and all(units):
        chart = replace(chart, y_label=f"{chart.y_label} ({units.pop()})")
    return chart


def run_charts(facts: RunFacts) -> Iterator[Chart]:
    """Yield a run's charts: loss, main metric, logged values, learning rate and throughput."""
    for name in dict.fromkeys(("loss", facts.metric, *facts.terms)):
        yield _curves(facts, name)
    yield Chart("learning rate", [_line("", facts.of_kind("step", "lr"), "lr", 2)])
    speeds = training_speeds(facts.records)
    line = Line("", [speed.step for speed in speeds], [speed.value for speed in speeds], 3)
    yield Chart("throughput (samples/s)", [line])


def _curves(facts: RunFacts, name: str) -> Chart:
    steps = facts.of_kind("step", name)
    # A tiny last batch makes a spike. If epochs are short, such batches may be all the records.
    batch = max((record.get("samples", 0) for record in steps), default=0)
    full = [record for record in steps if 2 * record.get("samples", batch) >= batch]
    lines = [
        _line("training batches", full if len(full) > 1 else steps, name, 0),
        _line(f"{facts.split} data", facts.of_kind("evaluation", name), name, 1, marked=True),
        _line("callback", facts.of_kind("callback", name), name, 2, marked=True),
    ]
    return Chart(_axis_label(name), lines, log=name == "loss", mark=_best(facts, name))


def _axis_label(name: str) -> str:
    return name.replace("_", " ") + (" (%)" if is_share(name) else "")


def _line(
    label: str, records: Sequence[Record], name: str, color: int, *, marked: bool = False
) -> Line:
    return Line(label, *metric_series(records, name, percent=is_share(name)), color, marked)


def _best(facts: RunFacts, name: str) -> Mark | None:
    """Return the chart marker for the best evaluation, or None if it lacks the metric `name`."""
    if facts.best is None or not is_plain_number(facts.best.get(name)):
        return None
    value = facts.best[name] * (100 if is_share(name) else 1)
    label = f"best: {format_metric(name, facts.best[name])}" if name == facts.metric else "best"
    return Mark(facts.best["step"], value, label, below=not facts.is_larger_better(name))


def comparison_charts(runs: Sequence[RunFacts], labels: Sequence[str]) -> Iterator[Chart]:
    """Yield charts that compare runs by validation loss and metric, or else by training values.

    Args:
        runs: The runs, best first. Only the first `MAX_RUNS` get a color and a label.
        labels: The legend label of each run.
    """
    metric = choose_ranking_metric(runs)
    rescaling = ("task.linear_path", "task.predict_change")
    is_rmse = metric in ("rmse", "log_rmse")
    is_rescaled = is_rmse and any(run.settings.get(k) for run in runs for k in rescaling)
    for name in dict.fromkeys((metric,) if is_rescaled else ("loss", metric)):
        lines = []
        for number, (run, label) in enumerate(zip(runs, labels, strict=True)):
            tests = run.of_kind("evaluation", name)
            records = tests or run.of_kind("step", name)
            label += "" if tests else " (training)"
            line = _line(label, records, name, number, marked=bool(tests))
            lines.append(replace(line, dash=number // 2 % 4))
        others = [Line("", line.x, line.y, None) for line in lines[MAX_RUNS:]]
        if others:
            others[0] = replace(others[0], name=f"{len(others)} others")
        yield Chart(_axis_label(name), _cut([*others, *lines[:MAX_RUNS]]), log=name == "loss")


def _cut(lines: Sequence[Line]) -> list[Line]:
    """Drop extreme values, so that a diverged run does not flatten the other lines."""
    minima = [min(map(abs, line.y)) for line in lines if line.y]
    limit = FAR * max(statistics.median(minima), 1e-9) if minima else 0.0
    return [
        replace(
            line,
            x=[x for x, y in zip(line.x, line.y, strict=True) if abs(y) <= limit],
            y=[y for y in line.y if abs(y) <= limit],
        )
        for line in lines
    ]
