"""The C kernels compile for aarch64 without warnings, and agree with NumPy under qemu-user.

The emulator does not reproduce the memory ordering of ARM processors, and runs one thread here.
"""

from __future__ import annotations

import shutil

import numpy as np
import pytest

from mpidl import nn
from mpidl.backend.self_test_inputs import CASES
from mpidl.backend.self_test_inputs.compare import try_kernel
from mpidl.backend.signature import C
from mpidl.backend.table import KERNELS
from mpidl.train.step import dense_passes
from mpidl.train.step.passes import MicroBatchRunner
from tests.arm.emulated import COMPILER, EMULATOR, EmulatedOps
from tests.unit.backend.drawn_operations import OPERATIONS, check_operation
from tests.unit.backend.exact_activations import KINDS, check_activation

pytestmark = [
    pytest.mark.arm,
    pytest.mark.timeout(900),
    pytest.mark.needs("arm"),
    pytest.mark.slow,
]
DRAWS = [(0, 3, 1, 0), (1, 1, 1, 1), (17, 33, 3, 2), (70, 64, 5, 3)]  # three sizes and a seed


@pytest.fixture(scope="module")
def arm(tmp_path_factory):
    if missing := [tool for tool in (COMPILER, EMULATOR) if not shutil.which(tool)]:
        pytest.skip(f"needs {' and '.join(missing)}: scripts/setup.sh arm")
    ops = EmulatedOps(tmp_path_factory.mktemp("aarch64"))
    yield ops
    ops.close()


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize("name", sorted(name for name in CASES if C in KERNELS[name].backends))
def test_kernel_agrees_with_numpy(arm, name, dtype):
    before = arm.calls
    for draw in DRAWS:
        assert try_kernel(arm, name, dtype, draw) <= 1, draw
    assert arm.calls == before + len(DRAWS)


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize("transposed", ["", "a", "b"])
@pytest.mark.parametrize(("m", "n", "k"), [(1, 1, 1), (7, 5, 3), (33, 70, 129), (130, 17, 600)])
def test_matmul_agrees_with_numpy(arm, dtype, transposed, m, n, k):
    rng = np.random.default_rng(0)
    a, b, bias = (rng.normal(size=shape).astype(dtype) for shape in ((m, k), (k, n), (n,)))
    a = np.asfortranarray(a) if transposed == "a" else a
    b = np.asfortranarray(b) if transposed == "b" else b
    out, before = np.empty((m, n), dtype), arm.calls
    arm.matmul(a, b, out, bias, relu=True)
    expected = np.maximum(a.astype(np.float64) @ b + bias, 0)
    np.testing.assert_allclose(out, expected, atol=3e-4 if dtype == np.float32 else 1e-10)
    assert arm.calls == before + 1


@pytest.mark.parametrize("kind", KINDS)
def test_float64_activations(arm, kind):
    before = arm.calls
    check_activation(arm, kind)
    assert arm.calls > before


@pytest.mark.parametrize("name", OPERATIONS)
def test_kernels_without_a_numpy_twin_agree_with_the_general_path(arm, name):
    before = arm.calls
    for seed in range(8):
        check_operation(arm, name, (np.float32, np.float64)[seed % 2], seed)
    assert arm.calls > before


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize("activation", ["relu", "silu", "gelu"])
def test_dense_passes_have_the_bits_of_the_layers(arm, activation, dtype, rng, monkeypatch):
    monkeypatch.setattr(dense_passes, "NumpyOps", EmulatedOps)
    model = nn.Model([nn.Dense(21, activation=activation), nn.Dense(5)], (7,), arm, dtype=dtype)
    runner = MicroBatchRunner(model, nn.MSELoss(arm), graphs=True)
    x, targets = (rng.normal(size=(600, size)).astype(dtype) for size in (7, 5))
    expected = runner.run(x, targets, 600, None).total, model.parameters.gradients.copy()
    model.parameters.gradients[...] = 0
    calls = arm.calls
    total = runner.run(x, targets, 600, None).total
    assert arm.calls == calls + 1
    np.testing.assert_equal((total, model.parameters.gradients), expected)
