"""The modules `cupy` and `cupyx` without a GPU: drives `cupy_ops` end to end, as strictly as a
device.

What CuPy refuses is refused, and what it does later is done later; see `device`, `memory`, `array`,
`capture`. It behaves like CuPy 14.2, the oldest version that the extras admit.
Settings: `settings`.
"""

from __future__ import annotations

import os
import sys
import types
from functools import partial
from typing import Any

import numpy as np

from tests.gpu.mock_cupy import cublas, cublaslt, device, functions, memory, nccl, pinned, streams
from tests.gpu.mock_cupy.array import DeviceArray, from_host, to_host
from tests.gpu.mock_cupy.compiler import require_compiler
from tests.gpu.mock_cupy.errors import CUDADriverError, CUDARuntimeError
from tests.gpu.mock_cupy.kernels import CompileException, RawModule
from tests.gpu.mock_cupy.settings import settings

_UFUNCS = (
    "add subtract multiply divide true_divide floor_divide power negative absolute sqrt square exp "
    "log log1p expm1 log2 tanh maximum minimum isfinite isnan isinf greater greater_equal less "
    "less_equal equal not_equal logical_and logical_or logical_not logaddexp sign sin cos rint "
    "bitwise_and bitwise_or remainder conjugate reciprocal floor ceil invert"
)
_QUEUED = (
    "where concatenate stack argsort argmax argmin sum mean max min prod any all std var cumsum "
    "take_along_axis take repeat tile clip sort count_nonzero einsum dot tensordot flatnonzero "
    "nonzero unique bincount isclose allclose array_equal roll pad diff triu tril outer nan_to_num"
)
_VIEWS = "broadcast_to moveaxis swapaxes expand_dims squeeze transpose atleast_1d flip"


class Ufunc:
    """An element-wise function of CuPy: host arrays are refused."""

    def __init__(self, name: str) -> None:
        self.__name__ = name
        self._plain: np.ufunc = getattr(np, name)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return functions.ufunc(self._plain, "__call__", args, kwargs)

    def __getattr__(self, method: str) -> Any:
        if method not in ("reduce", "accumulate", "outer", "at"):
            raise AttributeError(method)
        return lambda *args, **kwargs: functions.ufunc(self._plain, method, args, kwargs)


def _filled(value: Any) -> Any:
    def make(shape: Any, dtype: Any = float, order: str = "C") -> DeviceArray:
        array = DeviceArray(shape, dtype, order=order)
        array.fill(value)
        return array

    return make


def _like(make: Any) -> Any:
    def create(array: DeviceArray, dtype: Any = None, shape: Any = None) -> Any:
        return make(array.shape if shape is None else shape, dtype or array.dtype)

    return create


def _view(name: str) -> Any:
    function = getattr(np, name)

    def view(array: DeviceArray, *args: Any, **kwargs: Any) -> DeviceArray:
        raw = function(array.raw, *args, **kwargs)
        raw.flags.writeable = True  # CuPy has no read-only arrays
        return array._part(raw)

    return view


def _contiguous(array: Any, dtype: Any = None) -> DeviceArray:
    array = from_host(array, dtype)
    return array if array.flags.c_contiguous else array.copy()


def _full(shape: Any, value: Any, dtype: Any = None) -> DeviceArray:
    made: DeviceArray = _filled(value)(shape, np.asarray(value).dtype if dtype is None else dtype)
    return made


def _properties(number: int) -> dict[str, Any]:
    major, minor = divmod(round(settings.capability * 10), 10)
    return {
        "name": b"stand-in",
        "uuid": b"",  # CuPy 14.2 truncates it at a zero byte, and any byte may be zero
        "major": major,
        "minor": minor,
        "totalGlobalMem": settings.memory,
        "multiProcessorCount": 132,
    }


def _runtime() -> types.ModuleType:
    runtime = types.ModuleType("cupy.cuda.runtime")
    parts = {
        "getDeviceCount": lambda: settings.devices,
        "getDeviceProperties": _properties,
        "getDevice": device.current_device,
        "setDevice": device.use_device,
        "deviceSynchronize": lambda: device.wait_for_device(device.current_device()),
        "memGetInfo": lambda: streams.Device().mem_info,
        "eventQuery": lambda event: 0 if event.done else 600,
        "driverGetVersion": lambda: 12080,
        "runtimeGetVersion": lambda: 12080,
        "CUDARuntimeError": CUDARuntimeError,
        "streamCaptureModeRelaxed": 2,
    }
    vars(runtime).update(parts)
    return runtime


