"""Fit the constants of `mpidl plan` to published runs, and measure its error on other runs.

    python scripts/published.py

Two constants are fitted: `Machine.node_spread` and `calibration.RANGE_ABOVE`. Each development run
is predicted with constants that were fitted without any run of its source. The blind runs are never
fitted. scripts/document.py writes the summary into docs/evidence/tables.md.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence
from dataclasses import replace
from functools import cache
from typing import NamedTuple

from published_runs import BLIND, DEVELOPMENT, Run

from mpidl.report.performance.calibration import RANGE_WIDTH, Calibration, efficiency_range
from mpidl.report.performance.machine import Machine
from mpidl.report.performance.step import Work, plan_step

NODE_SPREADS = [step / 400 for step in range(41)]  # the candidates: 0 to 10 %
CONSTANT = 90.0  # the baseline that a model must beat: always this efficiency


class Constants(NamedTuple):
    """The fitted constants: `Machine.node_spread` and `calibration.RANGE_ABOVE`."""

    node_spread: float
    above: float


def predict(run: Run, node_spread: float, *, calibrated: bool = False) -> float:
    """Return the predicted efficiency relative to the run's baseline, in percent."""
    machine = Machine(
        bandwidth_gb_s=run.site.gbit / 8,
        ranks_per_node=run.site.gpus,
        gpu_link_gb_s=run.site.gpu_link,
        node_spread=node_spread,
    )
    work = Work(
        int(run.megabytes * 1e6),
        run.compute,
        bucket_bytes=math.ceil(run.bucket_mb * 1e6),
        overlap=run.overlap,
        zero_stage=run.zero_stage,
        micro_batches=1,
    )
    if calibrated:
        step = Calibration(machine, work, run.small_runs).predict(run.ranks)
        return 100 * run.small_runs[run.baseline] / step.seconds
    baseline_work = replace(work, compute=run.compute * run.baseline_batch)
    baseline = plan_step(machine, run.baseline, baseline_work)
    return 100 * plan_step(machine, run.ranks, work).efficiency / baseline.efficiency


def fit(runs: Sequence[Run]) -> Constants:
    """Minimize the mean absolute error, and center the range on the middle 80 % of the errors."""

    def errors(node_spread: float) -> list[float]:
        return [run.efficiency - predict(run, node_spread) for run in runs]

    best = min(NODE_SPREADS, key=lambda node_spread: sum(map(abs, errors(node_spread))))
    deciles = statistics.quantiles(errors(best), n=10, method="inclusive")
    return Constants(best, round((deciles[0] + deciles[-1]) / 200 + RANGE_WIDTH / 2, 3))


@cache
def fit_without(source: str) -> Constants:
    """Fit the constants to the development runs of all other sources."""
    return fit([run for run in DEVELOPMENT if run.site.source != source])


class Prediction(NamedTuple):
    """A run's predicted efficiency and its range, in percent."""

    run: Run
    efficiency: float
    low: float
    high: float

    @property
    def is_in_range(self) -> bool:
        return self.low <= self.run.efficiency <= self.high


def validate(runs: Sequence[Run], *, calibrated: bool = False) -> list[Prediction]:
    """Predict each run with constants that were fitted without its source."""
    predictions = []
    for run in runs:
        node_spread, above = fit_without(run.site.source)
        efficiency = predict(run, node_spread, calibrated=calibrated)
        low, high = efficiency_range(efficiency / 100, above)
        predictions.append(Prediction(run, efficiency, 100 * low, 100 * high))
    return predictions


def mean_error(predictions: Sequence[Prediction]) -> float:
    """Return the mean absolute error in percentage points."""
    return statistics.fmean(abs(row.efficiency - row.run.efficiency) for row in predictions)


def summary() -> str:
    """Return a Markdown table of the errors, with and without calibration."""
    lines = [
        "| runs | count | `--measured` | mean error | largest error | in the range | "
        f"mean error of always {CONSTANT:g} % |",
        "| --- | --- | --- | --- | --- | --- | --- |",
    ]
    for name, runs in (("development", DEVELOPMENT), ("blind", BLIND)):
        subset = [run for run in runs if run.small_runs]
        for label, chosen, calibrated in (
            (name, runs, False),
            (f"{name}, with 1- and 2-node results", subset, False),
            (f"{name}, with 1- and 2-node results", subset, True),
        ):
            rows = validate(chosen, calibrated=calibrated)
            largest = max(abs(row.efficiency - row.run.efficiency) for row in rows)
            constant = statistics.fmean(abs(CONSTANT - run.efficiency) for run in chosen)
            lines.append(
                f"| {label} | {len(rows)} | {'yes' if calibrated else 'no'} | "
                f"{mean_error(rows):.1f} | {largest:.1f} | "
                f"{sum(row.is_in_range for row in rows)} | {constant:.1f} |"
            )
    return "\n".join(lines) + "\n"


def table() -> str:
    """Return a Markdown table with one row for each run, the development runs first."""
    lines = [
        "| source | model | GPUs | relative to | published | predicted | range | calibrated |",
        "| --- | --- | --- | --- | --- | --- | --- | --- |",
    ]
    for run, efficiency, low, high in validate(DEVELOPMENT + BLIND):
        calibrated = validate([run] if run.small_runs else [], calibrated=True)
        lines.append(
            f"| {run.site.source} | {run.model} | {run.ranks:,} | {run.baseline} | "
            f"{run.efficiency:.1f} | {efficiency:.1f} | {low:.0f}-{high:.0f} | "
            + "".join(f"{row.efficiency:.1f} " for row in calibrated)
            + "|"
        )
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    print(fit(DEVELOPMENT), summary(), table(), sep="\n\n", end="")
