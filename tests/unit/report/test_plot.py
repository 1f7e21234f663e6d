"""Plots: each kind is drawn into a file that is complete."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mpidl.errors import ConfigError
from mpidl.report import plot
from mpidl.report.charts import comparison_charts, plot_run
from mpidl.report.comparison import Baseline, BaselineComparison
from mpidl.report.facts import RunFacts
from mpidl.report.performance.machine import Machine
from mpidl.report.performance.step import Work, plan_step
from mpidl.report.plot import plot_confusion

pytestmark = pytest.mark.ci

RECORDS: list[dict[str, Any]] = [
    {"kind": kind, "step": step, "loss": 1 / step, "accuracy": 0.5, "seconds": step, "seen": step}
    | {"sent_bytes": 1e6 * step}
    for step in (1, 2, 3)
    for kind in ("step", "evaluation")
]
RUNS = [RunFacts(Path(), {}, records) for records in (RECORDS, [])]
OUTCOME = {"name": "gossip", "records": RECORDS, "report": {"staleness": {"0": 3, "2": 1}}}
BENCH = [
    {"algorithm": name, "bytes": size, "median_us": 3.0, "bus_gb_s": 1.0}
    for name in ("auto", "ring", "native")
    for size in (4, 1024)
]


def plans() -> list[Any]:
    return [plan_step(Machine(), ranks, Work(10**8, 0.25)) for ranks in (2, 8)]


KINDS: dict[str, Callable[[Path], None]] = {
    "run": lambda path: plot_run(RECORDS, path, "title", "accuracy"),
    "run without a test set": lambda path: plot_run(RECORDS[::2], path, "title", "accuracy"),
    "runs": lambda path: plot.plot_charts(list(comparison_charts(RUNS, ["a", "b" * 50])), path, ""),
    "collectives": lambda path: plot.plot_collectives(BENCH, path, "title"),
    "plan": lambda path: plot.plot_plan(plans(), path, "title"),
    "comparison": lambda path: plot.plot_comparison([OUTCOME, OUTCOME], path, "title"),
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_a_plot_is_drawn(tmp_path: Path, kind: str) -> None:
    KINDS[kind](tmp_path / "a.svg")
    assert [path.name for path in tmp_path.iterdir()] == ["a.svg"]
    text = (tmp_path / "a.svg").read_text()
    assert text.rstrip().endswith("</svg>") and text.count("<path") > 10


@pytest.mark.core
@pytest.mark.parametrize("name", ["a.xyz", "a", "none/a.png", "."])
def test_impossible_files_are_refused_before_any_work(tmp_path: Path, name: str) -> None:
    with pytest.raises(ConfigError) as caught:
        plot.check_plot(tmp_path / name)
    assert caught.value.remedy


@pytest.fixture
def drawn(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """The figures that would be written."""
    figures: list[Any] = []
    monkeypatch.setattr(plot, "finish", lambda figure, path, title: figures.append(figure))
    return figures


def test_a_run_of_few_steps_is_seen(drawn: list[Any], tmp_path: Path) -> None:
    plot_run(RECORDS[:1], tmp_path, "title", "accuracy")
    plot.plot_comparison([OUTCOME | {"records": RECORDS[:1]}], tmp_path, "title")
    lines = [line for figure in drawn for axis in figure.axes[:2] for line in axis.lines]
    seen = [line.get_marker() for line in lines if len(line.get_xdata())]
    assert len(seen) == 4 and set(seen) == {"o"}


@pytest.mark.parametrize(("low", "high"), [(0.9, 1.2), (0.9, 2.3), (0.04, 0.07), (1e-4, 3.0)])
def test_a_loss_can_be_read(drawn: list[Any], tmp_path: Path, low: float, high: float) -> None:
    records = [RECORDS[0] | {"step": step, "loss": loss} for step, loss in ((1, high), (2, low))]
    plot_run(records, tmp_path, "title", "accuracy")
    axis = drawn[0].axes[0]
    bottom, top = axis.get_ylim()
    assert axis.get_yscale() == "log"
    assert 4 <= sum(bottom <= tick <= top for tick in axis.get_yticks()) <= 9


def test_the_best_step_and_the_baseline_are_marked(drawn: list[Any], tmp_path: Path) -> None:
    (tmp_path / "config.json").write_text('{"model": {"name": "mlp"}, "train": {}, "data": {}}')
    losses = {1: 3.0, 2: 1.0, 3: 2.0}
    records = [
        {"kind": "evaluation", "step": s, "loss": x, "rmse": 2 * x} for s, x in losses.items()
    ]
    comparison = BaselineComparison(baselines=[Baseline.of("mean", {"rmse": 5.0})], metric="rmse")
    plot_run(records, tmp_path, "title", "loss", comparison, tmp_path)
    _, baseline, best = drawn[0].axes[1].lines
    assert list(baseline.get_ydata()) == [5, 5] and best.get_xydata().tolist() == [[2, 2]]


def test_a_loss_of_zero_is_seen(drawn: list[Any], tmp_path: Path) -> None:
    plot_run([RECORDS[0], RECORDS[2] | {"loss": 0.0}], tmp_path, "title", "accuracy")
    assert drawn[0].axes[0].get_yscale() == "linear"


def test_one_rank_has_no_exchange_to_draw(drawn: list[Any], tmp_path: Path) -> None:
    plot.plot_plan([plan_step(Machine(), 1, Work(10**8, 0.25)), *plans()], tmp_path, "title")
    _, exchanges = drawn[0].axes
    assert all(min(line.get_ydata()) > 0 for line in exchanges.lines)


def test_names_are_no_formulas(tmp_path: Path) -> None:
    names = ["$5 to $10", "$10_ to {$20"]
    plot_confusion(np.eye(2, dtype=np.int64), names, tmp_path / "a.svg", "runs/$a_$")
    assert (tmp_path / "a.svg").exists()


def test_large_counts_are_readable(tmp_path: Path) -> None:
    counts = np.array([[102_912, 0], [7, 1_234_567]])
    plot_confusion(counts, None, tmp_path / "a.svg", "pixels")
    text = (tmp_path / "a.svg").read_text()  # has each text in a comment beside its letters
    assert "<!-- 102,912 -->" in text and "<!-- 1.23M -->" in text
