"""Serves modules on whole tensors, against the same modules in plain PyTorch."""

from __future__ import annotations

import asyncio
import json
import random
import runpy
from pathlib import Path

import numpy as np
import pytest

from mpidl.cli.main import main
from mpidl.serving.protocol.errors import InvalidRequest, ServingError
from mpidl.serving.protocol.tensors import DTYPES
from mpidl.serving.server import InferRequest
from mpidl.serving.workers.independence import IndependentRequests
from tests.support.raising import raises
from tests.unit.serving.served import serve

pytestmark = pytest.mark.ci

torch = pytest.importorskip("torch")
NET = """
import random
import numpy as np
import torch

class Rows(torch.nn.Module):
    def predict_step(self, batch):
        x = batch["x"]
        rows = torch.full((len(x),), len(x))
        return {"y": x + 1, "rows": rows, "kept": [row[row > 0] for row in x]}

class Noise(torch.nn.Module):
    def forward(self, x):
        others = torch.tensor([np.random.rand(), random.random()]).expand(len(x), 2)
        return {"y": torch.rand(len(x), 4), "others": others}

class Graph(torch.nn.Module):
    def forward(self, x, edges):
        return {"y": torch.zeros_like(x).index_add(0, edges[1], x[edges[0]]), "total": x.sum()}

class Inverse(torch.nn.Module):
    def forward(self, x):
        return 1 / x.view(len(x), -1)

class Echo(torch.nn.Module):
    def predict_step(self, batch):
        return {"text": batch["text"], "embedding": torch.full((len(batch["text"]), 2), torch.inf)}

class Steps(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.linear = torch.nn.Linear(3, 2)

    def training_step(self, batch):
        return (self.linear(batch["x"]).sum(1) - batch["target"]).square().mean()

    def predict_step(self, batch):
        return {"y": self.linear(batch["x"]), "noise": torch.rand(len(batch["x"]))}

class Single(Steps):
    def predict_step(self, batch):
        return batch["x"].reshape(3)

class Noisy(torch.nn.Linear):
    def __init__(self):
        super().__init__(3, 1)

    def forward(self, x):
        return super().forward(x) + torch.randn(len(x), 1)

def collate(samples):
    return {name: 2 * torch.stack([sample[name] for sample in samples]) for name in samples[0]}
"""
X = np.float32([[1, -2, 3], [4, 5, 6]])
ECHO = 'path = "net.py:Echo", allow_nan = true'
JOINING = "max_batch_size = 64, max_queue_delay_microseconds = 20000"
DECLARED = 'input = [{name = "x", data_type = "TYPE_FP32", dims = [-1]}]'


