"""Every route to a drawn surrogate computes the same function, and the same derivatives."""

import os
from pathlib import Path

import numpy as np
import pytest

import mpidl
from mpidl.task.columns import list_columns
from tests.support.inference.exported import call_at_each_level, call_from_c, call_from_fortran
from tests.support.inference.surrogates import draw_surrogate, join
from tests.support.requirements import needs_torch
from tests.support.training.outcome import command, in_temporary_folder  # noqa: F401
from tests.unit.serving.served import serve

pytestmark = [needs_torch, pytest.mark.needs("compilers")]

SEEDS = int(os.environ.get("MPIDL_TEST_SURROGATES", "28"))
DISPATCHING = "gcc -O2", "clang -O2"
COMPILERS = [
    DISPATCHING[0],
    "gcc -std=c99 -O1",
    "clang -std=c99 -O1 -march=native",
    "g++ -std=c++11",
    "gcc -std=c11 -O2 -DMPIDL_NO_VECTORS",
    "gcc -O3 -march=native",
    DISPATCHING[1],
    "g++ -O2 -DMPIDL_NO_DISPATCH",
]


def check_load_model(surrogate):
    expected, jacobian = surrogate.reference
    x = surrogate.cast("f8")
    surrogate.assert_close(surrogate.loaded(x), expected)
    if not surrogate.is_module:
        by_field = surrogate.loaded.jacobian(x).values()
        actual = np.concatenate([part.reshape(*expected.shape, -1) for part in by_field], -1)
        surrogate.assert_close_jacobians(actual, jacobian)


def check_c_and_fortran(surrogate, compiler):
    expected, jacobian = (array[:-1] for array in surrogate.reference)  # the last block is partial
    x = join(surrogate.cast("f8"))[:-1]
    command(f"export {surrogate.path} net.c")
    levels = (
        call_at_each_level(x, compiler) if compiler in DISPATCHING else [call_from_c(x, compiler)]
    )
    for results in (*levels, call_from_fortran(x)):
        for actual in results.predictions:
            surrogate.assert_close(actual, expected)
        surrogate.assert_close_jacobians(results.jacobian, jacobian)


def check_names(surrogate):
    spec = surrogate.task.spec
    columns = list_columns(spec, spec.features)[::-1]
    x = {column.name: column.select(surrogate.raw[column.field.name]) for column in columns}
    by_name = join(surrogate.loaded(x, by_name=True))
    np.testing.assert_array_equal(by_name.ravel(), surrogate.loaded(surrogate.raw).ravel())


def name_output(surrogate):
    return "value" if surrogate.task.spec.task == "regression" else "probability"


def choose_inputs(surrogate):
    """Return the stored inputs, unless the routes would center them in different precisions.

    Without transforms, `load_model` joins float32 and float64 fields before it subtracts their
    means. The other routes round the mean of a float32 field like its values.
    """
    is_mixed = len({x.dtype for x in surrogate.raw.values()}) > 1
    return (
        surrogate.cast("f8") if is_mixed and not surrogate.task.spec.transforms else surrogate.raw
    )


def check_predict(surrogate):
    x = choose_inputs(surrogate)
    if x is not surrogate.raw:
        np.savez("train.npz", **x)
    file = "a.csv" if Path("a.csv").exists() else "train.npz"
    command(f"predict {surrogate.path} {file} --out predicted.npz")
    expected = surrogate.loaded(x)
    actual = np.load("predicted.npz")[name_output(surrogate)]
    if file == "a.csv":  # the training samples are some of its rows
        ratios = abs(actual - expected[:, None]) / (abs(expected[:, None]) + 1e-30)
        actual = actual[ratios.reshape(len(expected), len(actual), -1).sum(axis=2).argmin(axis=1)]
    surrogate.assert_close(actual, expected)


def check_server(surrogate, context):
    has_offset = any(field.is_far_from_zero for field in surrogate.task.spec.features)
    dtype = "float64" if has_offset else surrogate.dtype
    x = {name: values[:8] for name, values in surrogate.cast(dtype).items()}
    datatype = dtype.replace("float", "FP")
    inputs = []
    for name, values in x.items():
        data = np.where(np.isnan(values), None, values).ravel().tolist()
        inputs.append({"name": name, "datatype": datatype, "shape": values.shape, "data": data})

    async def test(served):
        status, response = await served.call("m/infer", {"inputs": inputs})
        assert status == 200, response
        outputs = {output["name"]: output["data"] for output in response["outputs"]}
        surrogate.assert_close(outputs[name_output(surrogate)], surrogate.loaded(x))

    Path("models.toml").write_text(f'models.m.path = "{surrogate.path.absolute()}"')
    serve(Path("models.toml"), context, test)


def check_onnx(surrogate):
    onnxruntime = pytest.importorskip("onnxruntime")
    option = "" if choose_inputs(surrogate) is surrogate.raw else "--input-dtype float64"
    command(f"export {surrogate.path} net.onnx {option}")
    session = onnxruntime.InferenceSession("net.onnx")
    dtypes = {each.name: "f8" if "double" in each.type else "f4" for each in session.get_inputs()}
    x = {name: values.astype(dtypes[name]) for name, values in surrogate.raw.items()}
    (actual,) = session.run([name_output(surrogate)], x)
    surrogate.assert_close(actual, surrogate.loaded(x), "float32")


def check_to_torch(surrogate):
    import torch

    module = mpidl.load(surrogate.path).to_torch()
    for x in (choose_inputs(surrogate), surrogate.cast("f8"), surrogate.cast("f4")):
        actual = module(*map(torch.tensor, x.values())).detach()
        assert actual.dtype == torch.float32
        surrogate.assert_close(actual.numpy(), surrogate.loaded(x), "float32")


@pytest.mark.ci("0", "1", "3")
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(SEEDS))
def test_all_routes_agree(seed, context):
    surrogate = draw_surrogate(seed, is_module=seed % 4 == 3)
    check_load_model(surrogate)
    check_names(surrogate)
    check_predict(surrogate)
    check_server(surrogate, context)
    check_onnx(surrogate)
    if surrogate.is_module:
        check_to_torch(surrogate)
    check_c_and_fortran(surrogate, COMPILERS[seed // 3 % len(COMPILERS)])


@pytest.mark.ci("0", "1")
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(SEEDS))
def test_a_float64_module_with_its_own_scaling(seed):
    from tests.support.inference.scaled_modules import Scaled

    module = Scaled(seed)
    model = mpidl.nn.from_torch(module, (module.inputs,), mpidl.create_ops("numpy"))
    command(f"export {mpidl.save_model('model.h5', model)} net.c")
    x = np.random.default_rng(seed).normal(0, 3, (15, module.inputs))
    expected, jacobian = module.compute(x)
    for results in (*call_at_each_level(x, DISPATCHING[seed % 2]), call_from_fortran(x)):
        for actual in results.predictions:
            np.testing.assert_allclose(actual, expected, rtol=0, atol=1e-12)
        np.testing.assert_allclose(results.jacobian, jacobian, rtol=0, atol=1e-12)
