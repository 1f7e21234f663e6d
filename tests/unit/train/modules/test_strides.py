"""Modules and losses that fail on channels-last strides get contiguous tensors."""

import numpy as np
import pytest

import mpidl
from mpidl import checkpoint as ckpt
from mpidl.cli.main import main
from mpidl.errors import ConfigError
from tests.support.raising import raises
from tests.unit.train.modules.runs import store, train

pytest.importorskip("torch")
from tests.unit.train.modules import nets

pytestmark = pytest.mark.ci
X = np.random.default_rng(0).normal(size=(32, 6, 6, 3)).astype("f4")


@pytest.fixture
def classify(tmp_path, context):
    data = store(tmp_path / "data", context, {"x": X, "label": np.arange(32) % 2})

    def run(method, **options):
        model = {"name": f"{nets.__file__}:Flattening", "method": method, **options}
        splits = {"train": data, "validation": data}
        return train(tmp_path / method, context, data=splits, model=model)

    return run


def test_view_gives_the_model_that_reshape_gives(classify):
    paths = classify("view"), classify("reshape")
    viewed, reshaped = map(ckpt.read_checkpoint, paths)
    np.testing.assert_allclose(*(c.buffers["parameters"] for c in (viewed, reshaped)), atol=1e-5)
    np.testing.assert_allclose(*(mpidl.load(path).predict_proba(X) for path in paths), atol=1e-5)
    assert viewed.meta.module_call.is_contiguous is True


@pytest.mark.slow
def test_such_a_module_is_exported(classify, tmp_path):
    runtime = pytest.importorskip("onnxruntime")
    path = classify("view")
    assert main(["export", str(path), "--out", str(tmp_path / "net.onnx")]) == 0
    labels = runtime.InferenceSession(tmp_path / "net.onnx").run(None, {"x": X})[0]
    np.testing.assert_array_equal(labels, mpidl.load(path).predict(X))


def test_the_error_names_a_wrong_size_instead_of_the_strides(classify):
    with raises(ConfigError, match="cannot be multiplied"):
        classify("view", width=63)


def test_a_loss_may_flatten_with_view(tmp_path, context):
    data = {"train": store(tmp_path / "data", context, {"x": X, "label": np.sin(X)})}
    model = {"name": f"{nets.__file__}:pixelwise"}
    paths = [
        train(tmp_path / name[-3:], context, data=data, model=model, loss={"name": name})
        for name in (f"{nets.__file__}:viewing_loss", "mse")
    ]
    values = [ckpt.read_checkpoint(path).buffers["parameters"] for path in paths]
    np.testing.assert_allclose(*values, atol=1e-5)
