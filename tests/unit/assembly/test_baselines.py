"""The baselines of a run equal those of NumPy and scikit-learn."""

import copy
import dataclasses
import json

import numpy as np
import pytest

from mpidl.assembly.baselines.ridge import PENALTIES, fit_ridge
from mpidl.data.storage.reader import Reader
from mpidl.task.metrics import Metric
from mpidl.task.regression import Regression
from tests.support.training.outcome import (
    LEVELS,
    command,
    in_temporary_folder,  # noqa: F401
    rmse,
    scores,
    shard_arrays,
    train,
    write_weather,
)

pytestmark = pytest.mark.ci

UNET = {"name": "unet", "size": "tiny"}


def reference(kind, x, y):
    pytest.importorskip("sklearn")
    from sklearn import linear_model, pipeline, preprocessing

    options = {"alphas": PENALTIES} if kind == "RidgeCV" else {"tol": 1e-8}
    estimator = getattr(linear_model, kind)(**options)
    return pipeline.make_pipeline(preprocessing.StandardScaler(), estimator).fit(np.float64(x), y)


@pytest.mark.core
@pytest.mark.parametrize("seed", range(8))
def test_ridge_regression_equals_that_of_scikit_learn(seed):
    rng = np.random.default_rng(seed)
    samples, inputs = rng.integers(5, 80), rng.integers(2, 40)
    x = rng.normal(size=(samples + 5, inputs)) * 10.0 ** rng.integers(-3, 4, inputs) + 7
    x[:, 0] = 3
    y = x[:, 1:2] / x[:, 1].std() + rng.normal(size=(len(x), 2)) * [0.01, 100]
    model = fit_ridge(x[5:], y[5:], shares_penalty=False)
    for column in range(2):
        expected = reference("RidgeCV", x[5:], y[5:, column]).predict(x[:5])
        np.testing.assert_allclose(model.predict(x[:5])[:, column], expected, rtol=1e-6)


def test_columns_with_gaps_get_their_own_errors():
    rng = np.random.default_rng(0)
    x = rng.normal(size=(150, 3)).astype("f4")
    y = (x[:, :2] * [1, 1000] + rng.normal(size=(150, 2)) * [0.3, 50]).astype("f4")
    y[rng.random(150) < 0.2, 1] = np.nan
    for split, rows in (("train", slice(110)), ("validation", slice(110, None))):
        table = np.c_[x, y][rows]
        np.savetxt(f"{split}.csv", table, "%.9g", ",", header="a,b,c,mass,price", comments="")
        command(f"shard {split}.csv --label mass --label price --missing mean --out data/{split}")
    result, lines = train()
    for column, name in enumerate(("mass", "price")):
        true, known = y[110:, column], ~np.isnan(y[:110, column])
        linear = reference("RidgeCV", x[:110][known], y[:110, column][known]).predict(x[110:])
        mean = np.nanmean(y[:110, column], dtype="f8")
        found = scores(result)
        assert found["mean"][f"rmse[{name}]"] == pytest.approx(rmse(mean, true))
        assert found["linear"][f"rmse[{name}]"] == pytest.approx(rmse(linear, true), rel=1e-3)
        metrics = result.quality.metrics
        assert metrics[f"rmse[{name}]"] == pytest.approx(metrics[f"rmse[{column}]"])
    assert "geometric mean" in lines


@pytest.mark.parametrize("classes", [2, 4])
def test_the_baselines_of_sorted_classes(classes):
    metrics = pytest.importorskip("sklearn.metrics")
    rng = np.random.default_rng(classes)
    y = np.r_[np.sort(rng.binomial(classes - 1, 0.6, 200)), np.arange(60) % classes]
    x = (rng.normal(y[:, None] == np.arange(5), 0.7) * [1e-4, 1e3, 1, 1e-2, 5]).astype("f4")
    shard_arrays({"x": x, "y": y}, 200)
    found = scores(train()[0])
    majority = np.full(60, np.bincount(y[:200]).argmax())
    linear = reference("LogisticRegression", x[:200], y[:200]).predict(x[200:])
    for name, predicted in (("majority", majority), ("linear", linear)):
        assert found[name]["accuracy"] == pytest.approx(np.mean(predicted == y[200:]))
        f1 = metrics.f1_score(y[200:], predicted, average="macro")
        assert found[name]["macro_f1"] == pytest.approx(f1)
    assert found["random"] == pytest.approx({"accuracy": 1 / classes, "macro_f1": 1 / classes})