@pytest.fixture
def run(tmp_path, monkeypatch, context):
    """Return a function that runs a test against models, given as the keys of their sections."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("mpidl.train.observers.metrics.plot_run", lambda *args: None)
    Path("net.py").write_text(NET)

    def run(test, **models):
        lines = (f"models.{name} = {{{keys}}}\n" for name, keys in models.items())
        Path("models.toml").write_text("".join(lines))
        serve(tmp_path / "models.toml", context, test, backend="auto")

    return run


async def infer(served, model="m", seed=None, **inputs):
    response = await served.server.infer(InferRequest(model, "", "", [*inputs.items()], seed=seed))
    return {spec.name: array for spec, array in response.outputs}


def published(served, side, model="m"):
    tensors = served.server.model_metadata(model)[side]
    return {tensor["name"]: (tensor["datatype"], tensor["shape"]) for tensor in tensors}


def train(name, settings="", batch=8):
    np.savez("a.npz", x=np.tile(X, (8, 1)), target=np.linspace(0, 1, 16, dtype="f4"))
    assert not main(["shard", "a.npz", "--label", "target", "--out", "data"])
    Path("run.toml").write_text(
        f'data.train = "data"\nmodel.name = "net.py:{name}"\n{settings}\n'
        f'train = {{epochs = 1, global_batch = {batch}, output = "run"}}'
    )
    assert not main(["train", "run.toml"])


@pytest.mark.parametrize("limit", [0, 5])
def test_generated_requests_are_joined_by_form_and_cut_only_by_batch_size(run, limit, monkeypatch):
    # The output "rows" depends on the batch, which would make each request run alone.
    monkeypatch.setattr(IndependentRequests, "run", lambda self, batch, run: run(batch))
    rng = np.random.default_rng(limit)
    requests = [
        rng.integers(-3, 4, (rng.choice([1, 2, 3, 40]), rng.integers(1, 3))).astype(dtype)
        for dtype in rng.choice(["f4", "f8", "i2"], 60)
    ]

    async def test(served):
        responses = await asyncio.gather(*(infer(served, x=x) for x in requests))
        for x, outputs in zip(requests, responses, strict=True):
            np.testing.assert_array_equal(outputs["y"], x + 1, strict=True)
            np.testing.assert_array_equal(outputs["kept"], x[x > 0], strict=True)
            np.testing.assert_array_equal(outputs["kept_lengths"], (x > 0).sum(1))
            assert outputs["rows"].max() <= (limit or 64)
            assert outputs["rows"].min() >= len(x) or len(x) > limit > 0
        assert any(out["rows"][0] > len(out["rows"]) for out in responses)

    run(test, m=f'path = "net.py:Rows", {JOINING}, options.batch_size = {limit}')


def test_requests_run_alone_if_their_rows_affect_each_other(run):
    async def test(served):
        responses = await asyncio.gather(*(infer(served, x=X + number) for number in range(20)))
        assert all(outputs["rows"].tolist() == [2, 2] for outputs in responses)

    run(test, m=f'path = "net.py:Rows", {JOINING}')


def test_draws_are_fresh_unless_the_request_names_a_seed(run):
    module = runpy.run_path("net.py")["Noise"]()

    async def test(served):
        fresh = [await infer(served, x=X) for _ in range(5)]
        await served.repository.load("m")
        fresh.append(await infer(served, x=X))
        for name, column in ("y", 0), ("others", 0), ("others", 1):
            assert len({outputs[name][0, column] for outputs in fresh}) == 6
        seeds = 0, 7, 7, None, 2**32 - 1
        responses = await asyncio.gather(*(infer(served, seed=seed, x=X) for seed in seeds))
        for seed, outputs in zip(seeds, responses, strict=True):
            if seed is not None:
                torch.manual_seed(seed), np.random.seed(seed), random.seed(seed)  # noqa: NPY002
                for name, expected in module(X).items():
                    np.testing.assert_array_equal(outputs[name], expected)
        cut = await infer(served, "cut", seed=7, x=X)
        np.testing.assert_array_equal(cut["y"], responses[1]["y"])
        body = {"inputs": [{"name": "x", "datatype": "FP32", "shape": [2], "data": [1, 2]}]}
        _, response = await served.call("m/infer", body | {"parameters": {"seed": 7}})
        assert response["outputs"][0]["data"] == cut["y"].ravel().tolist()
        assert (await served.call("m/infer", body | {"parameters": {"seed": "a"}}))[0] == 400

    noise = 'path = "net.py:Noise"'
    run(test, m=f"{noise}, {JOINING}", cut=f"{noise}, options.batch_size = 1")


def test_tensors_without_a_batch_axis(run):
    edges = np.array([[0, 1, 1], [1, 0, 1]])
    declared = (
        'input = [{name = "x", data_type = "FP32", dims = [-1, 3]}, '
        '{name = "edges", data_type = "INT64", dims = [2, -1]}]'
    )

    async def test(served):
        for model in ("m", "plain"):
            calls = (infer(served, model, x=k * X, edges=edges) for k in (1, 2))
            for k, outputs in enumerate(await asyncio.gather(*calls), 1):
                np.testing.assert_array_equal(outputs["y"], k * np.stack([X[1], X.sum(0)]))
                assert outputs["total"].shape == () and outputs["total"] == k * X.sum()
            with raises(InvalidRequest, match="edges"):
                await infer(served, model, x=X, edge=edges)
        assert published(served, "inputs")["edges"] == ("INT64", [2, -1])
        assert published(served, "outputs") == {"y": ("FP32", [-1, 3]), "total": ("FP32", [])}
        assert "dynamic_batching" not in served.server.model_config("m")
        with raises(InvalidRequest, column="edges"):
            await infer(served, x=X, edges=edges + 0.5)
        with raises(InvalidRequest, setting="models.batched.max_batch_size"):
            await infer(served, "batched", x=X[:1], edges=edges)

    graph = 'path = "net.py:Graph"'
    plain = f"{graph}, max_batch_size = 0"
    run(test, m=f"{plain}, {declared}", plain=plain, batched=graph)


def test_declared_tensors_are_converted_or_rejected(run):
    async def test(served):
        assert served.server.model_config("m")["dynamic_batching"]["preferred_batch_size"] == [32]
        for dtype in ("f8", "i4", DTYPES["BF16"]):
            outputs = await infer(served, x=X.astype(dtype))
            np.testing.assert_array_equal(outputs["value"], (1 / X).astype("f8"), strict=True)
        for x in (X[0], X[None], X > 0, X.astype(bytes).astype(object), X.astype("f8") * 1e300):
            with raises(InvalidRequest, column="x"):
                await infer(served, x=x)
        with raises(InvalidRequest, match="'z'"):
            await infer(served, z=X)
        with raises(ServingError, match=r"\[-1, 3\]"):
            await infer(served, x=X[:, :2])

    output = 'output = [{name = "value", data_type = "FP64", dims = [3]}]'
    run(test, m=f'path = "net.py:Inverse", {DECLARED}, {output}')


def test_nan_and_requests_without_rows(run):
    land = np.float32([[np.nan, 2]])

    async def test(served):
        kept, zero = await asyncio.gather(
            infer(served, x=land), infer(served, x=0 * X[:1, :2]), return_exceptions=True
        )
        np.testing.assert_array_equal(kept["value"], 1 / land)
        assert "allow_nan" in zero.text
        assert np.isinf((await infer(served, "any", x=0 * X))["value"]).all()
        for model, shape in ("m", (0, 3)), ("any", (0, 0)):
            empty = (await infer(served, model, x=X[:0]))["value"]
            assert (empty.shape, empty.dtype) == (shape, np.float32)
        with raises(InvalidRequest, match="'x'.*'z'"):
            await infer(served, "rows", z=X)

    inverse = 'path = "net.py:Inverse"'
    any_value = f"{inverse}, allow_nan = true, {DECLARED}"
    run(test, m=f"{inverse}, {JOINING}", any=any_value, rows='path = "net.py:Rows"')


def test_a_run_publishes_the_fields_that_its_module_reads(run):
    async def test(served):
        assert published(served, "inputs") == {"x": ("FP32", [-1, 3])}
        assert published(served, "outputs") == {"y": ("FP32", [-1, 2]), "noise": ("FP32", [-1])}
        first, second = await infer(served, x=X), await infer(served, x=X.astype("f8"))
        np.testing.assert_array_equal(first["y"], second["y"])
        assert first["noise"][0] != second["noise"][0]
        seeded = await infer(served, seed=3, x=X)
        np.testing.assert_array_equal(
            seeded["noise"], torch.rand(2, generator=torch.manual_seed(3))
        )
        assert (await infer(served, x=X[:, None]))["y"].shape == (2, 1, 2)
        with raises(InvalidRequest, match=r"\[-1, 3\]", column="x"):
            await infer(served, x=X[:, :2])

    train("Steps")
    run(test, m='path = "run"')


@pytest.mark.slow
def test_a_run_with_a_collate_function(run):
    async def test(served):
        outputs = await infer(served, x=np.tile(np.stack([0 * X[0], X[0]]), (10, 1)))
        module = served.dispatcher.transport._worker._models[1].predictor.loaded.runner.module
        expected = module.linear(torch.from_numpy(2 * X[0])).detach()
        np.testing.assert_allclose(outputs["y"][1::2], expected.expand(10, 2), 1e-5)

    train("Steps", 'data.collate = "net.py:collate"')
    run(test, m='path = "run"')


@pytest.mark.slow
def test_a_run_that_has_only_seen_single_samples_still_takes_several(run):
    async def test(served):
        np.testing.assert_array_equal((await infer(served, x=X))["value"], X)

    train("Single", batch=1)
    run(test, m='path = "run"')


@pytest.mark.slow
def test_a_run_with_a_built_in_task(run):
    async def test(served):
        values = [(await infer(served, seed=s, x=X))["value"][0].item() for s in (None, None, 1, 1)]
        assert len(set(values)) == 3 and values[2] == values[3]
        shape = (await infer(served, x=X[:0]))["value"].shape
        assert shape[0] == 0 and (await infer(served, "one", x=X[0]))["value"].shape == shape[1:]
        missing = np.float32([[1, np.nan, 2]])
        assert np.isnan((await infer(served, "any", x=missing))["value"]).all()

    train("Noisy", 'task.name = "regression"')
    path = 'path = "run"'
    run(test, m=path, one=f"{path}, max_batch_size = 0", any=f"{path}, allow_nan = true")


def test_a_load_reads_the_files_that_the_code_opens(run):
    Path("factor").write_text("2")
    Path("scaled.py").write_text(
        "import pathlib, torch\nFACTOR = int(pathlib.Path('factor').read_text())\n"
        "class Net(torch.nn.Module):\n    def forward(self, x):\n        return FACTOR * x\n"
    )

    async def test(served):
        for factor in (2, 3):
            np.testing.assert_array_equal((await infer(served, x=X))["value"], factor * X)
            Path("factor").write_text("3")
            await served.repository.load("m")

    run(test, m='path = "scaled.py:Net"')


def json_request(values, name="x", datatype="FP32", **more):
    tensor = {"name": name, "datatype": datatype, "shape": np.shape(values), "data": values}
    return {"inputs": [tensor], **more}


def test_json_takes_nonfinite_inputs_and_never_turns_infinity_into_nan(run):
    async def test(served):
        label = 'NaN \\" -Infinity'
        request = json_request([[np.nan, np.inf, -np.inf, 2]], id=label)
        _, response = await served.call("m/infer", request)
        assert str(response["outputs"][0]["data"]) == "[None, 0.0, -0.0, 0.5]"
        assert response["id"] == label
        for datatype in "FP16", "FP32", "BF16":
            status, response = await served.call("m/infer", json_request([[0]], "x", datatype))
            assert status == 400 and "binary" in response["error"]
        request = json_request([[0]], parameters={"binary_data_output": True})
        _, body = await served.post("/v2/models/m/infer", json.dumps(request).encode())
        assert body.endswith(np.float32("inf").tobytes())
        status, body = await served.post("/v1/embeddings", b'{"model": "e", "input": "a"}')
        assert status == 400 and b"base64" in body

    run(test, m='path = "net.py:Inverse", allow_nan = true', e=ECHO)


def test_samples_of_variable_size_and_strings_arrive_whole(run):
    async def test(served):
        assert (await served.call("m/infer", json_request([[1 / 3] * 30000])))[0] == 200
        request = json_request(["a\0", "b"], "text", "BYTES", outputs=[{"name": "text"}])
        assert (await served.call("e/infer", request))[1]["outputs"][0]["data"] == ["a\0", "b"]

    run(test, m=f'path = "net.py:Inverse", max_batch_size = 1, {DECLARED}', e=ECHO)


def test_a_stop_finishes_all_batches_of_an_accepted_request(run):
    async def test(served):
        body = json.dumps({"model": "e", "input": ["a"] * 9, "encoding_format": "base64"}).encode()
        request = asyncio.create_task(served.post("/v1/embeddings", body))
        while not served.repository.find("e").users:
            await asyncio.sleep(0)
        assert await served.server.drain()
        assert len(json.loads((await request)[1])["data"]) == 9
        assert (await served.post("/v1/embeddings", body))[0] == 503

    run(test, e=f"{ECHO}, max_batch_size = 2")
