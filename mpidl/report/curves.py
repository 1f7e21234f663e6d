"""What a run has learned, and how fast: its records as lines over steps."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

import numpy as np

from mpidl.observe.metrics import metric_series
from mpidl.report.charts import Line, Mark, draw_lines
from mpidl.report.facts import RunFacts, is_plain_number
from mpidl.report.runs import Record
from mpidl.report.speed import training_speeds
from mpidl.task import format_metric, is_share

STYLES = "abcdefgh"
FAR = 100.0  # times the least value in the middle of all lines: what is above is left out
MOST_RUNS = 8  # that have a color of their own; others are drawn quietly
LONGEST, SHORT = 28, 16  # characters of a name in a legend of few names, and of several
DASHES = ("", "7 3", "2 3", "9 3 2 3")


def draw_run(facts: RunFacts) -> Iterator[str]:
    """Draw the loss, the metric, the terms of a custom step, the learning rate and the speed."""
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
    places = np.array([one.step for one in speeds], np.float64)
    line = Line("", places, np.array([one.value for one in speeds], np.float64), "d")
    yield draw_lines([line], "speed", unit="samples a second")


def _line(
    name: str, records: Sequence[Record], value: str, style: str, *, marked: bool = False
) -> Line:
    steps, values = np.array(metric_series(records, value, percent=is_share(value)), np.float64)
    return Line(name, steps, values, style, marked)


def _best(facts: RunFacts, name: str) -> Mark | None:
    """The best evaluation, where this chart has it."""
    if facts.best is None or not is_plain_number(facts.best.get(name)):
        return None
    value = facts.best[name] * (100 if is_share(name) else 1)
    word = f"best: {format_metric(facts.metric, facts.best[facts.metric])}"
    word = word if name == facts.metric else "best"
    return Mark(facts.best["step"], value, word, below=not facts.is_larger_better(name))


def draw_comparison(runs: Sequence[RunFacts], names: Sequence[str]) -> Iterator[str]:
    """Draw validation loss and metric of several runs; without any, the training loss.

    Args:
        runs: The best first: only the first ones can be told apart.
        names: What the legend calls each.
    """
    metric = next((one.metric for one in runs if one.best is not None), "loss")
    for name in dict.fromkeys(("loss", metric)):
        lines = []
        for number, (one, label) in enumerate(zip(runs, names, strict=True)):
            tests = one.of_kind("evaluation", name)
            records = tests or one.of_kind("step", name)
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
    """Lines on one scale: of a run that has diverged only the beginning can be shown."""
    ends = [np.abs(line.values).min() for line in lines if len(line.values)]
    most = FAR * max(float(np.median(ends)), 1e-9) if ends else 0.0
    return [
        replace(line, steps=line.steps[near], values=line.values[near])
        for line in lines
        for near in [np.abs(line.values) <= most]
    ]
