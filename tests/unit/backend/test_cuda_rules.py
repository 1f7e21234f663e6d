"""What CUDA and CuPy refuse. On the stand-in, and on a real GPU with MPIDL_TEST_GPU=1: so both are
known to be as strict.
"""

from __future__ import annotations

import os
import threading
from typing import Any

import numpy as np
import pytest

REAL = os.environ.get("MPIDL_TEST_GPU") == "1"
ADD = """
extern "C" __global__ void add(float *data, float number, int n) {
    if (threadIdx.x < n) data[threadIdx.x] += number;
}
"""


@pytest.fixture
def cp() -> Any:
    """CuPy, or the stand-in."""
    if not REAL:
        from tests.gpu.mock_cupy import fake_cupy

        fake_cupy.install()
    return pytest.importorskip("cupy")


def test_device_arrays_do_not_become_host_arrays_unnoticed(cp: Any) -> None:
    array, host = cp.arange(4), np.arange(4)
    assert not isinstance(array, np.ndarray)
    with pytest.raises(TypeError, match="Implicit conversion"):
        np.asarray(array)
    with pytest.raises(TypeError):
        host[...] = array
    for mix in (lambda: array + host, lambda: host + array, lambda: cp.add(array, host)):
        with pytest.raises(TypeError, match="Unsupported type"):
            mix()
    with pytest.raises(ValueError, match="fill"):
        array[...] = host


@pytest.mark.ci
def test_numbers_for_kernels_are_packed(cp: Any) -> None:
    kernel, data = cp.RawModule(code=ADD).get_function("add"), cp.zeros(4, np.float32)
    kernel((1,), (4,), (data, np.float32(1), np.int32(3)))
    kernel((1,), (4,), (data, np.array(2, np.float32), np.int32(4)))
    np.testing.assert_array_equal(data.get(), [3, 3, 3, 2])
    with pytest.raises(TypeError, match="size one"):
        kernel((1,), (4,), (np.zeros(4, np.float32), np.float32(1), np.int32(3)))


def test_products_are_not_captured(cp: Any) -> None:
    factor, stream = cp.ones((4, 4), np.float32), cp.cuda.Stream(non_blocking=True)
    cp.matmul(factor, factor)
    with stream:
        stream.begin_capture()
        try:
            with pytest.raises(NotImplementedError, match=r"cuBLAS.*capture"):
                cp.matmul(factor, factor)
        finally:
            stream.end_capture()


def test_nothing_waits_within_a_capture(cp: Any) -> None:
    x, stream = cp.zeros(4, np.float32), cp.cuda.Stream(non_blocking=True)
    cp.cuda.Device().synchronize()
    with stream:
        stream.begin_capture()
        for copy in (x.get, lambda: x.set(np.ones(4, np.float32)), lambda: cp.asarray(np.ones(4))):
            with pytest.raises(RuntimeError, match="capturing"):
                copy()
        x += 1
        graph = stream.end_capture()
        graph.launch()
        graph.launch()
        stream.synchronize()
    np.testing.assert_array_equal(x.get(), 2)


def test_a_capture_that_waited_is_lost_and_has_to_be_ended(cp: Any) -> None:
    x, stream = cp.zeros(4, np.float32), cp.cuda.Stream(non_blocking=True)
    cp.cuda.Device().synchronize()
    with stream:
        stream.begin_capture()
        with pytest.raises(RuntimeError, match="cudaErrorStreamCaptureUnsupported"):
            stream.synchronize()
        with pytest.raises(RuntimeError, match="previous error during capture"):
            x += 1
        with pytest.raises(RuntimeError, match="cudaErrorStreamCaptureInvalidated"):
            stream.end_capture()
        x += 1
        stream.synchronize()
    np.testing.assert_array_equal(x.get(), 1)


def test_streams_join_a_capture_by_events_and_must_come_back(cp: Any) -> None:
    x = cp.zeros(4, np.float32)
    main, side = (cp.cuda.Stream(non_blocking=True) for _ in range(2))
    cp.cuda.Device().synchronize()

    def branch(*, back: bool) -> Any:
        with main:
            main.begin_capture()
            side.wait_event(main.record())
            with side:
                x[...] = 3
            if back:
                main.wait_event(side.record())
            return main.end_capture()

    graph = branch(back=True)
    assert not side.is_capturing()
    graph.launch(main)
    main.synchronize()
    np.testing.assert_array_equal(x.get(), 3)
    with pytest.raises(RuntimeError, match="cudaErrorStreamCaptureUnjoined"):
        branch(back=False)


def test_the_null_stream_is_not_captured(cp: Any) -> None:
    with pytest.raises(RuntimeError, match=r"capture.*default"):
        cp.cuda.Stream.null.begin_capture()


def test_a_thread_begins_on_device_0(cp: Any) -> None:
    found = []
    thread = threading.Thread(target=lambda: found.append(cp.cuda.Device().id))
    with cp.cuda.Device(cp.cuda.runtime.getDeviceCount() - 1):
        thread.start()
        thread.join()
    assert found == [0]


def test_unknown_devices_are_refused(cp: Any) -> None:
    with pytest.raises(RuntimeError, match="cudaErrorInvalidDevice"):
        cp.cuda.Device(cp.cuda.runtime.getDeviceCount() + 100).use()


@pytest.mark.parametrize("kinds", ["ffd", "edf", "ddf", "fde"])
def test_products_of_mixed_types_are_refused(cp: Any, kinds: str) -> None:
    """A float32 result of float64 factors would need a conversion that cuBLAS does not make."""
    from cupy.cuda import cublas

    numbers = {"f": 0, "d": 1, "e": 2}
    a, b, c = (cp.zeros((2, 2), kind) for kind in kinds)
    one = np.ones(1, np.float32)
    with pytest.raises(RuntimeError, match="CUBLAS_STATUS_NOT_SUPPORTED"):
        cublas.gemmEx(
            cp.cuda.device.get_cublas_handle(),
            *(cublas.CUBLAS_OP_N, cublas.CUBLAS_OP_N, 2, 2, 2, one.ctypes.data),
            *(a.data.ptr, numbers[kinds[0]], 2, b.data.ptr, numbers[kinds[1]], 2),
            *(one.ctypes.data, c.data.ptr, numbers[kinds[2]], 2),
            *(cublas.CUBLAS_COMPUTE_32F, cublas.CUBLAS_GEMM_DEFAULT),
        )
