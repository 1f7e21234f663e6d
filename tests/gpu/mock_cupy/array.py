"""`cupy.ndarray` over host memory: what NumPy would convert silently is refused, as CuPy does."""

from __future__ import annotations

from functools import partial
from typing import Any

import numpy as np
from numpy.lib.mixins import NDArrayOperatorsMixin
from numpy.typing import NDArray

from tests.gpu.mock_cupy import device, functions, memory
from tests.gpu.mock_cupy.counters import counters
from tests.gpu.mock_cupy.pinned import is_pinned
from tests.gpu.mock_cupy.settings import settings
from tests.gpu.mock_cupy.streams import Device

IMPLICIT = (
    "Implicit conversion to a NumPy array is not allowed. "
    "Please use `.get()` to construct a NumPy array explicitly."
)


class Flags:
    """What CuPy says of the memory of an array."""

    def __init__(self, view: NDArray[Any]) -> None:
        self.c_contiguous, self.f_contiguous = view.flags.c_contiguous, view.flags.f_contiguous
        self.fnc = view.flags.fnc


class DeviceArray(NDArrayOperatorsMixin):
    """An array on a device.

    Attributes:
        raw: The memory, for work that runs in the order of a stream.
        data: The address; holds the block.
        base: The array that this is a view of, or None.
    """

    __slots__ = ("__weakref__", "base", "data", "raw")

    def __init__(
        self,
        shape: Any,
        dtype: Any = float,
        memptr: memory.MemoryPointer | None = None,
        strides: Any = None,
        order: Any = "C",
    ) -> None:
        extents = (int(shape),) if np.isscalar(shape) else tuple(int(extent) for extent in shape)
        kind = np.dtype(dtype)
        if kind.hasobject or kind.kind in "USMm" or kind.char in "gG":
            raise ValueError(f"Unsupported dtype {kind}")
        size = int(np.prod(extents, dtype=object)) * kind.itemsize
        self.data = memory.allocate(size) if memptr is None else memptr
        raw = memory.host_bytes(self.data, size)
        self.raw: NDArray[Any] = np.ndarray(extents, kind, raw, strides=strides, order=order)
        self.base: DeviceArray | None = None
        if memptr is None and size:
            device.submit(partial(raw.fill, 255))

    def _part(self, view: NDArray[Any]) -> DeviceArray:
        """Another view of the same memory."""
        made = DeviceArray.__new__(DeviceArray)
        made.raw, made.data = view, self.data
        made.base = self if self.base is None else self.base
        if view.size and view.ctypes.data != self.data.ptr:
            made.data = self.data + (int(view.ctypes.data) - self.data.ptr)
        return made

    # What is known without the device
    shape = property(lambda self: self.raw.shape)
    strides = property(lambda self: self.raw.strides)
    dtype = property(lambda self: self.raw.dtype)
    ndim = property(lambda self: self.raw.ndim)
    size = property(lambda self: self.raw.size)
    itemsize = property(lambda self: self.raw.itemsize)
    nbytes = property(lambda self: self.raw.nbytes)
    flags = property(lambda self: Flags(self.raw))
    device = property(lambda self: Device(self.data.device_id))
    T = property(lambda self: self._part(self.raw.T))
    real = property(lambda self: self._part(self.raw.real))
    imag = property(lambda self: self._part(self.raw.imag))

    @property
    def __cuda_array_interface__(self) -> dict[str, Any]:
        return {
            "shape": self.raw.shape,
            "typestr": self.raw.dtype.str,
            "descr": self.raw.dtype.descr,
            "data": (int(self.raw.ctypes.data), False),
            "strides": None if self.raw.flags.c_contiguous else self.raw.strides,
            "stream": device.queue_of().pointer or 1,
            "version": 3,
        }

    def __dlpack_device__(self) -> tuple[int, int]:
        return self.raw.__dlpack_device__()

    @property
    def __dlpack__(self) -> Any:
        """Fail as CUDA IPC does between isolated tasks. mpi4py looks for this method first."""
        if not settings.isolated:
            raise AttributeError("__dlpack__")

        def fail(**options: Any) -> None:
            raise RuntimeError("cuIpcOpenMemHandle failed: MPI cannot read another task's device")

        return fail

    def __array__(self, *args: object, **kwargs: object) -> Any:
        raise TypeError(IMPLICIT)

    def __len__(self) -> int:
        return len(self.raw)

    def __iter__(self) -> Any:
        return (self[index] for index in range(len(self.raw)))

    # Views
    def reshape(self, *shape: Any, order: str = "C") -> DeviceArray:
        reshaped = self.raw.reshape(*shape, order=order)  # type: ignore[call-overload]
        if np.shares_memory(reshaped, self.raw) or not self.raw.size:
            return self._part(reshaped)
        return functions.call(np.reshape, self, reshaped.shape)  # type: ignore[no-any-return]

    def ravel(self, order: str = "C") -> DeviceArray:
        return self.reshape(-1)

    def flatten(self, order: str = "C") -> DeviceArray:
        return self.copy().reshape(-1)

    def view(self, dtype: Any) -> DeviceArray:
        return self._part(self.raw.view(dtype))

    def transpose(self, *axes: Any) -> DeviceArray:
        return self._part(self.raw.transpose(*axes))

    def swapaxes(self, one: int, other: int) -> DeviceArray:
        return self._part(self.raw.swapaxes(one, other))

    def squeeze(self, axis: Any = None) -> DeviceArray:
        return self._part(self.raw.squeeze(axis))

    def diagonal(self, *args: Any) -> DeviceArray:
        return self._part(self.raw.diagonal(*args))

    def __getitem__(self, key: Any) -> DeviceArray:
        if functions.is_basic(key):
            return self._part(self.raw[functions.keeping_axes(key)])
        return functions.pick(self, key)

    # Work on the device
    def __setitem__(self, key: Any, value: Any) -> None:
        functions.put(self, key, value)

    def __array_ufunc__(self, ufunc: Any, method: str, *inputs: Any, **kwargs: Any) -> Any:
        return functions.ufunc(ufunc, method, inputs, kwargs)

    def __array_function__(self, function: Any, types: Any, args: Any, kwargs: Any) -> Any:
        import cupy

        own = getattr(cupy, function.__name__, None)
        return NotImplemented if own is None else own(*args, **kwargs)

    def astype(self, dtype: Any, copy: bool = True, **kwargs: Any) -> DeviceArray:
        if not copy and self.raw.dtype == np.dtype(dtype):
            return self
        return functions.call(np.ndarray.astype, self, np.dtype(dtype))  # type: ignore[no-any-return]

    def copy(self, order: str = "C") -> DeviceArray:
        return functions.call(np.ndarray.copy, self, order)  # type: ignore[no-any-return]

    def fill(self, value: Any) -> None:
        self[...] = value

    def __getattr__(self, name: str) -> Any:
        if name not in functions.METHODS:
            raise AttributeError(f"'cupy.ndarray' object has no attribute {name!r}")
        return partial(functions.call, getattr(np.ndarray, name), self)

    # Copies between host and device
    def _here(self) -> None:
        if self.data.device_id != device.current_device():
            raise ValueError(
                f"an array of device {self.data.device_id} is copied while device "
                f"{device.current_device()} is current"
            )

    def get(
        self, stream: Any = None, order: str = "C", out: Any = None, blocking: bool = True
    ) -> NDArray[Any]:
        """A copy on the host; waits for it unless told otherwise and `out` is pinned."""
        self._here()
        if out is None:
            out = np.empty(self.shape, self.dtype)
        elif out.dtype != self.dtype or out.shape != self.shape:
            raise TypeError(f"{out.dtype} {out.shape} cannot be obtained from {self.dtype}")
        queue = device.queue_of(stream)
        if queue.capture is not None:
            raise RuntimeError("the current stream is capturing, so D2H transfers are disallowed")
        counters.to_host += 1
        device.submit(partial(np.copyto, out, self.raw), stream)
        if blocking or not is_pinned(out):
            device.wait(queue, "get")
        result: NDArray[Any] = out
        return result

    def set(self, arr: Any, stream: Any = None) -> None:
        """Copy from the host: pinned memory is read when the copy runs."""
        self._here()
        if not isinstance(arr, np.ndarray):
            raise TypeError("Only numpy.ndarray can be set to cupy.ndarray")
        if arr.dtype != self.dtype:
            raise TypeError(f"{arr.dtype} array cannot be set to {self.dtype} array")
        if arr.shape != self.shape:
            raise ValueError(f"Shape mismatch. Old shape: {self.shape}, new shape: {arr.shape}")
        if not (self.raw.flags.c_contiguous or self.raw.flags.f_contiguous):
            raise RuntimeError("Cannot set to non-contiguous array")
        if device.queue_of(stream).capture is not None:
            raise RuntimeError("the current stream is capturing, so H2D transfers are disallowed")
        counters.to_device += 1
        direct = arr.flags.c_contiguous and is_pinned(arr)
        source = _address(arr) if direct else arr.copy()
        device.submit(partial(np.copyto, self.raw, source), stream)

    def item(self) -> Any:
        return self.get().item()

    def tolist(self) -> Any:
        return self.get().tolist()

    def __bool__(self) -> bool:
        if self.size > 1:
            raise ValueError("The truth value of an array with more than one element is ambiguous.")
        return bool(self.get())

    def __float__(self) -> float:
        return float(self.get())

    def __int__(self) -> int:
        return int(self.get())

    def __complex__(self) -> complex:
        return complex(self.get())

    def __repr__(self) -> str:
        return repr(self.get())

    def __format__(self, spec: str) -> str:
        return format(self.get(), spec)

    def __deepcopy__(self, memo: Any) -> DeviceArray:
        return self.copy()

    def __reduce__(self) -> Any:
        return from_host, (self.get(),)


