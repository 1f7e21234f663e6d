"""The PyTorch backend against NumPy, on the emulated GPU if it is installed and else on the CPU."""

import os

import numpy as np
import pytest

pytest.importorskip("torch")

from mpidl.assembly.inputs import Scale
from mpidl.backend import create_ops
from mpidl.backend.plain import PLAIN
from mpidl.backend.self_test_inputs.compare import try_kernel
from mpidl.backend.table import OPTIM
from mpidl.backend.tensors import kernels
from mpidl.backend.tensors.compress import COMPRESSION
from mpidl.errors import BackendError
from mpidl.nn import LOSSES
from tests.gpu import mock_torch
from tests.support.raising import raises


@pytest.mark.ci
@pytest.mark.parametrize("name", [*kernels.TORCH, "dropout", "act_forward"])
@pytest.mark.parametrize("dtype", [np.float32, np.float64])
def test_kernels_agree_with_numpy(torch_ops, monkeypatch, name, dtype):
    """The last two have no PyTorch implementation, and run on CuPy views or host copies."""
    monkeypatch.setattr(kernels, "CHUNK", 32)
    rng = np.random.default_rng(0)
    for seed in range(24):
        sizes = rng.integers([0, 1, 1], [70 if seed else 1, 70, 6]).tolist()
        assert try_kernel(torch_ops, name, dtype, (*sizes, seed)) <= 1, (sizes, seed)


@pytest.mark.ci
@pytest.mark.parametrize("name", sorted(set(COMPRESSION) - {"int8_pack"}))
def test_compression_kernels_agree_with_numpy(torch_ops, name):
    rng = np.random.default_rng(0)
    for seed in range(12):
        sizes = rng.integers([0, 1, 1], [70 if seed else 1, 70, 6]).tolist()
        assert try_kernel(torch_ops, name, np.float32, (*sizes, seed)) <= 1, (sizes, seed)


def test_int8_packets_equal_those_of_the_c_kernel(torch_ops):
    cpu = create_ops("numpy")
    if not cpu.has_c_kernels:
        pytest.skip("the C kernels are not built")
    x = np.random.default_rng(0).standard_normal(1000).astype(np.float32)
    x[:64], x[70], x[200] = 0, np.inf, np.nan
    packets = []
    for ops in cpu, torch_ops:
        scales, codes = ops.xp.empty(16, np.float32), ops.xp.empty(1000, np.int8)
        ops.int8_pack(ops.to_device(x), 64, 0xF1234567, scales, codes)
        packets.append((ops.to_host(scales), ops.to_host(codes)))
    for expected, actual in zip(*packets, strict=True):
        np.testing.assert_array_equal(actual, expected)


@pytest.mark.parametrize("name", [name for name in OPTIM if name.startswith("controlled_")])
def test_a_skipped_update_changes_nothing(torch_ops, name):
    """The first step overflows, so the gradients are not finite and the bias corrections are 0."""
    args = []
    for argument in OPTIM[name].arguments:
        values = [0, np.inf, 0.1, 0, 0] if argument.name == "control" else [1.0, 2.0, 3.0]
        values = [np.nan, np.inf, 1.0] if argument.name in ("g", "u") else values
        args.append(np.array(values) if argument.is_array else 0.5)
    moved = [torch_ops.to_device(arg) if np.ndim(arg) else arg for arg in args]
    torch_ops.launch(name, *moved)
    for before, after in zip(args, moved, strict=True):
        np.testing.assert_array_equal(torch_ops.to_host(after), before)


@pytest.mark.ci
@pytest.mark.parametrize("interval", [0, 3])
def test_step_control_follows_overflows_and_failures(torch_ops, interval):
    rng, held = np.random.default_rng(interval), np.array([0, 0, 4.0, 0])
    on_device, control = torch_ops.to_device(held), torch_ops.xp.zeros(5)
    for step in range(40):
        sums = np.array([np.inf if step == 35 else 1, 0, 0, 0, 8, 0, 0, rng.integers(3)], "f4")
        squares = np.array([np.inf if interval and rng.random() < 0.3 else 9 * rng.random()])
        inputs, expected = (sums, squares, np.array([0.1, step % 2])), np.zeros(5)
        PLAIN["step_control"](*inputs, held, expected, 0.9, 0.99, interval)
        moved = map(torch_ops.to_device, inputs)
        torch_ops.launch("step_control", *moved, on_device, control, 0.9, 0.99, interval)
        np.testing.assert_array_equal(on_device.get(), held)
        np.testing.assert_allclose(control.get(), expected)


@pytest.mark.parametrize(
    ("name", "options"),
    [
        *((name, {}) for name in LOSSES),
        ("cross_entropy", {"label_smoothing": 0.1, "class_weights": [1.0, 0.0, 2.0]}),
        ("bce", {"pos_weight": [1.0, 2.0, 3.0]}),
        ("huber", {"weights": [1.0, 2.0, 3.0], "delta": 0.3}),
        ("h1", {"periodic": False}),
    ],
)
def test_losses_agree_with_numpy(torch_ops, name, options):
    rng, results = np.random.default_rng(0), []
    outputs, targets = rng.random((2, 4, 5, 6, 3), np.float32)
    targets = rng.integers(-1, 3, (4, 5, 6)) if name == "cross_entropy" else targets
    for ops in create_ops("numpy"), torch_ops:
        result = LOSSES[name](ops, **options)(ops.to_device(outputs), ops.to_device(targets), 8)
        results.append(np.append(ops.to_host(result.gradient), [result.total, result.correct]))
    np.testing.assert_allclose(*results, rtol=1e-4, atol=1e-7)


@pytest.mark.parametrize("stored", ["u1", "u2", "u4", "i2", "i8", "f2", "f4", "f8", "?"])
@pytest.mark.parametrize("channels", [1, 3])
@pytest.mark.parametrize("dtype", [np.float32, np.float64])
def test_normalization_agrees_with_its_definition(torch_ops, stored, channels, dtype):
    raw = np.random.default_rng(0).integers(0, 256, (4, 2, 3)).astype(stored)[:, ::-1]
    mean, std = np.array([100.3, 7.0, 50.0])[:channels], np.array([3.7, 20.0, 0.5])[:channels]
    out = torch_ops.xp.empty(raw.shape, dtype)
    Scale(mean, std, torch_ops).apply(torch_ops.stage(raw, "x"), out)
    np.testing.assert_allclose(out.get(), (raw - mean) / std, rtol=1e-5, atol=1e-5)


def test_extensions_get_common_functions_on_any_device(torch_ops):
    def update(xp, x):
        y = xp.where(x > 1, xp.sign(x), xp.clip(x, 0, 0.5)) + np.sqrt(xp.abs(x)).mean()
        return y * xp.pi - np.sum(x.T, axis=0)[:, None]

    x = np.arange(-3.0, 3.0).reshape(2, 3)
    np.testing.assert_allclose(update(torch_ops.xp, torch_ops.to_device(x)).get(), update(np, x))


@pytest.mark.environments("host", "cupy")
def test_other_functions_need_cupy(torch_ops):
    x = torch_ops.to_device(np.array([[3.0, 1.0], [2.0, 5.0]]))
    if mock_torch.mode == "cupy" or os.environ.get("MPIDL_TEST_GPU") == "1":
        np.testing.assert_array_equal(torch_ops.xp.cumsum(x).get(), [3, 4, 6, 11])
        assert float(np.prod(x)) == float(x.prod()) == 30
    else:
        for call in torch_ops.xp.linalg.norm, np.cumsum, lambda array: array.std():
            with raises(BackendError, setting="backend.name", match="CuPy"):
                call(x)
