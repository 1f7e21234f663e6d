"""The loop of a run, as its observers see it."""

from __future__ import annotations

import json
import math
import time
from pathlib import Path
from typing import Any

import pytest

import mpidl
from mpidl.checkpoint import read_best_score
from mpidl.config import build_config
from mpidl.errors import MpidlError
from mpidl.task import Evaluation
from mpidl.train.observers.events import Observer, RunResult, RunStart, StepRecord
from mpidl.train.trainer import Trainer
from tests.support.raising import raises
from tests.support.training.trainer import (
    BATCH,
    SAMPLES,
    Recorder,
    folder,  # noqa: F401
)


class Clock(Observer):
    """Measures from its own start to the first step."""

    seconds = 0.0

    def run_started(self, start: RunStart) -> None:
        self.started = time.monotonic()

    def step_finished(self, record: StepRecord) -> None:
        self.seconds = self.seconds or time.monotonic() - self.started


class Failing(Observer):
    def step_finished(self, record: StepRecord) -> None:
        raise RuntimeError("a bug")


def run(
    folder: Path, context: Any, *observers: Observer, resume: bool = False, **more: Any
) -> RunResult:
    data = str(folder / "data")
    optim = more.pop("optim", {"lr": 1e-30 if "patience" in more else 0.01})
    tree: dict[str, Any] = {
        "data": {"train": data, "test": data},
        "model": {"name": "mlp", "hidden": [8]},
        "train": {"epochs": 2, "global_batch": BATCH, "output": str(folder / "run")} | more,
        "optim": optim,
    }
    trainer = Trainer(build_config(tree, "test"), context, observers=list(observers))
    trainer.prepare(auto_resume=resume, overwrite=not resume)
    try:
        return trainer.run()
    finally:
        trainer.close()


def test_wrong_weights_leave_the_earlier_run(folder: Path, context: Any) -> None:
    """Which --overwrite would delete."""
    run(folder, context)
    before = sorted((folder / "run").rglob("*"))
    tree = {
        "data": {"train": str(folder / "data")},
        "model": {"name": "mlp", "hidden": [8], "weights": str(folder / "nothing.safetensors")},
        "train": {"epochs": 1, "global_batch": BATCH, "output": str(folder / "run")},
    }
    trainer = Trainer(build_config(tree, "test"), context, observers=[])
    with raises(MpidlError, file=folder / "nothing.safetensors"):
        trainer.prepare(overwrite=True)
    assert sorted((folder / "run").rglob("*")) == before


def test_the_rate_falls_where_no_evaluation_is_better(folder: Path, context: Any) -> None:
    """From the second epoch on nothing can be better: the rate is too small."""
    recorder, plateau = Recorder(), {"patience": 1, "factor": 0.5, "metric": "accuracy"}
    optim = {"lr": 1e-20, "schedule": "plateau", "plateau": plateau}
    run(folder, context, recorder, optim=optim, epochs=5)
    rates = [record.lr * 1e20 for record in recorder.steps[::5]]
    assert rates == pytest.approx([1, 1, 1, 0.5, 0.5])
    plateau["metric"] = "acuracy"
    with pytest.raises(MpidlError, match="accuracy"):
        run(folder, context, optim=optim)


def test_a_run_folder_says_which_mpidl_wrote_it(folder: Path, context: Any) -> None:
    """And its settings can be read like those of a TOML file."""
    run(folder, context)
    written = json.loads((folder / "run" / "config.json").read_text())
    assert written["mpidl"] == {"version": mpidl.__version__, "best": "accuracy"}
    assert build_config(written, "config.json").train.output == str(folder / "run")


def test_observers_see_the_run_in_order(folder: Path, context: Any) -> None:
    recorder = Recorder()
    result = run(folder, context, recorder)
    assert recorder.events == [
        "start at 0 of 100",
        *("epoch", "5 steps", "evaluated 50"),
        *("epoch", "10 steps", "evaluated 50"),
        *("finished", "closed"),
    ]
    assert [record.step for record in recorder.steps] == list(range(1, 11))
    assert [record.epoch for record in recorder.steps] == [0] * 5 + [1] * 5
    assert [record.samples for record in recorder.steps] == [12, 12, 12, 12, 2] * 2
    assert recorder.steps[-1].totals.seen == 100 and result.steps == 10 and not result.stopped


