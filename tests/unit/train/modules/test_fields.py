"""A module with several inputs gets each field by itself; integers and masks are exact."""

from pathlib import Path
from types import SimpleNamespace

import msgspec
import numpy as np
import pytest

from mpidl import checkpoint as ckpt
from mpidl.errors import ConfigError, DataError
from mpidl.inference.predict import Predictor
from tests.support.raising import raises
from tests.unit.train.modules.runs import store, train

pytestmark = pytest.mark.slow

torch = pytest.importorskip("torch")
NETS = Path(__file__).with_name("nets.py")
RNG = np.random.default_rng(0)
FIELDS = {
    "ids": RNG.integers(2**40, 2**41, (32, 4)),
    "atoms": RNG.choice([1, 6, 7, 8, 9], (32, 4)).astype(np.int32),
    "mask": RNG.integers(0, 2, (32, 4)),
    "valid": RNG.random((32, 4)) < 0.7,
    "weight": (RNG.random((32, 4)) < 0.7).astype(np.float32),
    "counts": RNG.integers(0, 9, (32, 3)).astype(np.int16),
    "picture": RNG.integers(0, 256, (32, 3, 3, 2), np.uint8),
    "label": RNG.normal(size=(32, 2)).astype(np.float32),
}
RAW = {"name": "regression", "normalize": False}


@pytest.fixture
def data(tmp_path, context):
    return {"train": store(tmp_path / "data", context, FIELDS)}


def fit(folder, context, data, name, **sections):
    model = {"name": f"{NETS}:{name}"} | sections.pop("model", {})
    return train(folder, context, data=data, model=model, task=RAW, **sections)


@pytest.mark.ci
def test_fields_arrive_in_their_own_dtypes(tmp_path, context, data):
    predictor = Predictor(fit(tmp_path / "run", context, data, "Mixed"), context)
    predictor.outputs(FIELDS)
    seen = predictor.model.layers[0].module.seen
    for name in ("ids", "mask", "valid", "weight"):
        torch.testing.assert_close(seen[name], torch.from_numpy(FIELDS[name]), rtol=0, atol=0)
    for name in ("counts", "picture"):  # Linear and Conv2d take only floats
        expected = (FIELDS[name] - FIELDS[name].mean()) / FIELDS[name].std()
        np.testing.assert_allclose(seen[name].movedim(1, -1), expected, atol=1e-5)
    with raises(DataError, column="ids"):
        predictor.outputs(FIELDS | {"ids": FIELDS["weight"] / 2})


@pytest.mark.parametrize(("name", "kernels"), [("Stateless", "pytorch"), ("Convertible", "mpidl")])
def test_exported_and_served_models_take_the_same_values(tmp_path, context, data, name, kernels):
    runtime = pytest.importorskip("onnxruntime")
    from mpidl.inference.export.onnx_file import build_program
    from mpidl.serving.models.inputs import InvalidRequest, check_tensors
    from mpidl.serving.protocol.messages import Load, TensorBatch
    from mpidl.serving.workers.worker import ServedModel

    path = fit(tmp_path / "run", context, data, name, model={"kernels": kernels})
    predictor = Predictor(path, context)
    stored = {f.name: FIELDS[f.name] for f in predictor.spec.features}
    stored = {n: a.astype(np.uint8) if a.dtype == bool else a for n, a in stored.items()}
    dtypes = {name: array.dtype.name for name, array in stored.items()}
    program = build_program(predictor.model, predictor.task, dtypes, stored)
    (exported,) = runtime.InferenceSession(program.SerializeToString()).run(["raw"], stored)
    np.testing.assert_allclose(exported, predictor.outputs(stored), atol=1e-5)
    served = ServedModel(Load("", ("raw",), 32, "numpy"), predictor)
    limits = SimpleNamespace(max_batch_size=32, allow_nan=False)
    version = SimpleNamespace(about=served.about, model="m", settings=limits, table=None)
    inputs = dict(check_tensors(version, list(stored.items())))
    (reply,) = served.run(TensorBatch(inputs, [len(exported)]))
    np.testing.assert_allclose(reply.outputs["raw"], exported, atol=1e-5)
    with raises(InvalidRequest, column="mask"):
        check_tensors(version, list((stored | {"mask": stored["mask"] / 2}).items()))


