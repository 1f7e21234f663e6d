"""The functions of CuPy by those of NumPy, queued: shapes and dtypes are known at once, numbers
when the device gets there.
"""

from __future__ import annotations

from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from tests.gpu.mock_cupy import device
from tests.gpu.mock_cupy.counters import counters

_METHODS = (
    "sum mean max min prod any all std var argmax argmin argsort cumsum cumprod clip round repeat "
    "take dot trace conj conjugate nonzero"
)
METHODS = frozenset(_METHODS.split())
_WAITING = {np.nonzero, np.flatnonzero, np.argwhere, np.unique, np.bincount, np.ndarray.nonzero}
_PRODUCTS = {np.matmul, np.dot, np.einsum, np.tensordot, np.ndarray.dot}
_TRANSFORMS = {np.fft.rfft, np.fft.irfft, np.fft.rfftn, np.fft.irfftn}
_CUBLAS = "calling cuBLAS API during stream capture is currently unsupported"
_planned: set[Any] = set()  # transforms by stream, as CuPy 14.3 keeps plans of cuFFT
_known: dict[Any, tuple[tuple[int, ...], np.dtype[Any], str]] = {}


def is_basic(key: Any) -> bool:
    """Whether an index gives a view."""
    if isinstance(key, tuple):
        return all(is_basic(part) for part in key)
    return (
        key is None or key is Ellipsis or isinstance(key, (slice, int, np.integer))
    ) and not isinstance(key, bool)


def keeping_axes(key: Any) -> tuple[Any, ...]:
    """A basic index by which NumPy gives an array also where one element is left."""
    parts = key if isinstance(key, tuple) else (key,)
    return parts if any(part is Ellipsis for part in parts) else (*parts, ...)


def plain(value: Any) -> Any:
    """The memory of device arrays in an argument.

    Raises:
        TypeError: A host array is among them.
        ValueError: An array lies on another device than the current one.
    """
    from tests.gpu.mock_cupy.array import DeviceArray

    if isinstance(value, DeviceArray):
        if value.data.device_id != device.thread.device:
            raise ValueError(
                f"The device where the array resides ({value.data.device_id}) is different from "
                f"the current device ({device.thread.device}). Peer access is unavailable between "
                "these devices."
            )
        return value.raw
    if isinstance(value, np.ndarray):
        raise TypeError(f"Unsupported type {type(value)}")
    if isinstance(value, (list, tuple)):
        return type(value)(plain(part) for part in value)
    return value


def call(function: Any, *args: Any, out: Any = None, **kwargs: Any) -> Any:
    """Queue a function of NumPy on device arrays; returns the array that will have its result."""
    from tests.gpu.mock_cupy.array import DeviceArray

    raw = tuple(plain(arg) for arg in args)
    if function in _WAITING or (function is np.where and len(args) == 1):
        return _after_all(function, raw, kwargs)
    if function in _PRODUCTS:
        if device.queue_of().capture is not None:
            raise NotImplementedError(_CUBLAS)
        counters.products += 1
    else:
        counters.operations += 1
    if function in _TRANSFORMS:
        _plan(function, raw, kwargs)
    shape, dtype, order = _result(function, raw, kwargs)
    if out is None:
        out = DeviceArray(shape, dtype, order=order)
    elif out.shape != shape:
        raise ValueError(f"Output shape mismatch: {out.shape}, expected {shape}")
    target = plain(out)
    if isinstance(function, np.ufunc):
        device.submit(partial(function, *raw, out=target, **kwargs))
    else:
        device.submit(lambda: np.copyto(target, function(*raw, **kwargs), casting="unsafe"))
    return out