def test_the_baselines_of_several_labels():
    metrics = pytest.importorskip("sklearn.metrics")
    x = np.random.default_rng(0).normal(size=(160, 4)).astype("f4")
    y = (x[:, :3] > [-0.5, 0.5, 1]).astype("u1")
    shard_arrays({"x": x, "y": y}, 120)
    found = scores(train(task={"name": "multilabel"})[0])
    majority = np.tile(y[:120].mean(axis=0) > 0.5, (40, 1))
    models = [reference("LogisticRegression", x[:120], column) for column in y[:120].T]
    linear = np.transpose([model.predict(x[120:]) for model in models])
    for name, predicted in (("majority", majority), ("linear", linear)):
        f1 = metrics.f1_score(y[120:], predicted, average="macro")
        assert found[name]["macro_f1"] == pytest.approx(f1)
    assert found["random"]["macro_f1"] == pytest.approx(y[120:].mean())


@pytest.mark.slow
def test_a_segmentation_at_chance_gets_a_warning():
    rng = np.random.default_rng(0)
    x, y = rng.normal(size=(48, 16, 16, 1)).astype("f4"), rng.integers(0, 2, (48, 16, 16))
    y[:, 0] = 9
    shard_arrays({"x": x, "y": y}, 32)
    result, lines = train(model=UNET, task={"name": "segmentation", "ignore": 9, "classes": 2})
    majority = np.bincount(y[:32, 1:].ravel()).argmax()
    found = scores(result)
    assert found["majority"]["pixel_accuracy"] == pytest.approx(np.mean(y[32:, 1:] == majority))
    assert found["random"]["mean_iou"] == pytest.approx(1 / 3, abs=1e-3)
    assert "warning" in lines


@pytest.mark.ci("index", "index --channels-first")
@pytest.mark.slow
@pytest.mark.parametrize("store", ["shard", "index", "index --channels-first"])
def test_a_forecast_of_levels_with_a_land_mask(store):
    t = write_weather("weather.nc", np.random.default_rng(0))["t"].to_numpy()
    options = "--feature t --label t --frames 2 --ahead 1 --missing mean"
    command(f"{store} weather.nc {options} --rows 0:16 --out data/train")
    command(f"{store} weather.nc {options} --rows 16: --out data/validation")
    result, lines = train()
    found = scores(result)
    assert found.keys() == {"mean", "persistence"}
    true = t[18:]
    predicted = {"mean": t[2:16].mean(axis=0, dtype="f8"), "persistence": t[17:-1]}
    for name, values in predicted.items():
        errors = [found[name][f"rmse[t,level={level}]"] for level in LEVELS]
        np.testing.assert_allclose(errors, rmse(values, true, axis=(0, 2, 3)), rtol=1e-6)
        assert found[name]["rmse"] == pytest.approx(rmse(values, true))
    assert "t,level=500" in lines and "warning" in lines


def test_persistence_takes_the_last_known_value_of_a_series():
    rng = np.random.default_rng(0)
    level = rng.normal(size=200).cumsum().astype("f4") + 50
    level[[30, 160, 170, 171]] = np.nan
    table = np.c_[rng.normal(size=200), level]
    np.savetxt("tide.csv", table, "%.9g", ",", header="wind,level", comments="")
    options = "--label level --frames 4 --ahead 2 --missing mean"
    command(f"shard tide.csv {options} --rows 0:150 --out data/train")
    command(f"shard tide.csv {options} --rows 150: --like data/train --out data/validation")
    known = level[np.maximum.accumulate(np.where(np.isnan(level), 0, np.arange(200)))]
    found = scores(train()[0])
    assert found["persistence"]["rmse"] == pytest.approx(rmse(known[153:-2], level[155:]))
    assert "linear" in found


