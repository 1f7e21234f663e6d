"""A run reports its targets by their names, and never pools errors of different units."""

import numpy as np
import pandas as pd
import pytest

import mpidl
from mpidl.task.metrics import describe_metrics
from tests.support.training.outcome import in_temporary_folder  # noqa: F401

LABELS = ["T", "rate", "argon"]


@pytest.fixture
def table(rng):
    a, b = rng.uniform(0, 1, (2, 100))
    return pd.DataFrame({"a": a, "b": b, "T": 1500 * (1 + a), "rate": 1e-8**b, "argon": 0 * a})


def fit(*samples, **arguments):
    options = {"model": "mlp", "train": {"steps": 3}, "output": "run", "verbose": False}
    return mpidl.fit(*samples, **options | arguments)


@pytest.mark.parametrize("form", ["names", "frame", "array", "series"])
def test_fit_keeps_the_names(table, form):
    x = table[["a", "b"]]
    samples = {
        "names": (table, LABELS),
        "frame": (x, table[LABELS]),
        "array": (x.to_numpy(), table[LABELS]),
        "series": (x, table["T"]),
    }[form]
    run = fit(*samples)
    by_name = mpidl.load_model("run")(x.to_numpy(), by_name=True)
    assert list(by_name) == (["T"] if form == "series" else LABELS)
    np.testing.assert_array_equal(
        by_name["T"].ravel(), run.predict(x.values).reshape(100, -1)[:, 0]
    )


def test_labels_in_another_order_are_matched_by_name(table):
    x, y, reordered = table[["a", "b"]], table[LABELS], table[LABELS[::-1]]
    run = fit(x, y, validation=(x[:30] + 1, reordered[:30]))
    assert run.evaluate(x, reordered) == run.evaluate(x, y) == run.evaluate(x, y.to_numpy())
    assert (
        fit(x, y, validation=(x[:30] + 1, y[:30]), output="same").metrics["loss"]
        == run.metrics["loss"]
    )
    run.fit(x, reordered, epochs=1, output="tuned", verbose=False)
    assert list(mpidl.load_model("tuned")(x, by_name=True)) == LABELS


def test_no_score_adds_kelvins_to_decades(table):
    run = fit(table, LABELS, data={"log": ["rate"]})
    scores = run.evaluate(table, LABELS)
    assert scores["log_rmse"] == pytest.approx(scores["log_rmse[rate]"])
    assert scores["log_mae"] < 10 and np.isfinite(scores["log_r2"])
    relative = scores["rmse[T]"] / np.std(table["T"].values)
    in_decades = scores["log_rmse"] / np.std(np.log10(table.rate.values))
    assert scores["nrmse"] == pytest.approx((relative + in_decades) / 2, rel=1e-3)
    assert describe_metrics(scores.pop("loss"), scores).count("rmse") == 1


def test_only_targets_of_different_scales_get_the_relative_error(table):
    assert "nrmse" in fit(table, ["T", "b"]).evaluate(table, ["T", "b"])
    assert "nrmse" not in fit(table, ["a", "b"], overwrite=True).evaluate(table, ["a", "b"])
