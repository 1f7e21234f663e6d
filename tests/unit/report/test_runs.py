"""Runs beside each other: the best of each, and how they differ."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from PIL import Image

from mpidl.cli.main import main
from mpidl.errors import DataError
from mpidl.report.facts import differences, read_run
from tests.support.raising import raises


def write(folder: Path, task: str, lr: float, *records: dict[str, Any]) -> Path:
    """A run of three epochs; each record is an evaluation, or says that the run was resumed."""
    folder.mkdir()
    train = {"epochs": 3, "seed": 0, "output": str(folder)}
    config = {"task": {"name": task}, "optim": {"lr": lr}, "train": train}
    (folder / "config.json").write_text(json.dumps(config))
    lines = [{"kind": "evaluation", "step": 5 * i, "epoch": i} | r for i, r in enumerate(records)]
    (folder / "metrics.jsonl").write_text("".join(f"{json.dumps(line)}\n" for line in lines))
    return folder


def evaluation(loss: float, **metrics: float) -> dict[str, Any]:
    return {"loss": loss, **metrics, "samples": 9, "seconds": 2.0}


@pytest.mark.parametrize(
    ("task", "metric", "epoch"),
    [("auto", "accuracy", 1), ("classification", "accuracy", 1), ("regression", "loss", 2)],
)
def test_the_best_is_that_of_the_task(tmp_path: Path, task: str, metric: str, epoch: int) -> None:
    results = [(0.7, 0.5), (0.3, 0.9), (0.2, 0.8), (float("nan"), 1.0)]
    run = read_run(
        write(tmp_path / "a", task, 0.1, *(evaluation(x, accuracy=y) for x, y in results))
    )
    assert run.metric == metric and run.best["epoch"] == epoch
    assert run.metrics == {"accuracy": results[epoch][1], "loss": results[epoch][0]}


def test_the_smallest_error_of_a_rollout_is_the_best(tmp_path: Path) -> None:
    results = [evaluation(0.1, relative_l2=0.4), evaluation(0.2, relative_l2=0.3)]
    assert read_run(write(tmp_path / "a", "rollout", 0.1, *results)).best["epoch"] == 1


def test_the_time_of_a_resumed_run_is_that_of_all_its_jobs(tmp_path: Path) -> None:
    later = evaluation(0.1) | {"seconds": 1.5}
    run = read_run(write(tmp_path / "a", "auto", 0.1, evaluation(0.3), {"kind": "resume"}, later))
    assert run.seconds == 3.5


@pytest.mark.ci
def test_a_table_shows_the_settings_that_differ(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    pytest.importorskip("matplotlib")
    folders = [
        write(tmp_path / "a", "auto", 0.1, evaluation(0.3, accuracy=0.5)),
        write(tmp_path / "b", "auto", 0.2, evaluation(0.2, accuracy=0.75)),
    ]
    assert differences([read_run(folder) for folder in folders]) == [
        {"optim.lr": 0.1},
        {"optim.lr": 0.2},
    ]
    assert main(["runs", *map(str, folders), "--plot", str(tmp_path / "runs.png")]) == 0
    head, *rows = capsys.readouterr().out.splitlines()
    assert head.split()[:3] == ["run", "accuracy", "loss"]
    assert [row.split()[1] for row in rows] == ["50.00", "75.00"]
    assert [row.split()[-1] for row in rows] == ["optim.lr=0.1", "optim.lr=0.2"]
    assert (tmp_path / "runs.png").stat().st_size > 1000


def test_what_is_no_run(tmp_path: Path) -> None:
    with raises(DataError, match="train.output", file=tmp_path):
        read_run(tmp_path)
    with pytest.raises(DataError, match="no evaluation"):
        read_run(write(tmp_path / "a", "auto", 0.1))


@pytest.mark.slow
def test_many_runs_make_a_plot_of_usual_size(tmp_path: Path) -> None:
    pytest.importorskip("matplotlib")
    folders = [
        write(tmp_path / f"{n}", "auto", 0.1 * n, *[evaluation(1 / n, accuracy=n / 70)] * 2)
        for n in range(1, 61)
    ]
    path = tmp_path / "runs.png"
    assert main(["runs", *map(str, folders), "--plot", str(path)]) == 0
    with Image.open(path) as image:
        assert image.height < 1000
    assert main(["runs", *map(str, folders[:2]), "--plot", str(tmp_path / "runs.html")]) == 0
    assert "2 runs" in (tmp_path / "runs.html").read_text()