def test_a_rollout_is_compared_at_each_lead_time():
    rng = np.random.default_rng(0)
    u, v = (rng.normal(size=(20, 5, 16)).cumsum(axis=1).astype("f4") * s for s in (1, 100))
    shard_arrays({"u": u, "v": v}, 16, "--feature u --feature v")
    result, _ = train(model={"name": "fno", "size": "tiny"}, task={"name": "rollout", "history": 2})
    baselines = {each.name: each for each in result.comparison.baselines}
    for name, values in {"u": u, "v": v}.items():
        expected = rmse(values[16:, 1:2], values[16:, 2:], axis=(0, 2))
        curve = baselines["persistence"].curves[f"rmse_by_frame[{name}]"]
        np.testing.assert_allclose(curve, expected, rtol=1e-6)
        mean = values[:16, 2:].mean(axis=(0, 1), dtype="f8")
        error = baselines["mean"].metrics[f"rmse[{name}]"]
        assert error == pytest.approx(rmse(mean, values[16:, 2:]))


def test_the_fit_reads_a_bounded_sample_from_all_parts(monkeypatch):
    y = np.arange(4000, dtype="f4")
    shard_arrays({"x": np.c_[y, y], "y": y}, 3990)
    monkeypatch.setattr("mpidl.assembly.fields.survey.MAX_SAMPLES", 256)
    counts, read = [], Reader.read

    def counted(reader, pieces, *args, **options):
        if reader.context is None and len(reader) == 3990:
            counts.append(sum(stop - start for start, stop in pieces))
        return read(reader, pieces, *args, **options)

    monkeypatch.setattr(Reader, "read", counted)
    monkeypatch.setattr("mpidl.train.outcome.list_leaks", lambda *args, **options: [])
    monkeypatch.setattr("mpidl.train.trainer.store_hashes", lambda parts: None)
    found = scores(train(train={"global_batch": 1024})[0])
    assert sum(counts) == 2 * 256 + 3990  # the ranges read the sample again, and all rows once
    assert found["mean"]["rmse"] == pytest.approx(rmse(y[:3990].mean(), y[3990:]), rel=1e-3)


def test_a_declaration_decides_whether_a_metric_scores_the_baselines(monkeypatch):
    class Undeclared(Metric):
        size = 1

        def add(self, sums, scored):
            sums += scored.count

        def values(self, sums):
            return {type(self).__name__: float(sums[0])}

    class Willing(Undeclared):
        scores_baselines = True
        table = {"a": [1]}  # noqa: RUF012

    class Unwilling(Undeclared):
        scores_baselines = False

    usual = Regression.make_metrics
    metrics = Undeclared(), Willing(), Unwilling()
    monkeypatch.setattr(Regression, "make_metrics", lambda task: [*usual(task), *metrics])
    x = np.random.default_rng(0).normal(size=(50, 3)).astype("f4")
    shard_arrays({"x": x, "y": x[:, 0]}, 40)
    mean = scores(train()[0])["mean"]
    assert [type(each).__name__ in mean for each in metrics] == [False, True, False]


def test_custom_metrics_keep_only_the_outputs_of_the_model(monkeypatch):
    class Keeping(Metric):
        size = 1
        scores_baselines = True

        def __init__(self):
            self.outputs = []

        def add(self, sums, scored):
            self.outputs.extend(scored.outputs)
            sums += scored.count

        def values(self, sums):
            return {type(self).__name__: float(sums[0])}

    class Sharing(Keeping):
        scores_baselines = False

        def add(self, sums, scored):
            shared.extend(scored.outputs)

    shared = []
    keeping = Keeping()
    usual = Regression.make_metrics
    monkeypatch.setattr(Regression, "make_metrics", lambda task: [*usual(task), keeping, Sharing()])
    x = np.random.default_rng(0).normal(size=(50, 3)).astype("f4")
    shard_arrays({"x": x, "y": x[:, 0]}, 40)
    result, _ = train()
    assert len(keeping.outputs) == len(shared) == 10
    assert scores(result)["mean"]["Keeping"] == 10
    assert json.loads(json.dumps(dataclasses.asdict(result)))["steps"] == 5
    assert dataclasses.asdict(result).pop("comparison").model == result.comparison.model
    assert copy.deepcopy(result).comparison == result.comparison
    assert copy.deepcopy(result).record() == result.record()
