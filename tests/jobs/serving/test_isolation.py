"""A request on which the model raises fails alone, on worker ranks and in model-parallel groups."""

from __future__ import annotations

import json
import urllib.error
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import h5py
import numpy as np
import pytest

from tests.jobs.helpers import mpidl
from tests.support.serving.job import Serving
from tests.support.serving.posting import post

NET = """
from mpidl.nn import Dense, Layer

class Guard(Layer):
    kind = "guard"

    def output_shape(self, shape):
        return shape

    def forward(self, x, *, train):
        if abs(x).max() > 1e6:
            raise ValueError("too large")
        return x, lambda dy: dy

def net(input_shape, outputs):
    return [Dense(8), Guard(), Dense(8), Dense(8), Dense(8), Dense(8), Dense(outputs)]
"""
CONFIG = """
data = {{ train = "{folder}/data" }}
model = {{ name = "{folder}/net.py:net" }}
train = {{ epochs = 1, global_batch = 8, output = "{folder}/run" }}
"""
MODELS = '[models.m]\npath = "run"\nmax_batch_size = 6\nmax_queue_delay_microseconds = 60000000\n'
SAMPLES = np.random.default_rng(0).normal(size=(16, 3)).astype(np.float32)


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    made = tmp_path_factory.mktemp("isolation")
    np.savez(made / "a.npz", x=SAMPLES, label=np.arange(16) % 2)
    (made / "net.py").write_text(NET)
    (made / "run.toml").write_text(CONFIG.format(folder=made))
    (made / "models.toml").write_text(MODELS)
    for command in (
        ("shard", made / "a.npz", "--out", made / "data"),
        ("train", made / "run.toml"),
        ("predict", made / "run", made / "a.npz", "--out", made / "p.h5"),
    ):
        job = mpidl(1, *map(str, command))
        assert job.status == 0, job.err
    return made


@pytest.mark.ci("2-")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("ranks", "parallel"), [(2, ""), (3, "tensor=2"), (4, "pipeline=3"), (5, "tensor=2,pipeline=2")]
)
def test_only_the_bad_requests_of_a_batch_fail(folder: Path, ranks: int, parallel: str) -> None:
    def infer(sample: np.ndarray) -> list[float] | str:
        tensor = {"name": "x", "datatype": "FP32", "shape": [1, 3], "data": sample.tolist()}
        body = {"inputs": [tensor], "outputs": [{"name": "probability"}]}
        try:
            return post(f"http://{server.http}/v2/models/m/infer", body)["outputs"][0]["data"]
        except urllib.error.HTTPError as error:
            with error:
                return json.load(error)["error"]

    samples, bad = SAMPLES[:6].copy(), [1, 4]
    samples[bad] = 1e12
    server = Serving(folder / "models.toml", ranks=ranks, options=("--parallel", parallel))
    try:
        with ThreadPoolExecutor(6) as pool:  # the batch is sent once it has all six requests
            responses = list(pool.map(infer, samples))
    finally:
        job = server.stop()
    assert job.status == 75, job.err
    with h5py.File(folder / "p.h5") as file:
        expected = file["probability"][...]
    for index, response in enumerate(responses):
        if index in bad:
            assert "too large" in response
        else:
            assert isinstance(response, list), response
            np.testing.assert_allclose(response, expected[index], atol=1e-5)
