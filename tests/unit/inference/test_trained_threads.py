"""Threads that share a loaded model get the results of calls by themselves."""

from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

import mpidl
from mpidl import nn
from mpidl.data.storage.hdf5 import h5py
from tests.support.training.outcome import command


@pytest.mark.ci("c")
@pytest.mark.slow
def test_calls_on_two_grids_do_not_disturb_each_other(ops, rng, tmp_path):
    layers = [nn.Conv1D(8, 3), nn.Activation("tanh"), nn.Conv1D(1, 3)]
    model = nn.Model(layers, (4, 1), mpidl.create_ops("numpy"))
    model.parameters.initialize(0)
    surrogate = mpidl.load_model(mpidl.save_model(tmp_path / "model.h5", model), ops)
    names = rng.choice(["predict", "gradient", "jacobian"], 24)
    inputs = [rng.normal(size=(16, rng.choice([4, 6]), 1)) for _ in names]

    def call(name, x):
        return getattr(surrogate, name)(x)

    with ThreadPoolExecutor(4) as pool:
        results = list(pool.map(call, names, inputs))
    np.testing.assert_equal(results, list(map(call, names, inputs)))


@pytest.mark.ci
def test_runs_predictors_and_normalizations(rng, tmp_path):
    x = rng.normal(size=(8, 2000, 6)).astype("f4")
    settings = {"data": {"robust": True}, "train": {"global_batch": 1000}}
    mpidl.fit(x[0], x[0, :, 0] ** 2, epochs=1, output=tmp_path / "run", verbose=False, **settings)
    run, surrogate = mpidl.load(tmp_path / "run"), mpidl.load_model(tmp_path / "run")
    calls = [
        *(run.predict, run.gradient, surrogate, surrogate.normalization.inputs),
        lambda rows: run.evaluate(rows, rows[:, 0] ** 2),
        lambda rows: run.predictor.predict({"features": rows}),
    ]
    cases = [(call, rows) for call in calls for rows in x]
    with ThreadPoolExecutor(4) as pool:
        futures = [pool.submit(*case) for case in cases]
    for future, (call, rows) in zip(futures, cases, strict=True):
        np.testing.assert_equal(future.result(), call(rows))


@pytest.mark.ci
@pytest.mark.parametrize("route", ["shard", "shard --compress gzip --shards 40", "index"])
def test_readers(route, rng, tmp_path, monkeypatch):
    monkeypatch.setattr("mpidl.data.storage.reader.EAGER_BYTES", 0)  # so the threads verify blocks
    x = rng.normal(size=(4000, 64)).astype("f4")
    with h5py.File(tmp_path / "raw.h5", "w") as file:
        file.create_dataset("x", data=x, chunks=(50, 16), compression="gzip")
        file["y"] = x[:, 0]
    command(f"{route} {tmp_path}/raw.h5 --out {tmp_path}/data")
    requests = np.sort(rng.integers(0, 4000, (40, 4))).reshape(-1, 2, 2).tolist()
    with mpidl.data.Reader(tmp_path / "data") as reader, ThreadPoolExecutor(4) as pool:
        for pieces, arrays in zip(requests, pool.map(reader.read, requests), strict=True):
            np.testing.assert_equal(arrays["x"], np.concatenate([x[a:b] for a, b in pieces]))