def test_an_observer_can_stop_the_run(folder: Path, context: Any) -> None:
    recorder = Recorder(stop_after=3)
    result = run(folder, context, recorder)
    assert "stopping at 4" in recorder.events and recorder.events[-2:] == ["finished", "closed"]
    assert result.stopped and result.steps == 4 and result.checkpoint is not None


def test_a_run_that_gets_no_better_ends(folder: Path, context: Any) -> None:
    result = run(folder, context, epochs=9, patience=2)
    assert result.steps == 3 * 5 and not result.stopped
    recorder = Recorder()
    result = run(folder, context, recorder, resume=True, epochs=9, patience=2)
    assert result.steps == 3 * 5 and not recorder.steps  # batch scripts may start it again
    assert run(folder, context, resume=True, epochs=9, patience=4).steps == 5 * 5


def test_an_evaluation_that_is_nan_is_no_best_one(
    folder: Path, context: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A metric may be undefined at first, as the correlation of a constant output is."""
    scores = iter([math.nan, -3.0, -2.0, math.nan, -2.5])
    found = (Evaluation(1.0, SAMPLES, score=score) for score in scores)
    monkeypatch.setattr("mpidl.train.evaluator.evaluate", lambda *args, **options: next(found))
    assert run(folder, context, epochs=9, patience=2).steps == 5 * 5
    assert read_best_score(folder / "run" / "checkpoints") == -2


def test_the_time_of_a_run_is_that_of_its_loop(folder: Path, context: Any) -> None:
    """Observers import packages and open files at the start, which would look like slow steps."""
    clock, recorder = Clock(), Recorder()
    run(folder, context, clock, recorder)
    assert 0 < recorder.steps[0].totals.seconds < clock.seconds


def test_observers_are_closed_after_an_error(folder: Path, context: Any) -> None:
    recorder = Recorder()
    with pytest.raises(RuntimeError, match="a bug"):
        run(folder, context, recorder, Failing())
    assert recorder.events[-1] == "closed" and "finished" not in recorder.events


@pytest.mark.core("7-2")
@pytest.mark.slow
@pytest.mark.parametrize(("stop", "warmup"), [(7, 0), (12, 0), (5, 2), (7, 2)])
def test_stopping_at_max_steps_does_not_use_up_patience(
    folder: Path, context: Any, stop: int, warmup: int
) -> None:
    settings = {"epochs": 9, "patience": 2, "optim": {"lr": 1e-30, "warmup_epochs": warmup}}
    expected = run(folder, context, **settings).steps
    assert stop < expected < 45
    run(folder, context, max_steps=stop, **settings)
    assert run(folder, context, resume=True, **settings).steps == expected


@pytest.mark.core("1-overwrite-1-False")
@pytest.mark.ci
@pytest.mark.parametrize(
    ("saved", "start", "expected", "is_rebuilt"),
    [
        (2, "resume", 2, False),
        (2, "auto_resume", 2, False),
        (1, "overwrite", 1, False),
        (2, "overwrite", 1, True),
        (2, "resume_from", 2, True),
    ],
)
def test_components_are_rebuilt_only_for_the_settings_of_another_run(
    folder, context, saved, start, expected, is_rebuilt
):
    earlier = run(folder, context, micro_batches=saved, max_steps=2)
    output = folder / ("other" if start == "resume_from" else "run")
    tree = {
        "data": {"train": str(folder / "data"), "test": str(folder / "data")},
        "model": {"name": "mlp", "hidden": [8]},
        "optim": {"lr": 0.01},
        "train": {"epochs": 2, "global_batch": BATCH, "output": str(output)},
    }
    trainer = Trainer(build_config(tree, "test"), context, observers=[])
    parts = trainer.parts
    trainer.prepare(**{start: Path(earlier.checkpoint) if start == "resume_from" else True})
    trainer.close()
    assert trainer.config.train.micro_batches == trainer.parts.step.micro_batches == expected
    assert (trainer.parts is not parts) == is_rebuilt
