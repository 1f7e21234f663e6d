"""Serves modules and Hugging Face models, against the same modules in plain PyTorch."""

from __future__ import annotations

import asyncio
import io
import json
import runpy
from pathlib import Path

import numpy as np
import pytest

from mpidl.cli.main import main
from mpidl.errors import ConfigError
from mpidl.inference.source import ModelOptions
from mpidl.serving.protocol.tensors import decode_raw, encode_raw
from mpidl.serving.server import InferRequest
from mpidl.serving.settings import load_settings
from tests.support.raising import raises
from tests.support.tiny_models import LENGTH, draw_texts, save_tiny
from tests.unit.serving.served import serve

pytestmark = pytest.mark.ci

torch = pytest.importorskip("torch")
NET = """
import torch

class Plain(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.linear = torch.nn.Linear(3, 2)

    def forward(self, x):
        return self.linear(x)

class Steps(Plain):
    def training_step(self, batch):
        return self(torch.ones(len(batch), 3)).square().mean()

    def predict_step(self, batch):
        x = batch["x"]
        names = [name.upper() for name in batch["name"]]
        return {"y": self(x) / x.sum(1, keepdim=True), "name": names, "kept": [r[r > 0] for r in x]}

class Positional(Plain):
    def predict_step(self, batch):
        x, scale = batch if isinstance(batch, list) else (batch, 1)
        return self(x) * scale
"""
MODELS = """
models.run.path = "run"
models.plain = {path = "net.py:Plain", options.weights = "run.safetensors"}
models.positional = {path = "net.py:Positional", options.weights = "run.safetensors"}
"""
X = np.float32([[1, -2, 3], [4, 5, 6]])


def tensors(x, names=None):
    inputs = [{"name": "x", "datatype": "FP32", "shape": x.shape, "data": x.tolist()}]
    if names:
        inputs.append({"name": "name", "datatype": "BYTES", "shape": [len(names)], "data": names})
    return {"inputs": inputs}


def by_name(response):
    return {output["name"]: output["data"] for output in response["outputs"]}


def test_a_run_with_predict_step_and_a_module_with_weights(tmp_path, monkeypatch, context):
    load_file = pytest.importorskip("safetensors.torch").load_file
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("mpidl.train.observers.metrics.plot_run", lambda *args: None)
    Path("net.py").write_text(NET)
    Path("models.toml").write_text(MODELS)
    Path("run.toml").write_text(
        'data.train = 4\nmodel.name = "net.py:Steps"\ntrain = {global_batch = 2, output = "run"}'
    )
    names = "--names", "module"
    assert not main(["train", "run.toml"]) and not main(
        ["export", "run", "run.safetensors", *names]
    )
    module = runpy.run_path("net.py")["Plain"]()
    module.load_state_dict(load_file("run.safetensors"))
    expected = module(torch.from_numpy(X)).detach().numpy()

    async def test(served):
        good, infinite, narrow, uneven = await asyncio.gather(
            served.call("run/infer", tensors(X, ["é", "b"])),
            served.call("run/infer", tensors(0 * X, ["a", "b"])),
            served.call("run/infer", tensors(X[:, :2], ["a", "b"])),
            served.call("run/infer", tensors(X, ["a"])),
        )
        assert [good[0], infinite[0], narrow[0], uneven[0]] == [200, 500, 500, 400], good
        outputs = by_name(good[1])
        np.testing.assert_allclose(outputs.pop("y"), (expected / X.sum(1)[:, None]).ravel(), 1e-5)
        assert outputs == {"name": ["É", "B"], "kept": [1, 3, 4, 5, 6], "kept_lengths": [2, 3]}
        empty = {"name": "name", "datatype": "BYTES", "shape": [1, 1000, 0], "data": []}
        assert (await served.call("run/infer", {"inputs": [empty]}))[0] == 400
        _, response = await served.call("plain/infer", tensors(X))
        np.testing.assert_allclose(by_name(response)["value"], expected.ravel(), 1e-5)
        for scale, inputs in (1, {"batch": X}), (X[:, :2], {"batch[1]": X[:, :2], "batch[0]": X}):
            request = InferRequest("positional", "", "", list(inputs.items()))
            ((_, value),) = (await served.server.infer(request)).outputs
            np.testing.assert_allclose(value, expected * scale, 1e-5)

    serve(tmp_path / "models.toml", context, test, backend="auto")


def test_strings_in_binary_form():
    raw = encode_raw(np.array(["é", "", "abc"]))
    assert decode_raw("x", "BYTES", [3], raw).tolist() == ["é".encode(), b"", b"abc"]


@pytest.mark.parametrize(
    ("path", "name"), [("owner/model@refs/pr/1", "model"), ("a/b.1", "b.1"), ("net.py:Net", "Net")]
)
def test_the_name_of_a_single_model(path, name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert list(load_settings(Path(path)).models) == [name]
    with raises(ConfigError, file="models.toml"):
        load_settings(Path("models.toml"), ModelOptions(truncate=True))


@pytest.mark.slow
@pytest.mark.peer
def test_classifiers_of_texts_and_images(tmp_path, context):
    images = pytest.importorskip("PIL.Image")
    bert, tokenizer = save_tiny(tmp_path / "bert", "BertForSequenceClassification")
    vit, processor = save_tiny(tmp_path / "vit", "ViTForImageClassification")
    (tmp_path / "models.toml").write_text('models.bert.path = "bert"\nmodels.vit.path = "vit"')
    picture = images.fromarray(np.random.default_rng(0).integers(0, 256, (9, 20, 3), np.uint8))
    picture.save(png := io.BytesIO(), "png")
    picture.save(tmp_path / "picture.png")

    def one(name, value):
        return {"inputs": [{"name": name, "datatype": "BYTES", "shape": [1], "data": [value]}]}

    async def test(served):
        texts = [*draw_texts(5), "a " * (LENGTH + 1)]
        *answers, long = await asyncio.gather(
            *(served.call("bert/infer", one("text", text)) for text in texts)
        )
        assert long[0] == 400
        for text, (_, answer) in zip(texts, answers, strict=False):
            expected = bert(**tokenizer(text, return_tensors="pt")).logits.softmax(1)[0]
            np.testing.assert_allclose(by_name(answer)["probability"], expected.detach(), atol=1e-5)
            assert by_name(answer)["class"] == [f"LABEL_{expected.argmax()}"]
        inputs = [("image", np.array([png.getvalue()], object))]
        response = await served.server.infer(InferRequest("vit", "", "", inputs, ["probability"]))
        expected = vit(**processor(picture, return_tensors="pt")).logits.softmax(1)
        np.testing.assert_allclose(response.outputs[0][1], expected.detach(), atol=1e-5)
        path = one("image", str(tmp_path / "picture.png"))  # clients cannot name the server's files
        assert (await served.call("vit/infer", path))[0] == 400
        body = json.dumps({"model": "bert", "input": "a"}).encode()
        assert (await served.post("/v1/embeddings", body))[0] == 400

    serve(tmp_path / "models.toml", context, test, backend="auto")
