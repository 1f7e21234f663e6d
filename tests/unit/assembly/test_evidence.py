"""A verdict rests on intervals that equal independent ones, and on fair baselines."""

import errno
import json
import pickle
import pkgutil
import shutil
from collections import Counter
from pathlib import Path

import numpy as np
import pytest

import mpidl
from mpidl.assembly.baselines.evidence import find_half_width, student_quantile
from tests.support.training.outcome import (
    command,
    in_temporary_folder,  # noqa: F401
    page,
    rmse,
    shard_arrays,
    train,
)

pytestmark = pytest.mark.ci

stats = pytest.importorskip("scipy.stats")
WITH_TEST = {"test": "data/test"}


def shard_table(columns, options=""):
    rows = [columns, *zip(*columns.values(), strict=True)]
    Path("table.csv").write_text("".join(",".join(map(str, row)) + "\n" for row in rows))
    command(f"shard table.csv --label y --split 0.6,0.2,0.2 --out data {options}")


def read_labels(split):
    with mpidl.data.Reader(Path("data", split)) as reader:
        return reader.read([(0, len(reader))])["label"]


def verdict():
    return mpidl.load("run").baselines["result"]


@pytest.mark.core
@pytest.mark.parametrize("degrees", [4, 14, 99, 2047])
def test_quantiles_equal_those_of_scipy(degrees):
    assert student_quantile(degrees) == pytest.approx(stats.t.ppf(0.975, degrees), rel=1e-6)


@pytest.mark.core
@pytest.mark.parametrize("lags", [1, 4, 10])
def test_overlapping_forecasts_get_the_variance_of_newey_and_west(lags):
    values = np.convolve(np.random.default_rng(lags).normal(size=80), np.ones(lags + 1))[:80]
    distances = abs(np.arange(80)[:, None] - np.arange(80))
    centered = values - values.mean()
    variance = centered @ np.maximum(1 - distances / (lags + 1), 0) @ centered / (80 * 79)
    expected = stats.t.ppf(0.975, 79) * variance**0.5
    assert find_half_width(values, np.ones(80), lags) == pytest.approx(expected, rel=1e-6)


@pytest.mark.core
def test_train_and_evaluate_give_the_paired_interval_of_the_test_set(capsys):
    a, y = np.random.default_rng(0).normal(size=(2, 150))
    shard_table({"a": a, "y": y})
    lines = train(data=WITH_TEST)[1]
    for split, found in verdict()["splits"].items():
        true = read_labels(split)
        ours = (mpidl.load("run").predict(f"data/{split}") - true) ** 2
        theirs = (read_labels("train").mean() - true) ** 2
        expected = list(stats.ttest_rel(ours, theirs).confidence_interval())
        assert found["baselines"]["mean"]["interval"] == pytest.approx(expected, rel=1e-4)
    assert verdict()["split"] == "test" and verdict()["verdict"] != "beats"
    assert "test rmse" in lines and "95 % interval" in lines
    capsys.readouterr()
    command("evaluate run data/test --json")
    again = json.loads(capsys.readouterr().out)["baselines"]["result"]
    for name, baseline in verdict()["baselines"].items():
        assert again["baselines"][name]["interval"] == pytest.approx(baseline["interval"], rel=1e-5)


@pytest.mark.parametrize("samples", [400, 6000])
def test_the_interval_of_macro_f1_agrees_with_a_bootstrap(samples):
    rng = np.random.default_rng(0)
    y = np.r_[rng.binomial(2, 0.4, 200), np.sort(rng.binomial(2, 0.4, samples))]
    shard_arrays({"x": rng.normal(y[:, None] == np.arange(3), 0.8).astype("f4"), "y": y}, 200)
    train(task={"best": "macro_f1"}, optim={"lr": 0.03})
    predicted = mpidl.load("run").predict("data/validation")

    def f1(guess, true):
        matrix = np.bincount(3 * true + guess, minlength=9).reshape(3, 3)
        return np.mean(2 * matrix.diagonal() / (matrix.sum(axis=0) + matrix.sum(axis=1)))

    majority = np.bincount(y[:200]).argmax()
    draws = rng.integers(samples, size=(1000, samples))
    gaps = [f1(majority, y[200:][rows]) - f1(predicted[rows], y[200:][rows]) for rows in draws]
    expected = np.quantile(gaps, [0.025, 0.975])
    found = verdict()["baselines"]["majority"]["interval"]
    assert found == pytest.approx(expected, abs=0.1 * np.ptp(expected))


