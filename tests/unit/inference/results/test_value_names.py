"""The columns of a regression's predictions in a CSV file."""

import numpy as np
import pytest

import mpidl
from tests.support.training.outcome import (
    command,
    in_temporary_folder,  # noqa: F401
    shard_arrays,
    train,
)


def predict(source):
    command(f"predict run {source} --out predicted.csv --ids none")
    return np.genfromtxt("predicted.csv", delimiter=",", names=True, deletechars="")


def test_the_labels_of_a_table(rng):
    labels = ["lift", "drag[0]"]
    names = ("value_lift", "value_drag[0]")
    rows = rng.normal([0, 1000, -1000], 1, (40, 3))
    np.savetxt("a.csv", rows, "%.3f", ",", header="x,lift,drag[0]", comments="")
    command(f"shard a.csv --label {' --label '.join(labels)} --split 0.8,0.2 --out data")
    train(data={"validation": "data/test"})
    predicted = predict("a.csv")
    assert predicted.dtype.names == names
    assert (predicted[names[0]] > 900).all() and (predicted[names[1]] < -900).all()


def test_vectors_and_names_that_clash(rng):
    x = rng.normal(size=(24, 2))
    labels = {"q": x + [100, 200], "q_1": x[:, 0] + 300}
    shard_arrays({"x": x, **labels}, 16, "--label q --label q_1")
    train(data={"label": [*labels]})
    predicted = predict("train.npz")
    assert predicted.dtype.names == ("value_q_0", "value_q_1", "value_q_1_2")
    np.testing.assert_allclose(predicted.tolist(), mpidl.load_model("run")(x[:16]), rtol=1e-6)


@pytest.mark.parametrize(("shape", "first"), [((), "value"), ((2, 2), "value_0")])
def test_one_number_and_a_grid_keep_their_names(shape, first, rng):
    shard_arrays({"x": rng.normal(size=(24, 2)), "y": rng.normal(size=(24, *shape))}, 16)
    train()
    assert predict("train.npz").dtype.names[0] == first
