"""The validation set selects the model; the test set is evaluated once, on the best checkpoint."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest

import mpidl
from mpidl import checkpoint as ckpt
from mpidl.cli.main import main
from mpidl.config import build_config, load_config
from mpidl.errors import ConfigError, DataError
from mpidl.report.facts import read_facts
from mpidl.report.metrics import read_metrics
from mpidl.train.observers.defaults import default_observers
from mpidl.train.trainer import Trainer
from tests.support.training.trainer import Recorder
from tests.support.training.validation import (
    SIZES,
    cross_entropy,
    samples,
    shard,
    splits,  # noqa: F401
)

MODEL = {"name": "mlp", "hidden": [8]}


def train(*observers, say=print, resume=False, data=None, best="loss", **settings):
    tree = {
        "data": {"train": "data/train"}
        | (data or {"validation": "data/validation", "test": "data/test"}),
        "model": MODEL,
        "task": {"best": best},
        "train": {"epochs": 4, "global_batch": 16, "output": "run"} | settings,
    }
    config = build_config(tree, "test")
    usual = default_observers(config, mpidl.init(), quiet=True)
    trainer = Trainer(config, say=say, observers=[*usual, *observers])
    trainer.prepare(resume=resume, overwrite=not resume)
    result = trainer.run()
    trainer.close()
    return trainer, result


def records(kind):
    return [r for r in read_metrics(Path("run/metrics.jsonl")) if r["kind"] == kind]


def test_the_test_set_is_evaluated_once_on_the_best_checkpoint():
    trainer, result = train()
    assert (result.evaluated_on, result.quality.samples) == ("validation", 30)
    assert (result.test.quality.samples, result.test.checkpoint_step) == (45, 6)
    assert result.test.quality.loss == pytest.approx(cross_entropy("run", "test"), rel=1e-5)
    assert result.test.quality.loss > 1.2 * cross_entropy(result.checkpoint, "test")
    assert [r["samples"] for r in records("evaluation")] == [30] * 4
    assert [r["loss"] for r in records("test")] == [result.record()["test"]["loss"]]
    last = ckpt.read_checkpoint(Path(result.checkpoint)).buffers["parameters"]
    np.testing.assert_array_equal(trainer.parts.model.parameters.values, last)
    page = Path("run/report.html").read_text()
    assert "validation loss" in page and "test loss" in page
    assert read_facts(Path("run")).meta.step == 24  # of the newest checkpoint


def test_the_lower_loss_breaks_a_tie_of_the_validation_accuracy():
    x, y = samples(30, 7)
    shard("easy", x + 5 * (2 * y - 1)[:, None] * np.float32([1, 0, 0, 0]), y)
    train(data={"validation": "data/easy"}, best="accuracy")
    evaluations = records("evaluation")
    assert [r["accuracy"] for r in evaluations[-2:]] == [1, 1]
    lowest = min(evaluations, key=lambda r: (-r["accuracy"], r["loss"]))
    assert ckpt.read_checkpoint(ckpt.find(Path("run"))).meta.step == lowest["step"] == 24
    assert read_facts(Path("run")).best["step"] == 24
    train(data={"test": "data/easy"}, best="accuracy")
    assert ckpt.read_checkpoint(ckpt.find(Path("run"))).meta.step < 24


def test_early_stopping_follows_the_validation_set():
    _, result = train(patience=1)
    assert result.epochs == 2 and result.test.checkpoint_step == 6


@pytest.mark.ci
def test_a_run_without_a_complete_epoch_tests_its_last_checkpoint():
    _, result = train(max_steps=3)
    assert result.test.checkpoint == result.checkpoint


def test_an_interrupted_run_is_tested_when_it_finishes():
    _, whole = train()
    assert train(Recorder(stop_after=8))[1].test is None
    assert not records("test")
    for _ in range(2):  # the second job finds nothing left to train
        assert train(resume=True)[1].test == whole.test
        assert len(records("test")) == 1


@pytest.mark.ci
def test_with_only_a_test_set_results_keep_their_keys():
    _, result = train(data={"test": "data/validation"})
    assert result.evaluated_on == "test" and "test" not in result.record()
    assert not records("test") and all("split" not in r for r in records("evaluation"))
    assert result.quality == train()[1].quality


def test_scores_of_another_validation_set_are_discarded_on_resume():
    train(data={"test": "data/test"}, epochs=2)
    notes = []
    _, result = train(say=notes.append, resume=True)
    assert any("start again" in note for note in notes)
    assert ckpt.read_best_score(Path("run/checkpoints")) == pytest.approx(
        -cross_entropy("run", "validation"), rel=1e-5
    )
    notes.clear()
    assert train(say=notes.append, resume=True, epochs=5)[1].test == result.test
    assert not any("start again" in note for note in notes)


@pytest.mark.core("validation")
@pytest.mark.ci
@pytest.mark.parametrize("split", ["validation", "test"])
def test_a_split_with_other_fields_is_rejected_before_training(split):
    shard("wide", *samples(20, 5, width=6))
    data = {"validation": "data/validation", "test": "data/test"} | {split: "data/wide"}
    with pytest.raises((DataError, mpidl.errors.ShapeError), match="data/wide"):
        train(data=data)
    assert not Path("run/checkpoints").exists()


def test_init_assigns_the_splits():
    def held_out(*options):
        assert main(["init", "data", "--overwrite", *options]) == 0
        return load_config("run.toml").data.held_out

    assert held_out() == {"validation": "data/validation", "test": "data/test"}
    Path("data/validation").rename("other")
    assert held_out() == {"validation": "data/test"}
    assert held_out("--test", "other") == {"test": "other"}
    assert held_out("--validation", "other") == {"validation": "other", "test": "data/test"}


@pytest.mark.core("arguments2-expected2")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ({}, {"train": 80, "validation": 20}),
        ({"test": 0.3}, {"train": 70, "test": 30}),
        ({"test": None}, {"train": 100}),
        ({"validation": 0.1}, {"train": 90, "validation": 10}),
        ({"validation": 0.1, "test": 0.3}, {"train": 60, "validation": 10, "test": 30}),
        ({"validation": samples(7, 1), "test": 0.3}, {"train": 70, "validation": 7, "test": 30}),
        ({"validation": 0.1, "test": samples(9, 2)}, {"train": 90, "validation": 10, "test": 9}),
    ],
)
def test_fit_holds_out_disjoint_splits(arguments, expected):
    run = mpidl.fit(*samples(100, 9), model=MODEL, epochs=1, verbose=False, **arguments)
    rows = {}
    data = load_config(run.path / "run.toml").data
    assert (data.test is not None) == ("test" in expected)
    for split, folder in {"train": data.train, **data.held_out}.items():
        with mpidl.data.Reader(folder) as reader:
            rows[split] = {row.tobytes() for row in reader.read([(0, len(reader))])["features"]}
    assert {split: len(unique) for split, unique in rows.items()} == expected
    assert len(set().union(*rows.values())) == sum(expected.values())
    lines = (run.path / "metrics.jsonl").read_text().splitlines()
    assert bool(run.test_metrics) == (len(expected) == 3)
    tested = [r["samples"] for r in map(json.loads, lines) if r["kind"] == "test"]
    assert tested == ([expected["test"]] if len(expected) == 3 else [])


@pytest.mark.ci
def test_fit_with_the_setting_data_test_selects_by_it():
    run = mpidl.fit("data", model=MODEL, epochs=1, data={"test": "data/test"})
    assert run.metrics["samples"] == [45] and not run.test_metrics


@pytest.mark.ci
@pytest.mark.parametrize("split", ["validation", "test"])
def test_a_dataset_in_the_settings_is_kept_when_fitting_new_samples(split):
    first = mpidl.fit(*samples(100, 9), model=MODEL, epochs=1, verbose=False)
    held_out = first.settings["data"]["validation"]
    run = first.fit(*samples(60, 3), data={split: held_out}, verbose=False)
    assert run.metrics["samples"] == [20, 20]  # the initial weights are evaluated too
    with pytest.raises(ConfigError, match="without x"):
        run.fit(epochs=1, **{split: samples(9, 2)})


def test_fit_stores_nothing_if_a_held_out_split_is_invalid():
    with pytest.raises(DataError, match="shape"):
        mpidl.fit(*samples(100, 9), validation=samples(9, 2, width=2))
    with pytest.raises(ConfigError, match="label column"):
        mpidl.fit(*samples(100, 9), validation="data/validation")
    assert not Path("runs").exists()


@pytest.mark.ci
def test_fit_uses_all_splits_of_a_folder_and_rejects_too_large_fractions():
    run = mpidl.fit("data", model=MODEL, epochs=1, verbose=False)
    assert [Path(run.settings["data"][split]).name for split in SIZES] == list(SIZES)
    with pytest.raises(ConfigError, match="less than 1"):
        mpidl.fit(*samples(100, 9), validation=0.5, test=0.5)