@pytest.mark.core
@pytest.mark.parametrize("samples", [1, 9, 17])
def test_the_score_includes_a_last_batch_of_one_sample(samples):
    x = np.random.default_rng(0).normal(size=(16 + samples, 2)).astype("f4")
    shard_arrays({"x": x, "y": x.prod(axis=1)}, 16)
    quality = train()[0].quality
    expected = rmse(mpidl.load("run").predict(x[16:]), x[16:].prod(axis=1))
    assert quality.samples == samples and quality.metrics["rmse"] == pytest.approx(expected, 1e-5)


def test_few_samples_leave_the_verdict_open():
    x = np.random.default_rng(0).normal(size=(43, 2)).astype("f4")
    shard_arrays({"x": x, "y": x.prod(axis=1)}, 40)
    result, lines = train()
    assert "note: 3 samples are too few" in lines and "warning" not in lines
    assert verdict()["verdict"] == "undecided"
    assert result.record()["baselines"]["verdict"] == "ties"


@pytest.mark.core
def test_an_untrained_network_does_not_beat_its_linear_path():
    a, noise = np.random.default_rng(0).normal(size=(2, 300))
    shard_table({"a": a, "y": abs(a) + 0.1 * noise})
    lines = train(data={"ramps": 4, "robust": True}, task={"linear_path": True})[1]
    assert verdict()["baselines"]["linear"]["verdict"] == "beats"
    assert verdict()["against"] == "linear_path" and "the network did not help" in lines
    assert set(mpidl.load("run").baselines["scores"]) == {"mean", "linear"}


def test_a_target_at_chance_is_named():
    a, noise = np.random.default_rng(0).normal(size=(2, 300))
    shard_table({"a": a, "y": 3 * a + 0.01 * noise[::-1], "luck": noise}, "--label luck")
    assert "no better than the mean for luck" in train(task={"linear_path": True})[1]


def test_the_season_is_the_training_mean_of_each_month():
    months = np.datetime64("1990-01") + np.arange(240)
    y = 50 * (np.arange(240) % 12 == 11) + np.random.default_rng(0).normal(size=240)
    shard_table({"month": months, "y": y}, "--frames 3 --ahead 1")
    lines = train(data=WITH_TEST)[1]
    fitted = np.arange(3, 3 + len(read_labels("train")))
    tested = np.arange(240)[-len(read_labels("test")) :]
    means = np.bincount(fitted % 12, y[fitted]) / np.bincount(fitted % 12)
    found = verdict()["baselines"]["season"]["metrics"]["rmse"]
    assert found == pytest.approx(rmse(means[tested % 12], y[tested]), rel=1e-4)
    assert "longer window" in lines


def test_a_forecast_of_classes_is_compared_with_the_past_class():
    rng = np.random.default_rng(0)
    wet = np.cumsum(rng.random(500) < 0.08) % 2
    days = np.datetime64("2020-01-01") + np.arange(500)
    columns = {"day": days, "p": rng.normal(size=500), "y": np.where(wet, "wet", "dry")}
    shard_table(columns, "--frames 3 --ahead 1")
    train(data=WITH_TEST)
    true = read_labels("test")
    guess = np.r_[np.bincount(read_labels("train")).argmax(), true[:-1]]
    found = verdict()["baselines"]["past_class"]
    assert found["metrics"]["accuracy"] == pytest.approx(np.mean(guess == true))
    assert found["verdict"] == "loses"


@pytest.mark.parametrize("words", ["also in the training data", "the feature c alone"])
def test_leaks_stand_beside_the_verdict(words):
    a, b, c, y = np.random.default_rng(0).normal(size=(4, 300))
    columns = {"a": a, "b": b, "c": y**3, "y": y}
    if "training" in words:
        columns = {name: np.tile(values[:100], 3) for name, values in (columns | {"c": c}).items()}
    shard_table(columns)
    assert words in train(data=WITH_TEST)[1]
    assert words in page() and words in verdict()["leaks"][0]


def test_learning_the_median_of_skewed_noise_is_no_win():
    a, noise = np.random.default_rng(0).normal(size=(2, 1000))
    shard_table({"a": a, "y": np.exp(1.5 * noise)})
    train(loss={"name": "mae"}, optim={"lr": 0.03})
    expected = abs(read_labels("validation") - np.median(read_labels("train"))).mean()
    assert verdict()["baselines"]["median"]["metrics"]["mae"] == pytest.approx(expected, rel=1e-5)
    assert verdict()["verdict"] != "beats"


