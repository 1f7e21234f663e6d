"""Which checkpoint becomes best.h5: by which metric, and never one of the warm-up."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mpidl.checkpoint import read_best_score
from mpidl.config import build_config
from mpidl.data.prepare.writer import WriteOptions, write_dataset
from mpidl.data.sources.source import Source
from mpidl.errors import ConfigError
from mpidl.task import Evaluation
from mpidl.train.trainer import Trainer

SAMPLES, EPOCHS = 40, 4
# accuracy and macro F1 of each epoch: a model that never finds the rare class comes first
SCORES = [(0.95, 0.49), (0.90, 0.70), (0.92, 0.80), (0.91, 0.60)]


def write(folder: Path, context: Any, every: int) -> None:
    """Data in which each `every`-th sample has the class 1."""
    x = np.random.default_rng(0).standard_normal((SAMPLES, 3)).astype(np.float32)
    y = (np.arange(SAMPLES) % every == 0).astype(np.int64)
    source = Source(
        SAMPLES, lambda low, high: {"x": x[low:high], "y": y[low:high]}, {"y": {"role": "label"}}
    )
    write_dataset(source, folder, WriteOptions(1), context, lambda count: None)


@pytest.fixture
def rare(tmp_path: Path, context: Any, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder with data of a rare class, whose evaluations give `SCORES`."""
    write(tmp_path / "data", context, 20)
    play(monkeypatch)
    return tmp_path


def play(monkeypatch: pytest.MonkeyPatch, skip: int = 0) -> None:
    scores = iter(SCORES[skip:])

    def evaluate(model: Any, loss: Any, inputs: Any, *args: Any, **options: Any) -> Evaluation:
        accuracy, f1 = next(scores)
        metrics = {"accuracy": accuracy, "macro_f1": f1}
        return Evaluation(1 - f1, SAMPLES, metrics, inputs.task.score(1 - f1, metrics))

    monkeypatch.setattr("mpidl.train.evaluator.evaluate", evaluate)


def best_epoch(folder: Path, context: Any, *, resume: bool = False, **sections: Any) -> int:
    """Train, and tell the epoch whose model is best.h5; 0: there is none."""
    given: dict[str, Any] = {
        "data": {"train": str(folder / "data"), "test": str(folder / "data")},
        "model": {"name": "mlp", "hidden": [2]},
        "train": {"epochs": EPOCHS, "global_batch": 20, "output": str(folder / "run")},
    }
    for name, section in sections.items():
        given[name] = given.get(name, {}) | section
    trainer = Trainer(build_config(given, "test"), context, observers=[])
    trainer.prepare(overwrite=not resume, resume=resume)
    trainer.run()
    score = read_best_score(folder / "run" / "checkpoints")
    metric = trainer.parts.task.best
    place = {"accuracy": 0, "macro_f1": 1}
    column = [pair[place[metric]] if metric in place else pair[1] - 1 for pair in SCORES]
    return 0 if score is None else 1 + int(np.abs(np.array(column) - score).argmin())


def test_the_macro_f1_chooses_where_classes_are_rare(rare: Path, context: Any) -> None:
    assert best_epoch(rare, context) == 3


def test_the_accuracy_chooses_where_classes_are_even(rare: Path, context: Any) -> None:
    write(rare / "even", context, 2)
    assert best_epoch(rare, context, data={"test": str(rare / "even")}) == 1


@pytest.mark.core("macro_f1-3")
@pytest.mark.ci
@pytest.mark.parametrize(("metric", "epoch"), [("accuracy", 1), ("loss", 3), ("macro_f1", 3)])
def test_a_setting_names_the_metric(rare: Path, context: Any, metric: str, epoch: int) -> None:
    assert best_epoch(rare, context, task={"best": metric}) == epoch


def test_an_unknown_metric_is_refused_with_those_there_are(rare: Path, context: Any) -> None:
    with pytest.raises(ConfigError, match="no metric 'f1_macro'") as caught:
        best_epoch(rare, context, task={"best": "f1_macro"})
    assert "macro_f1" in caught.value.remedy


@pytest.mark.parametrize(("warmup", "epoch"), [(0.5, 1), (1, 3), (3, 4), (4, 4), (9, 4)])
def test_no_model_of_the_warm_up_is_the_best(
    rare: Path, context: Any, warmup: float, epoch: int
) -> None:
    """Unless the run ends with it: then the last one is."""
    by_accuracy = {"task": {"best": "accuracy"}, "optim": {"warmup_epochs": warmup}}
    assert best_epoch(rare, context, **by_accuracy) == epoch


def test_the_warm_up_does_not_wear_out_patience(rare: Path, context: Any) -> None:
    settings = {"train": {"patience": 1}, "optim": {"warmup_epochs": 2}}
    assert best_epoch(rare, context, **settings) == 3


def test_a_run_that_went_by_another_metric_is_judged_anew(
    rare: Path, context: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As one of an earlier release, whose best score is an accuracy of 0.95."""
    first: dict[str, Any] = {"task": {"best": "accuracy"}, "train": {"max_steps": 4}}
    assert best_epoch(rare, context, **first) == 1
    play(monkeypatch, skip=2)
    assert best_epoch(rare, context, resume=True) == 3