def _address(host: NDArray[Any]) -> NDArray[Any]:
    """The same memory by its address, which does not keep it."""
    import ctypes

    raw = (ctypes.c_char * host.nbytes).from_address(int(host.ctypes.data))
    return np.ndarray(host.shape, host.dtype, raw)


def from_host(host: Any, dtype: Any = None, copy: bool = False, **kwargs: Any) -> DeviceArray:
    """`cupy.asarray` and `cupy.array`."""
    if isinstance(host, DeviceArray) and host.data.device_id != device.current_device():
        with host.device:  # CuPy copies it to the current device
            host = host.get()
    if isinstance(host, DeviceArray):
        if kwargs.get("order") == "C" and not host.flags.c_contiguous:
            host = host.copy()
        return host.astype(host.dtype if dtype is None else dtype, copy=copy)
    if isinstance(host, (list, tuple)) and any(isinstance(part, DeviceArray) for part in host):
        return functions.call(np.stack, list(host))  # type: ignore[no-any-return]
    plain = np.asarray(host, dtype)
    plain = np.asarray(plain, plain.dtype.type)  # in the native byte order
    keeps_order = plain.flags.fnc and kwargs.get("order") != "C"
    made = DeviceArray(plain.shape, plain.dtype, order="F" if keeps_order else "C")
    if plain.ndim:
        made.set(plain)
    else:
        made.fill(plain[()])
    return made


def to_host(array: Any, stream: Any = None, order: str = "C", out: Any = None) -> NDArray[Any]:
    """`cupy.asnumpy`."""
    if isinstance(array, DeviceArray):
        return array.get(stream, order, out)
    return np.array(array)