def test_an_untrained_model_does_not_win_on_rare_labels():
    x, noise = np.random.default_rng(0).normal(size=(2, 2000, 4)).astype("f4")
    shard_arrays({"x": x, "y": (noise > 1).astype("u1")}, 64)
    train(task={"name": "multilabel"})
    assert verdict()["baselines"]["random"]["verdict"] == "beats"
    assert verdict()["verdict"] != "beats"


def test_a_later_job_has_the_intervals_of_the_best_checkpoint():
    x = np.random.default_rng(0).normal(size=(90, 2)).astype("f4")
    shard_arrays({"x": x, "y": x.prod(axis=1)}, 40)
    train()
    first = verdict()
    train(resume=True)
    assert verdict() == first and first["baselines"]["mean"]["interval"]
    Path("run/errors.bin").unlink()  # as in a run of 0.8.0
    train(resume=True)
    assert verdict() == first


@pytest.mark.core
def test_runs_are_ranked_by_the_metric_and_not_by_a_rescaled_loss():
    a, noise = np.random.default_rng(0).normal(size=(2, 200))
    shard_table({"a": a, "y": a + 0.01 * noise})
    worse = train(train={"output": "worse"}, optim={"lr": 0.03})[0].quality
    better = train(train={"output": "better"}, task={"linear_path": True})[0].quality
    assert better.loss > worse.loss and better.metrics["rmse"] < worse.metrics["rmse"]
    command("report worse better --out both.html")
    table = Path("both.html").read_text().split("<table")[1]
    assert table.index("better") < table.index("worse")


@pytest.mark.parametrize(
    "target",
    ["assembly.run_file.write_output", "data.storage.described.origins_file.read_limited"],
)
def test_an_outage_does_not_change_the_verdict(target, monkeypatch):
    hours = np.arange(300)
    dates = np.datetime64("2024-01-01T00:00") + 60 * hours
    shard_table({"date": dates, "y": np.sin(hours * np.pi / 12)}, "--frames 1 --ahead 1")
    train()
    expected = verdict()
    shutil.rmtree("run")
    function = pkgutil.resolve_name(f"mpidl.{target}")
    calls = Counter()

    def fail_twice(path, *arguments):
        calls[path] += 1
        if calls[path] < 3:
            raise OSError(errno.ESTALE, "Stale file handle")
        return function(path, *arguments)

    monkeypatch.setenv("MPIDL_RETRY_SECONDS", "60")
    monkeypatch.setattr(f"mpidl.{target}", fail_twice)
    train()
    assert calls and verdict() == expected


def test_one_huge_error_is_a_loss_and_a_run_can_be_sent(context):
    x = np.random.default_rng(0).normal(size=(300, 3)).astype("f4")
    y = np.tanh(x[:, 0])
    x[-1, 1] = -9876
    held = {"validation": (x[100:], y[100:]), "test": None, "comm": context.comm}
    run = mpidl.fit(x[:100], y[:100], model="mlp", epochs=1, verbose=False, **held)
    assert pickle.loads(pickle.dumps(run)).baselines["result"]["verdict"] == "loses"


def test_a_relative_loss_gets_the_interval_of_relative_errors():
    x = np.random.default_rng(0).normal(size=(160, 3)).astype("f4")
    y = np.exp(x[:, 0])
    held = {"validation": (x[100:], y[100:]), "test": None, "verbose": False}
    run = mpidl.fit(x[:100], y[:100], model="mlp", loss="relative_l2", epochs=1, **held)
    errors = [abs(guess / y[100:] - 1) for guess in (run.predict(x[100:]), y[:100].mean())]
    mean = next(each for each in run._comparison.baselines if each.name == "mean")
    expected = stats.ttest_rel(*errors).confidence_interval()
    assert (mean.interval.low, mean.interval.high) == pytest.approx(tuple(expected), rel=1e-3)


def test_further_evaluations_of_a_program_do_not_change_the_intervals(monkeypatch):
    x = np.random.default_rng(0).normal(size=(90, 2)).astype("f4")
    shard_arrays({"x": x, "y": x.sum(axis=1)}, 40)
    train(optim={"lr": 0.03})
    expected = verdict()
    run = mpidl.Trainer.run

    def evaluate_first(trainer):
        trainer.parts.evaluator.run()
        return run(trainer)

    monkeypatch.setattr(mpidl.Trainer, "run", evaluate_first)
    train(optim={"lr": 0.03})
    assert verdict() == expected
