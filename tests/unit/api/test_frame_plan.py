"""A DataFrame is read with the plan of the table that the model was trained on."""

import numpy as np
import pytest

from mpidl import load
from tests.unit.inference.inputs.test_as_trained import (
    ROWS,
    mpidl,
    predict,
    run,
    train,
    write_table,
)

__all__ = ["mpidl", "run"]  # fixtures


def test_missing_value_markers_apply_to_frames(run):
    pandas = pytest.importorskip("pandas")
    write_table(a=np.where(ROWS % 9, ROWS / 4, -1), b=np.where(ROWS == 3, -999, ROWS), y=ROWS % 2)
    train(run, "a.csv", "--missing-value", "a=-1", "--missing", "mean", "--read", "b=number")
    probabilities = load("run").predict_proba(pandas.read_csv("a.csv"))
    np.testing.assert_allclose(probabilities, predict(run, "data"), atol=1e-6)
