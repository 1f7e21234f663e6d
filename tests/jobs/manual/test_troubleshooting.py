"""docs/reference/baselines.md and docs/reference/tuning.md."""

from __future__ import annotations

import pytest

from tests.jobs.manual import inputs
from tests.jobs.manual.pages import checks


def is_png(path):
    return path.read_bytes().startswith(b"\x89PNG")


@pytest.mark.slow
@checks("docs/reference/baselines.md", diagnose="mpidl report", rates="rates.png")
@checks("docs/reference/tuning.md", profile="mpidl doctor")
def test_diagnosis(terminal, diagnose, rates, profile):
    folder = terminal.folder
    inputs.prepare_run(terminal)
    terminal.prepare(
        "train run.toml", "train run.toml --set train.output=runs/other --set train.seed=7"
    )
    for run, block, terms in (
        (terminal.run_pooled, diagnose, ("train.seed", "recall", "precision")),
        (terminal.run, profile, ("MPI",)),  # mpidl doctor examines its own process
    ):
        (folder / "runs/mine/report.html").unlink()
        output = run(block)
        assert all(term in output for term in terms)
        assert (folder / "runs/mine/report.html").is_file()
    assert is_png(folder / "p.png")

    comparison = terminal.run_pooled(rates).rpartition("done after")[2]
    assert "0.002" in comparison and "0.0002" in comparison and is_png(folder / "rates.png")


@pytest.mark.slow
@checks("docs/reference/tuning.md", commands="mpidl tune")
def test_all_reduce_benchmark_and_tuning(terminal, commands):
    assert "native" in terminal.run(commands)
    assert is_png(terminal.folder / "all-reduce.png")
    assert (terminal.home / ".config/mpidl/tune.json").is_file()


@pytest.mark.slow
@checks(
    "docs/reference/tuning.md",
    heterogeneous="--heterogeneous",
    scaling="bench network",
    figures="8=278",
)
def test_planning(terminal, heterogeneous, scaling, figures):
    assert "341.0" in terminal.run_pooled(figures)
    output = terminal.run_pooled(heterogeneous)
    assert "equal shares" in output and "by speed" in output
    assert "4096" in terminal.run_pooled(scaling).replace(",", "")
    assert terminal.read_json("machine.json")
