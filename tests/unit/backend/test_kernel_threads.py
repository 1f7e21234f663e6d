"""Each C kernel gives the same bits on several threads as on one, and those are right."""

import ctypes

import numpy as np
import pytest

from mpidl.backend import kernels
from mpidl.backend.contract.basic import ACTIVATIONS
from mpidl.backend.contract.conv import ConvGeometry
from mpidl.backend.numpy_ops import NumpyOps
from mpidl.backend.plain import PLAIN
from mpidl.backend.self_test_inputs import CASES
from mpidl.backend.self_test_inputs.compare import on_device
from mpidl.backend.table import KERNELS
from mpidl.nn import Dense, Model
from mpidl.nn.model import constant_weights
from tests.unit.backend.drawn_operations import OPERATIONS, check_operation, run_operation

pytestmark = pytest.mark.skipif(not kernels.supported_levels(), reason="needs the C kernels")
THREADS = 3


@pytest.fixture(autouse=True)
def _split_small_arrays():
    limit = ctypes.c_long.in_dll(kernels.load_library()[0], "mpidl_serial_work")
    before, limit.value = limit.value, -1
    yield
    limit.value = before


def run_on_threads(function):
    """Return the arrays of `function(ops)`, after comparing them with those of one thread."""
    threaded, serial = function(NumpyOps(THREADS)), function(NumpyOps(1))
    for index, (actual, expected) in enumerate(zip(threaded, serial, strict=True)):
        np.testing.assert_array_equal(actual, expected, err_msg=f"result {index}")
    return threaded


def select_arrays(arguments):
    return [each for each in arguments if isinstance(each, np.ndarray) and not each.dtype.names]


@pytest.mark.parametrize("name", [name for name in CASES if "c" in KERNELS[name].backends])
def test_a_kernel_of_the_table(name):
    for seed in range(1 if name == "topk_unpack" else 5):  # its case has a fixed, large size
        rng = np.random.default_rng(seed)
        sizes = *rng.integers(1, 71, 2).tolist(), seed + 1
        dtype = np.float64 if seed % 2 else np.float32

        def draw(seed=seed, sizes=sizes):
            return CASES[name](np.random.default_rng(seed), *sizes)

        def launch(ops, dtype=dtype):
            arguments = on_device(ops, name, draw(), dtype)
            ops.launch(name, *arguments)
            return select_arrays(arguments)

        results = run_on_threads(launch)
        if dtype == np.float64:
            PLAIN[name](*(expected := draw()))
            tolerance = 3e-4 if KERNELS[name].real_position is None else 1e-9
            for actual, wanted in zip(results, select_arrays(expected), strict=True):
                np.testing.assert_allclose(actual, wanted, rtol=tolerance, atol=tolerance)


@pytest.mark.parametrize("name", OPERATIONS)
def test_an_operation_with_its_backward_pass(name):
    for seed in range(30, 32 if name == "deep_convolution" else 38):
        run_on_threads(lambda ops, seed=seed: run_operation(ops, name, np.float32, seed))
    for seed in range(40, 41 if name == "deep_convolution" else 43):
        check_operation(NumpyOps(THREADS), name, np.float32, seed)


@pytest.mark.parametrize("kind", ACTIVATIONS)
def test_an_activation(kind, rng):
    x, dy = 3 * rng.standard_normal((2, 1001), np.float32)

    def run(ops):
        y, dx = np.empty_like(x), np.empty_like(x)
        ops.act_forward(x, y, kind)
        ops.act_backward(dy, x, y, dx, kind)
        return y, dx

    np.testing.assert_allclose(run_on_threads(run), run(NumpyOps(use_c=False)), atol=1e-4)


@pytest.mark.parametrize("precision", ["float32", "float64", "bfloat16", "emulated"])
@pytest.mark.parametrize("sizes", [(301, 67, 35), (37, 71, 613), (131, 301, 263), (701, 131, 7)])
def test_the_matmuls_of_a_layer(sizes, precision, rng, monkeypatch):
    """Threads divide the longer side of a large product, and share a constant's packed form."""
    rows, inputs, outputs = sizes
    if precision == "emulated":
        monkeypatch.setenv("MPIDL_BFLOAT16", "plain")
        precision = "bfloat16"
    dtype = "float64" if precision == "float64" else "float32"
    x, dy = (rng.standard_normal((rows, width), dtype) for width in (inputs, outputs))

    def run(ops):
        if precision == "bfloat16" and ops.has_c_kernels:
            ops = ops.rounding(precision)
        model = Model([Dense(outputs)], (inputs,), ops, dtype=dtype, input_gradient=True)
        model.parameters.initialize(0)
        y, backward = model.forward(x, train=True)
        results = [y.copy(), backward(dy.copy()).copy(), model.parameters.gradients]
        with constant_weights(model):
            return [*results, model.forward(x)[0]]

    tolerance = {"float32": 1e-5, "float64": 1e-13, "bfloat16": 2e-2}[precision]
    results = run_on_threads(run)
    for actual, expected in zip(results, run(NumpyOps(use_c=False)), strict=True):
        np.testing.assert_allclose(actual, expected, atol=tolerance * np.abs(expected).max())


def test_an_lstm_whose_threads_divide_the_units(rng):
    steps, rows, units = 3, 2, 320
    gates, dh = rng.normal(size=(steps, rows, 4 * units)), rng.normal(size=(steps, rows, units))
    w = rng.normal(size=(units, 4 * units)) / 20

    def run(ops):
        gradients, (h, c) = gates.copy(), np.zeros((2, steps + 1, rows, units))
        ops.lstm_sequence(gradients, w, h, c)
        ops.lstm_sequence_backward(gradients, w, c, dh.copy(), np.zeros((rows, units)))
        return h, c, gradients

    for actual, expected in zip(run_on_threads(run), run(NumpyOps(use_c=False)), strict=True):
        np.testing.assert_allclose(actual, expected, atol=1e-12)


def test_a_winograd_convolution_of_several_blocks(rng):
    g = ConvGeometry((1, 30, 30), 32, 32, (1, 3, 3), pad=(0, 1, 1))
    x, dy = rng.standard_normal((2, 9, 30, 30, 32), np.float32)

    def run(ops):
        dw, db = np.empty((3, 3, 32, 32), np.float32), np.empty(32, np.float32)
        ops.conv_backward_weights(x, dy, dw, db, g)
        return dw, db

    for actual, expected in zip(run_on_threads(run), run(NumpyOps(use_c=False)), strict=True):
        np.testing.assert_allclose(actual, expected, atol=1e-4 * np.abs(expected).max())


@pytest.mark.parametrize("count", [1, 5, 1001])
def test_assign_writes_exactly_its_array(count):
    memory = np.full(count + 2, -1, np.float32)
    values = np.arange(count, dtype=np.float32)
    for source, expected in ((values, values), (None, 0)):
        NumpyOps(THREADS).launch("assign", memory[1:-1], source, count)
        assert (memory[1:-1] == expected).all() and memory[0] == memory[-1] == -1
