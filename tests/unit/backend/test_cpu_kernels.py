"""The C kernels that have no NumPy twin, against the general path on generated shapes."""

import numpy as np
import pytest

from mpidl.backend import kernels
from mpidl.backend.contract.conv import ConvGeometry
from mpidl.backend.host_memory import CACHE_LINE, HostPool
from mpidl.backend.numpy_ops import NumpyOps
from tests.unit.backend.drawn_operations import (
    OPERATIONS,
    check_operation,
    draw_geometry,
)
from tests.unit.backend.exact_activations import KINDS, check_activation

pytestmark = [
    pytest.mark.skipif(not kernels.supported_levels(), reason="needs the C kernels"),
    pytest.mark.ci,
]


def select_level(level, monkeypatch):
    monkeypatch.setenv("MPIDL_CPU_LEVEL", level)
    if not kernels.supported_levels():
        pytest.skip(f"this processor cannot run level {level}, or it was not built")
    monkeypatch.setattr(kernels, "load_library", kernels.load_library.__wrapped__)


@pytest.mark.parametrize("kind", KINDS)
def test_float64_activations(kind):
    check_activation(NumpyOps(), kind)


@pytest.mark.slow
@pytest.mark.parametrize("level", ["v2", "v3", "v4"])
@pytest.mark.parametrize("kind", KINDS)
def test_float64_activations_of_every_instruction_set(kind, level, monkeypatch):
    select_level(level, monkeypatch)
    check_activation(NumpyOps(), kind, count=200_000)


@pytest.mark.slow("deep_convolution", "narrow_groups")
@pytest.mark.parametrize("name", OPERATIONS)
def test_results_equal_those_of_the_general_path(name):
    for seed in range(6):
        check_operation(NumpyOps(), name, (np.float32, np.float64)[seed % 2], seed)


@pytest.mark.slow
@pytest.mark.parametrize("level", ["v2", "v3", "v4"])
@pytest.mark.parametrize("name", OPERATIONS)
def test_every_instruction_set(name, level, monkeypatch):
    select_level(level, monkeypatch)
    for seed in range(10, 22):
        check_operation(NumpyOps(), name, (np.float32, np.float32, np.float64)[seed % 3], seed)


@pytest.mark.parametrize("channels", [(3, 20, 1), (40, 40, 1), (1, 1, 40), (4, 4, 9)])
def test_the_output_of_a_sample_does_not_depend_on_its_batch(channels, rng):
    ops = NumpyOps()
    for _ in range(6):
        g = draw_geometry(rng, *channels, strides=(1, 1, 1, 2))
        x = rng.standard_normal((5, *g.size, g.in_channels), np.float32)
        w = rng.standard_normal((*g.kernel, channels[0], g.out_channels), np.float32)
        batch, alone = (np.empty((n, *g.out_size, g.out_channels), np.float32) for n in (5, 1))
        ops.conv_forward(x, w, None, batch, g)
        ops.conv_forward(x[3:4], w, None, alone, g)
        np.testing.assert_array_equal(alone, batch[3:4])


@pytest.mark.core
def test_nan_stays_in_its_group_and_sample():
    g = ConvGeometry((1, 6, 6), 24, 24, (1, 3, 3), pad=(0, 1, 1), groups=8)
    x, y = np.ones((2, 2, 6, 6, 24), np.float32)
    x[1, 2, 2, 4] = np.nan
    NumpyOps().conv_forward(x, np.ones((3, 3, 3, 24), np.float32), None, y, g, relu=True)
    expected = np.zeros(y.shape, bool)
    expected[1, 1:4, 1:4, 3:6] = True
    np.testing.assert_array_equal(np.isnan(y), expected)


@pytest.mark.parametrize("size", [(1, 1, 258), (40, 12, 12)])
def test_later_time_steps_change_no_bit_of_earlier_outputs(size, rng):
    kernel, time = (1, 1, 3) if size[0] == 1 else (3, 3, 3), 3 if size[0] == 1 else 1
    g = ConvGeometry(size, 64, 64, kernel)
    x, w = (rng.standard_normal(s, np.float32) for s in ((1, *size, 64), (*kernel, 64, 64)))
    before, after = np.empty((2, 1, *g.out_size, 64), np.float32)
    NumpyOps().conv_forward(x, w, None, before, g)
    x.swapaxes(0, time)[20:] = np.nan
    NumpyOps().conv_forward(x, w, None, after, g)
    np.testing.assert_array_equal(*(y.swapaxes(0, time)[:18] for y in (before, after)))


@pytest.mark.core
def test_tanh_is_accurate_and_reaches_its_limits():
    x = np.r_[np.linspace(-12, 12, 100_000), np.geomspace(1e-30, 1, 100), np.inf].astype(np.float32)
    y = np.empty_like(x)
    NumpyOps().act_forward(x, y, "tanh")
    np.testing.assert_allclose(y, np.tanh(x.astype(np.float64)), rtol=6e-7)
    assert y[0] == y.min() == -1 and y[-1] == y.max() == 1


@pytest.mark.core
def test_the_pool_reuses_memory_only_after_its_last_view_is_gone():
    pool, shape = HostPool(), (300, 100)
    first = pool.borrow(shape, np.float32)
    address, view = first.ctypes.data, first.T[5:].view(np.int32)
    assert address % CACHE_LINE == 0
    del first
    second = pool.borrow(shape, np.float32)
    assert not np.shares_memory(second, view)
    del view
    assert pool.borrow((200, 100), np.float32).ctypes.data == address


@pytest.mark.core
@pytest.mark.parametrize("kind", ["gelu", "gelu_tanh", "silu", "tanh", "sigmoid"])
def test_activations_do_not_depend_on_where_threads_split_an_array(kind, rng):
    ops = NumpyOps()
    x = 3 * rng.standard_normal(256, np.float32)
    results = np.empty((2, 2, len(x)), np.float32)
    for (y, dx), step in zip(results, (1, len(x)), strict=True):
        for part in (slice(low, low + step) for low in range(0, len(x), step)):
            ops.act_forward(x[part], y[part], kind)
            ops.act_backward(x[part], x[part], y[part], dx[part], kind)
    np.testing.assert_array_equal(*results)


@pytest.mark.parametrize(("channels", "kernel", "pad"), [(3, 10, 0), (30, 3, 1), (260, 1, 0)])
def test_wide_strided_convolutions(channels, kernel, pad, rng):
    g = ConvGeometry((1, 21, 24), channels, 200, (1, kernel, kernel), (1, 2, 3), (0, pad, pad))
    x = rng.standard_normal((7, 21, 24, channels))
    w = rng.standard_normal((kernel, kernel, channels, 200))
    dy = rng.standard_normal((7, *g.out_size[1:], 200))
    results = []
    for ops in (NumpyOps(2), NumpyOps(use_c=False)):
        y, dx, dw = (np.full_like(array, np.nan) for array in (dy, x, w))
        ops.conv_forward(x, w, None, y, g)
        ops.conv_backward_input(dy, w, dx, g)
        ops.conv_backward_weights(x, dy, dw, None, g)
        results.append(np.concatenate([y, dx, dw], axis=None))
    np.testing.assert_allclose(*results, atol=1e-9, equal_nan=False)


@pytest.mark.parametrize("count", [5, (4 << 20) + 5])
def test_assign_writes_exactly_its_array(count):
    ops = NumpyOps(3)
    memory = np.full(count + 2, -1, np.float32)
    for source in (np.arange(count, dtype=np.float32), 0):
        ops.assign(memory[1:-1], source)
        assert (memory[1:-1] == source).all() and memory[0] == memory[-1] == -1