def _cuda() -> types.ModuleType:
    cuda = types.ModuleType("cupy.cuda")
    parts = {
        "Device": streams.Device,
        "Event": streams.Event,
        "Stream": streams.Stream,
        "get_current_stream": streams.get_current_stream,
        "get_elapsed_time": streams.elapsed,
        "Memory": memory.check_room,
        "MemoryPool": memory.MemoryPool,
        "MemoryPointer": memory.MemoryPointer,
        "OutOfMemoryError": memory.OutOfMemoryError,
        "using_allocator": memory.using_allocator,
        "alloc": memory.allocate,
        "memory": memory,
        "runtime": _runtime(),
        "driver": types.SimpleNamespace(
            CUDADriverError=CUDADriverError, ctxGetCurrent=lambda: int(device.thread.has_context)
        ),
        "nvrtc": types.SimpleNamespace(getVersion=lambda: (12, 8)),
        "cufft": types.SimpleNamespace(getVersion=lambda: 11303),
        "cublas": cublas.module,
        "nccl": nccl.make(),
        "device": types.SimpleNamespace(get_cublas_handle=cublas.get_cublas_handle),
        "compiler": types.SimpleNamespace(CompileException=CompileException),
        "is_available": lambda: settings.devices > 0,
    }
    vars(cuda).update(parts)
    return cuda


def make() -> tuple[types.ModuleType, types.ModuleType]:
    """The modules `cupy` and `cupyx`."""
    cupy, cupyx = types.ModuleType("cupy"), types.ModuleType("cupyx")
    parts: dict[str, Any] = {name: Ufunc(name) for name in _UFUNCS.split()}
    parts |= {name: partial(functions.call, getattr(np, name)) for name in _QUEUED.split()}
    parts |= {name: _view(name) for name in _VIEWS.split()}
    zeros, ones = _filled(0), _filled(1)
    fft = {
        name: partial(functions.call, getattr(np.fft, name))
        for name in ("rfft", "irfft", "rfftn", "irfftn")
    }
    parts |= {
        "__version__": "14.2.0+stand.in",
        "ndarray": DeviceArray,
        "array": partial(from_host, copy=True),
        "asarray": from_host,
        "asnumpy": to_host,
        "ascontiguousarray": _contiguous,
        "empty": DeviceArray,
        "zeros": zeros,
        "ones": ones,
        "full": _full,
        "empty_like": _like(DeviceArray),
        "zeros_like": _like(zeros),
        "ones_like": _like(ones),
        "arange": partial(functions.call, np.arange),
        "matmul": partial(functions.call, np.matmul),
        "abs": parts["absolute"],
        "fft": types.SimpleNamespace(**fft),
        "RawModule": RawModule,
        "cuda": _cuda(),
        "get_default_memory_pool": lambda: memory.default,
    }
    for name in ("float16", "float32", "float64", "int32", "int64", "uint8", "bool_", "newaxis"):
        parts[name] = getattr(np, name)
    vars(cupy).update(parts)
    vars(cupyx).update(empty_pinned=pinned.empty_pinned)
    return cupy, cupyx


def install() -> None:
    """Put the stand-in where `import cupy` finds it."""
    if os.environ.get("MPIDL_TEST_GPU") == "1":
        import pytest

        pytest.skip("needs the stand-in, and a GPU is here")
    # In every call, because an earlier test may have restored the environment
    os.environ.setdefault("MPIDL_GPU_TRIALS", "off")  # tests/unit/backend/test_prove.py has them
    if getattr(sys.modules.get("cupy"), "ndarray", None) is DeviceArray:
        return
    require_compiler()
    cupy, cupyx = make()
    sys.modules.update({"cupy": cupy, "cupyx": cupyx, "cupy.cuda": cupy.cuda})
    for name in ("runtime", "nccl"):
        sys.modules[f"cupy.cuda.{name}"] = getattr(cupy.cuda, name)
    from mpidl.backend.cuda.matmul import cublaslt as binding

    binding.open_library = cublaslt.Library
