"""A DataFrame is read with the plan of the table that the model was trained on."""

from pathlib import Path

import numpy as np
import pytest

from mpidl import checkpoint, fit, load
from mpidl.errors import ConfigError
from tests.support.commands import mpidl
from tests.support.inference.table_run import (
    ROWS,
    predict,
    run,
    train,
    write_table,
)

pytestmark = pytest.mark.ci

__all__ = ["mpidl", "run"]  # fixtures


def test_missing_value_markers_apply_to_frames(run):
    pandas = pytest.importorskip("pandas")
    write_table(a=np.where(ROWS % 9, ROWS / 4, -1), b=np.where(ROWS == 3, -999, ROWS), y=ROWS % 2)
    train(run, "a.csv", "--missing-value", "a=-1", "--missing", "mean", "--read", "b=number")
    probabilities = load("run").predict_proba(pandas.read_csv("a.csv"))
    np.testing.assert_allclose(probabilities, predict(run, "data"), atol=1e-6)


def test_reading_options_of_fit_apply_to_predictions(run):
    rows = "".join(f"{n}K,{n % 2}\n" for n in range(40))
    Path("a.csv").write_text("9,9\n9,9\nt,y\n" + rows)
    reading = {"header_row": 3, "read": "t=number"}
    trained = fit("a.csv", "y", reading=reading, epochs=1, output="run", verbose=False)
    expected = trained.predict_proba(np.arange(40.0)[:, None])
    np.testing.assert_allclose(predict(run, "a.csv"), expected, atol=1e-6)
    assert checkpoint.read_checkpoint(next(Path("run/checkpoints").glob("*.h5"))).meta.version >= 5
    with pytest.raises(ConfigError):
        fit(np.eye(4), [0, 1, 0, 1], reading=reading)


def test_the_string_none_is_a_category_of_a_frame(run):
    frame = pytest.importorskip("pandas").DataFrame({"pain": ["None", "Mild", "Severe"] * 10})
    frame["y"], settings = np.arange(30) % 2, {"epochs": 1, "output": "run", "verbose": False}
    trained = fit(frame, "y", **settings)
    assert len(np.unique(trained.predict_proba(frame[["pain"]]), axis=0)) == 3