def _plan(function: Any, raw: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    """A new plan takes memory and waits for the device, which a capture does not allow."""
    queue = device.queue_of()
    key = queue.pointer, function, _kind(raw, True), _kind(tuple(kwargs.items()), False)
    if key not in _planned:
        device.refuse_capture()
        _planned.add(key)


def _after_all(function: Any, raw: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """The size of the result depends on the numbers: CuPy reads it back."""
    from tests.gpu.mock_cupy.array import from_host

    device.refuse_capture()
    device.wait(device.queue_of(), getattr(function, "__name__", "read"))
    result = function(*raw, **kwargs)
    if isinstance(result, tuple):
        return tuple(from_host(part) for part in result)
    return from_host(result)


def _result(
    function: Any, raw: tuple[Any, ...], kwargs: dict[str, Any]
) -> tuple[tuple[int, ...], np.dtype[Any], str]:
    """Shape, dtype and order of a result: from zeros at the first call of its kind."""
    loose = isinstance(function, np.ufunc)
    key = (function, _kind(raw, loose), _kind(tuple(kwargs.items()), loose))
    found = _known.get(key)
    if found is None:
        with np.errstate(all="ignore"):
            result = np.asarray(function(*_zeros(raw), **kwargs))
        fortran = result.flags.f_contiguous and not result.flags.c_contiguous
        found = _known[key] = result.shape, result.dtype, "F" if fortran else "C"
    return found


def _kind(value: Any, loose: bool) -> Any:
    """What a result's shape and dtype depend on; loose: not on the values of numbers."""
    if isinstance(value, np.ndarray):
        return value.shape, value.dtype, value.strides
    if isinstance(value, (list, tuple)):
        return tuple(_kind(part, loose) for part in value)
    if isinstance(value, (float, np.floating)) or (loose and isinstance(value, (int, np.integer))):
        return type(value)
    if isinstance(value, slice):
        return "slice", value.start, value.stop, value.step
    return value


def _zeros(value: Any) -> Any:
    if isinstance(value, np.ndarray):
        return np.zeros_like(value)
    if isinstance(value, (list, tuple)):
        return type(value)(_zeros(part) for part in value)
    return value


def ufunc(function: np.ufunc, method: str, inputs: Any, kwargs: dict[str, Any]) -> Any:
    """What NumPy hands over for `np.add(device, ...)`, operators and the ufuncs of CuPy."""
    if "where" in kwargs:
        raise TypeError("Wrong arguments {'where'}")
    out = kwargs.pop("out", None)
    out = out[0] if isinstance(out, tuple) else out
    if out is None and len(inputs) > function.nin and method == "__call__":
        inputs, out = inputs[:-1], inputs[-1]
    if method == "__call__":
        return call(function, *inputs, out=out, **kwargs)
    if method == "at":
        target, *rest = (plain(part) for part in inputs)
        counters.operations += 1
        device.submit(lambda: function.at(target, *rest))
        return None
    return call(getattr(function, method), *inputs, out=out, **kwargs)


def _on_device(key: Any) -> Any:
    """Index arrays of the host are copied to the device, as CuPy does."""
    from tests.gpu.mock_cupy.array import from_host

    if isinstance(key, tuple):
        return tuple(_on_device(part) for part in key)
    return from_host(key) if isinstance(key, (list, np.ndarray)) else key


def pick(array: Any, key: Any) -> Any:
    """`array[key]` with arrays in the key."""
    key = _on_device(key)
    parts = key if isinstance(key, tuple) else (key,)
    if any(getattr(part, "dtype", None) == np.bool_ for part in parts):
        return _after_all(np.ndarray.__getitem__, (plain(array), plain(key)), {})
    return call(np.ndarray.__getitem__, array, key)


def put(array: Any, key: Any, value: Any) -> None:
    """`array[key] = value`."""
    target = plain(array)
    if not is_basic(key):
        places, values = plain(_on_device(key)), plain(_on_device(value))
        counters.operations += 1
        device.submit(lambda: target.__setitem__(places, values))
        return
    if key is not Ellipsis:
        target = target[keeping_axes(key)]
    if isinstance(value, np.ndarray):
        if value.ndim:
            raise ValueError("non-scalar numpy.ndarray cannot be used for fill")
        value = value[()]
    source = plain(value)
    if isinstance(source, np.ndarray):
        if _same(source, target):
            return
        np.broadcast_shapes(source.shape, target.shape)
        if source.dtype == target.dtype and source.strides == target.strides:
            counters.copies += 1
        else:
            counters.operations += 1
    else:
        source = np.asarray(source).astype(target.dtype)
        counters.operations += 1
    device.submit(partial(np.copyto, target, source, casting="unsafe"))


def _same(one: NDArray[Any], other: NDArray[Any]) -> bool:
    return (
        one.ctypes.data == other.ctypes.data
        and one.shape == other.shape
        and one.strides == other.strides
        and one.dtype == other.dtype
    )
