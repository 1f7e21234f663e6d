"""A copy of a loaded model computes what the original computed when it was copied."""

import copy
import inspect
import pickle
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

import mpidl
from mpidl import nn
from mpidl.backend.numpy_ops import NumpyOps
from mpidl.inference.copies import BackendRecipe
from tests.support.training.outcome import (
    command,
    in_temporary_folder,  # noqa: F401
    train,
)
from tests.support.training.transformed import KINDS, read

pytestmark = pytest.mark.ci


class Gain(nn.Layer):
    kind = "gain"

    def __init__(self):
        super().__init__()
        self.factor = 1.0

    def output_shape(self, shape):
        return shape

    def forward(self, x, *, train):
        return x * self.factor, lambda dy: dy * self.factor


def save(layers, shape, dtype="float32"):
    model = nn.Model(layers, shape, mpidl.create_ops("numpy"), dtype=dtype)
    model.parameters.initialize(0)
    scaling = mpidl.Normalization(model, {"x": (3, 2)}, {"y": (-1, 5)})
    return mpidl.save_model("model.h5", model, scaling)


def check_copies(model, inputs, methods=("predict", "gradient")):
    def compute(model):
        return [getattr(model, name)(x) for x in inputs for name in methods]

    model.model.parameters.values[...] *= 1.5
    model.model.parameters.state[...] += 0.25
    model.notes = ["mine"]
    expected = compute(model)
    copies = [copy.deepcopy(model), pickle.loads(pickle.dumps(model))]
    copies.append(copy.deepcopy(copies[-1]))
    assert copy.copy(model).model is model.model
    model.model.parameters.values[...] = 0
    for twin in copies:
        assert twin.notes == ["mine"] and twin.notes is not model.notes
        np.testing.assert_equal(compute(twin), expected)
        twin.model.parameters.values[...] = 0


@pytest.mark.core("c-*")
@pytest.mark.slow
@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_two_grids_without_the_file(ops, dtype, rng):
    path = save([nn.Conv1D(4, 3), nn.BatchNorm(), nn.ReLU(), nn.Conv1D(1, 3)], (4, 1), dtype)
    model = mpidl.load_model(path, ops)
    path.unlink()
    check_copies(model, [rng.normal(size=(3, points, 1)) for points in (4, 6)])


@pytest.mark.core
def test_changed_layers(rng):
    model = mpidl.load_model(save([nn.Dense(2), Gain(), nn.Affine(2.0)], (3,)), layers=[Gain])
    for layer in model.model.layers[1:]:
        layer.factor = 7.0
    check_copies(model, [rng.normal(size=(5, 3))])
    model.model.layers[0].forward = print
    with pytest.raises(mpidl.errors.ConfigError, match="cannot be copied: layer dense1"):
        copy.deepcopy(model)


@pytest.mark.ci("table")
@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_runs(kind, rng):
    train(**kind(rng))
    check_copies(mpidl.load_model("run"), [read("validation")])


def test_int8(rng):
    layers = [nn.Conv2D(16, 3), nn.BatchNorm(), nn.MaxPool2D(2), nn.Flatten(), nn.Dense(2)]
    np.savez("a.npz", x=rng.normal(size=(4, 8, 8, 2)), y=rng.normal(size=(4, 2)))
    command(f"quantize {save(layers, (8, 8, 2))} --out small.h5 --data a.npz --batch 1")
    check_copies(
        mpidl.load_model("small.h5", "numpy"), [rng.normal(size=(3, 8, 8, 2))], ["predict"]
    )


@pytest.mark.slow
def test_a_module_from_another_folder(rng, monkeypatch):
    torch = pytest.importorskip("torch")
    x = rng.normal(size=(40, 3)).astype("f4")
    layers = torch.nn.Linear(3, 4), torch.nn.BatchNorm1d(4), torch.nn.Linear(4, 1)
    layers[0].requires_grad_(False)
    mpidl.fit(x, x[:, 0], model=torch.nn.Sequential(*layers), epochs=1, output="run")
    model = mpidl.load_model("run")
    monkeypatch.chdir("run/checkpoints")
    check_copies(model, [x], ["predict"])


WORKERS = """
import multiprocessing, sys, threading
import numpy as np
import mpidl
from layers import Gain, save

def work(model, x):
    MPI = sys.modules.get("mpi4py.MPI")
    return model.gradient(x), MPI is not None and MPI.Is_initialized()

if __name__ == "__main__":
    path = save([mpidl.nn.Dense(64, activation="tanh"), Gain(), mpidl.nn.Dense(2)], (64,))
    model = mpidl.load_model(path, mpidl.create_ops("numpy", threads=2))
    model.model.parameters.values *= 2
    x = np.random.default_rng(0).normal(size=(3000, 64))
    expected = model.gradient(x)  # starts the threads of the kernels, which a fork loses
    with multiprocessing.get_context(sys.argv[1]).Pool(1) as pool:
        actual, has_mpi = pool.apply_async(work, (model, x)).get(90)
    assert np.array_equal(actual, expected) and has_mpi == (sys.argv[1] == "fork")
    holder = threading.Thread(target=model._units.lock.__enter__)  # as if it were within a call
    holder.start()
    holder.join()
    child = multiprocessing.get_context("fork").Process(target=model, args=(x,), daemon=True)
    child.start()
    child.join(90)
    assert child.exitcode == 0
"""


@pytest.mark.ci("fork")
@pytest.mark.slow
@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
def test_workers(method):
    sources = ["import mpidl", "from mpidl import nn", *map(inspect.getsource, (Gain, save))]
    Path("layers.py").write_text("\n".join(sources))
    Path("workers.py").write_text(WORKERS)
    subprocess.run([sys.executable, "workers.py", method], check=True)


def test_a_run_that_has_predicted_names_what_can_be_pickled(rng):
    x = rng.normal(size=(40, 3))
    run = mpidl.fit(x, x.sum(axis=1), epochs=1, verbose=False)
    unused = pickle.dumps(run)
    expected = run.predict(x)
    for twin in (pickle.loads(unused), copy.copy(run)):
        np.testing.assert_equal(twin.predict(x), expected)
    for loaded in (run, mpidl.Predictor(run.path)):
        for duplicate in (pickle.dumps, copy.deepcopy):
            with pytest.raises(TypeError, match="load_model"):
                duplicate(loaded)


@pytest.mark.core
def test_a_copy_gets_a_backend_with_the_same_settings(monkeypatch):
    for use_c in (False, NumpyOps().has_c_kernels):
        recipe = BackendRecipe.of(NumpyOps(None, use_c=use_c))
        assert (
            recipe.create().has_c_kernels == use_c and BackendRecipe.of(recipe.create()) == recipe
        )
    gpu = SimpleNamespace(name="cupy", device=2, tf32=True)
    assert BackendRecipe.of(gpu) == BackendRecipe("cupy", 2, tf32=True)
    monkeypatch.setattr("mpidl.inference.copies.create_ops", lambda *args, tf32: (*args, tf32))
    assert BackendRecipe.of(gpu).create() == ("cupy", 2, True)
    for kind, index, expected in [("cpu", None, ("torch-cpu", 0)), ("cuda", 3, ("torch", 3))]:
        ops = SimpleNamespace(name="torch", device=SimpleNamespace(type=kind, index=index))
        assert BackendRecipe.of(ops) == BackendRecipe(*expected)