def test_a_converted_module_gets_the_same_values(tmp_path, context, data):
    paths = [
        fit(tmp_path / kernels, context, data, "Convertible", model={"kernels": kernels})
        for kernels in ("pytorch", "mpidl")
    ]
    plain, converted = (Predictor(path, context) for path in paths)
    expected = plain.model.layers[0].module(
        *(torch.from_numpy(FIELDS[name]).long() for name in ("atoms", "mask", "counts"))
    )
    np.testing.assert_allclose(converted.outputs(FIELDS), expected.detach(), atol=1e-4)
    with raises(DataError, column="counts"):
        converted.outputs(FIELDS | {"counts": np.full((32, 3), 2**24 + 1)})


def test_the_setting_chooses_the_exact_fields(tmp_path, context, data):
    path = fit(tmp_path / "run", context, data | {"exact": ["weight"]}, "Masked")
    weight, mask = Predictor(path, context).spec.features
    assert (weight.std, mask.dtype) == ((1.0,), "float")
    assert mask.mean == pytest.approx((FIELDS["mask"].mean(),))
    with raises(ConfigError, setting="data.exact"):
        fit(tmp_path / "other", context, data | {"exact": ["ids"]}, "Masked")


def test_fit_keeps_the_integers_of_a_dictionary(tmp_path):
    import mpidl

    x = {name: FIELDS[name] for name in ("ids", "mask", "valid", "weight", "counts", "picture")}
    settings = {"epochs": 1, "test": None, "verbose": False, "output": tmp_path / "run"}
    run = mpidl.fit(x, FIELDS["label"], model=f"{NETS}:Mixed", **settings)
    run.predict(x)
    seen = run.predictor.model.layers[0].module.seen
    for name in ("ids", "mask", "valid"):
        torch.testing.assert_close(seen[name], torch.from_numpy(x[name]), rtol=0, atol=0)


def test_a_gpu_and_a_student_get_the_same_fields(tmp_path, context, data, torch_backend):
    teacher = fit(tmp_path / "teacher", context, data | {"std": 3.0}, "Stateless")
    sections = {"data": data, "model": {"name": f"{NETS}:Stateless"}}
    sections["task"] = RAW | {"distill": {"run": str(teacher)}}
    cpu, gpu = (
        ckpt.read_checkpoint(train(tmp_path / name, context, backend={"name": name}, **sections))
        for name in ("numpy", torch_backend)
    )
    np.testing.assert_allclose(gpu.buffers["parameters"], cpu.buffers["parameters"], atol=1e-4)


@pytest.mark.core
def test_std_alone_subtracts_the_mean_of_each_channel(tmp_path, context):
    x = (RNG.normal(size=(32, 3)) + np.array([0, 10, 20])).astype(np.float32)
    data = {"train": store(tmp_path / "data", context, {"x": x, "label": FIELDS["label"]})}
    for is_legacy, mean in ((False, x.mean(0)), (True, x[:, 0].mean())):
        settings = data | {"std": 20.0, "legacy_inputs": is_legacy}
        path = train(tmp_path / str(is_legacy), context, data=settings, model={"name": "mlp"})
        inputs = Predictor(path, context).inputs.features({"x": x})
        np.testing.assert_allclose(inputs, (x - mean) / 20, atol=1e-5)


@pytest.mark.parametrize("more", [{}, {"std": 2.0}])
def test_a_run_of_an_earlier_release_keeps_its_inputs(tmp_path, context, data, more):
    data, legacy = data | more, data | more | {"legacy_inputs": True}
    whole = fit(tmp_path / "whole", context, legacy, "Masked", train={"epochs": 2})
    fit(tmp_path / "run", context, legacy, "Masked", train={"epochs": 2, "max_steps": 1})
    resumed = fit(tmp_path / "run", context, data, "Masked", train={"epochs": 2}, resume=True)
    first, second = (ckpt.read_checkpoint(path) for path in (whole, resumed))
    assert msgspec.json.encode(first.meta.inputs) == msgspec.json.encode(second.meta.inputs)
    np.testing.assert_array_equal(first.buffers["parameters"], second.buffers["parameters"])
    assert first.meta.inputs["features"][1]["mean"] != [0.0]
