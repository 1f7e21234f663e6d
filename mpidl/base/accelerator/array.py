"""A PyTorch tensor with the interface of a CuPy array, for flat buffers and collectives.

Code that is written for NumPy and CuPy arrays thus runs on any device of PyTorch. The part of the
interface that mpidl uses is implemented in PyTorch. The rest runs on CuPy views (`cupy_view`).
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from functools import cache, partial
from operator import attrgetter
from types import SimpleNamespace
from typing import Any

import ml_dtypes
import numpy as np
from numpy.lib.mixins import NDArrayOperatorsMixin
from numpy.typing import DTypeLike, NDArray

from mpidl.base.accelerator.cupy_view import CupyName
from mpidl.base.accelerator.streams import using_stream

_PLAIN = frozenset({int, slice, type(...)})  # indices that need no conversion
_UFUNCS = {"equal": "eq", "power": "pow", "invert": "bitwise_not"}  # PyTorch's other names


@cache
def numpy_dtype(dtype: Any) -> np.dtype[Any]:
    """Return the NumPy or ml_dtypes equivalent of a PyTorch dtype, or raise TypeError."""
    return np.dtype(str(dtype).removeprefix("torch."))


def _find_torch_dtype(dtype: Any) -> Any:
    """Return the PyTorch equivalent of a NumPy or ml_dtypes dtype."""
    return getattr(sys.modules["torch"], np.dtype(dtype).name)


torch_dtype: Callable[[Any], Any] = cache(_find_torch_dtype)


def _host_tensor(host: NDArray[Any]) -> Any:
    """Return a CPU tensor that shares the memory of a writable, contiguous array."""
    torch = sys.modules["torch"]
    if host.dtype == ml_dtypes.bfloat16:
        return torch.from_numpy(host.view(np.int16)).view(torch.bfloat16)
    return torch.from_numpy(host)


class TensorArray(NDArrayOperatorsMixin):
    """A tensor on any device, with NumPy's dtypes, indexing, operators and ufuncs.

    Attributes:
        tensor: The tensor, which must not require a gradient.
    """

    __slots__ = ("tensor",)

    def __init__(self, tensor: Any) -> None:
        self.tensor = tensor

    device = property(attrgetter("tensor.device"))  # unlike a lambda, this is no Python call
    dtype = property(lambda self: numpy_dtype(self.tensor.dtype))
    shape = property(lambda self: tuple(self.tensor.shape))
    strides = property(lambda self: tuple(n * self.itemsize for n in self.tensor.stride()))
    ndim = property(attrgetter("tensor.ndim"))
    size = property(lambda self: self.tensor.numel())
    itemsize = property(attrgetter("tensor.itemsize"))
    nbytes = property(attrgetter("tensor.nbytes"))
    flags = property(lambda self: SimpleNamespace(c_contiguous=self.tensor.is_contiguous()))
    real = property(lambda self: TensorArray(self.tensor.real))
    T = property(lambda self: self.transpose())

    def __getattr__(self, name: str) -> Any:
        """Return a method of CuPy's arrays that has no implementation here."""
        if name.startswith("_") or not callable(getattr(np.ndarray, name, None)):
            raise AttributeError(f"an array of the PyTorch backend has no attribute {name!r}")

        def call(view: Any, *args: Any, **options: Any) -> Any:
            return getattr(view, name)(*args, **options)

        return partial(CupyName(tensor_module(self.device), f"ndarray.{name}", call), self)

    def __array__(self, *args: Any, **options: Any) -> Any:
        """Reject an implicit copy to the host, as CuPy does."""
        raise TypeError("cannot convert a device array to NumPy implicitly; call its method get")

    def __array_function__(self, function: Any, types: Any, args: Any, options: Any) -> Any:
        """Run the function of `TensorModule` that has the name of a NumPy function."""
        name = f"{function.__module__}.{function.__name__}".partition(".")[2]
        return attrgetter(name)(tensor_module(self.device))(*args, **options)

    def __len__(self) -> int:
        """Return the length of the first axis."""
        return len(self.tensor)

    def __bool__(self) -> bool:
        """Return the truth of the only element. This waits for the device, as `float` does."""
        return bool(self.tensor)

    def __int__(self) -> int:
        """Return the only element."""
        return int(self.tensor.item())

    def __float__(self) -> float:
        """Return the only element."""
        return float(self.tensor)

    def __getitem__(self, index: Any) -> TensorArray:
        """Return a view, or a copy if the index is an array."""
        if type(index) not in _PLAIN:
            index = self._operand(index)
        return TensorArray(self.tensor[index])

    def __setitem__(self, index: Any, value: Any) -> None:
        """Assign a number, a host array or a `TensorArray`."""
        if type(index) not in _PLAIN:
            index = self._operand(index)
        value = self._operand(value)
        if isinstance(value, (int, float)) and isinstance(index, (int, slice)):
            self.tensor[index].fill_(value)  # the assignment of one element would wait
        else:
            self.tensor[index] = value

    def _operand(self, value: Any) -> Any:
        """Convert an argument of a NumPy function to one of a PyTorch function."""
        if isinstance(value, TensorArray):
            return value.tensor
        if type(value) is tuple:
            return tuple(map(self._operand, value))
        if isinstance(value, np.ndarray):
            return tensor_module(self.device).asarray(value).tensor
        return value.item() if isinstance(value, np.generic) else value

    def __array_ufunc__(self, ufunc: Any, method: str, *inputs: Any, **options: Any) -> Any:
        """Run PyTorch's function with the name of a NumPy ufunc."""
        torch = sys.modules["torch"]
        function = getattr(torch, _UFUNCS.get(ufunc.__name__, ufunc.__name__), None)
        if method != "__call__" or function is None or options.keys() - {"out", "casting"}:
            options |= {"out": options["out"][0]} if "out" in options else {}
            name = f"{ufunc.__name__}.{method}".removesuffix(".__call__")
            return CupyName(tensor_module(self.device), name)(*inputs, **options)
        if scalar := next(
            (value.dtype for value in inputs if isinstance(value, np.floating)), None
        ):
            dtype = np.promote_types(self.dtype, scalar)  # PyTorch ignores the dtype of a scalar
            inputs = tuple(self.astype(dtype, copy=False) if x is self else x for x in inputs)
        operands = [self._operand(value) for value in inputs]
        needs_tensors = ufunc in (np.minimum, np.maximum)
        for index, operand in enumerate(operands):
            if not torch.is_tensor(operand) and (needs_tensors or not index):
                dtype = torch.result_type(self.tensor, operand)
                operands[index] = torch.full((), operand, dtype=dtype, device=self.device)
        if "out" not in options:
            return TensorArray(function(*operands))
        function(*operands, out=options["out"][0].tensor)
        return options["out"][0]

    def __dlpack__(self, **options: Any) -> Any:
        """Export the memory, for CuPy and GPU-aware MPI."""
        return self.tensor.__dlpack__(**options)

    def __dlpack_device__(self) -> Any:
        """Return the device in DLPack's terms."""
        return self.tensor.__dlpack_device__()

    def reshape(self, *shape: Any) -> TensorArray:
        """Return the elements in another shape, as a view if possible."""
        return TensorArray(self.tensor.reshape(*shape))

    def transpose(self, *axes: Any) -> TensorArray:
        """Return a view with the axes in another order; by default, reversed."""
        return TensorArray(self.tensor.permute(*axes or [tuple(reversed(range(self.ndim)))]))

    def ravel(self) -> TensorArray:
        """Return the elements as a contiguous vector, as a view if possible."""
        return TensorArray(self.tensor.ravel())

    def view(self, dtype: DTypeLike) -> TensorArray:
        """Return a view of the same bytes with another dtype."""
        if not self.size:  # PyTorch checks the strides of an empty tensor too
            return tensor_module(self.device).empty(self.shape, dtype)
        return TensorArray(self.tensor.view(torch_dtype(dtype)))

    def astype(self, dtype: DTypeLike, *, copy: bool = True) -> TensorArray:
        """Convert to another dtype."""
        return TensorArray(self.tensor.to(torch_dtype(dtype), copy=copy))

    def copy(self) -> TensorArray:
        """Return a contiguous copy."""
        return TensorArray(self.tensor.clone(memory_format=sys.modules["torch"].contiguous_format))

    def fill(self, value: Any) -> None:
        """Set all elements to a number."""
        self.tensor.fill_(self._operand(value))

    def sum(self, axis: Any = None, dtype: Any = None, *, keepdims: bool = False) -> TensorArray:
        """Return the sum over some axes, or over all."""
        dtype = None if dtype is None else torch_dtype(dtype)
        return TensorArray(self.tensor.sum(axis, keepdims, dtype=dtype))

    def mean(self, axis: Any = None, dtype: Any = None, *, keepdims: bool = False) -> TensorArray:
        """Return the mean over some axes, or over all."""
        total = self.sum(axis, dtype, keepdims=keepdims)
        return TensorArray(total.tensor / (self.size / max(total.size, 1)))

    def argmax(self, axis: Any = None) -> TensorArray:
        """Return the index of the first maximum along an axis, or of the flat array."""
        return TensorArray(self.tensor.argmax(axis))

    def item(self) -> Any:
        """Return the only element as a Python number."""
        return self.tensor.item()

    def all(self) -> TensorArray:
        """Return whether all elements are nonzero."""
        return TensorArray(self.tensor.all())

    def min(self, axis: Any = None) -> TensorArray:
        """Return the minimum over some axes, or over all."""
        return TensorArray(self.tensor.amin(() if axis is None else axis))

    def max(self, axis: Any = None) -> TensorArray:
        """Return the maximum over some axes, or over all."""
        return TensorArray(self.tensor.amax(() if axis is None else axis))

    def any(self) -> TensorArray:
        """Return whether any element is nonzero."""
        return TensorArray(self.tensor.any())

    def get(self, stream: Any = None, out: Any = None, *, blocking: bool = True) -> NDArray[Any]:
        """Copy the elements to a host array, which must be pinned unless the copy is blocking."""
        host: NDArray[Any] = np.empty(self.shape, self.dtype) if out is None else out
        with using_stream(stream):
            _host_tensor(host).copy_(self.tensor, non_blocking=not blocking)
        return host

    def set(self, host: NDArray[Any], stream: Any = None) -> None:
        """Copy a host array into this array. A pinned one must stay unchanged until it is read."""
        with using_stream(stream):
            self.tensor.copy_(_host_tensor(np.require(host, None, ["C", "W"])), non_blocking=True)


class TensorModule:
    """The functions of the modules numpy and cupy, for `TensorArray`s on one device.

    NumPy's ufuncs and dtypes are available by their names.

    Args:
        device: A `torch.device`.
    """

    ndarray = TensorArray

    def __init__(self, device: Any) -> None:
        self.device, self._torch = device, sys.modules["torch"]

    def __getattr__(self, name: str) -> Any:
        """Return a ufunc, scalar type or constant of NumPy, a reduction, or a name of CuPy."""
        if name.startswith("_"):
            raise AttributeError(name)
        if name in ("sum", "mean", "min", "max", "argmax", "any", "all", "reshape", "ravel"):
            return getattr(TensorArray, name)
        value = getattr(np, name, self)
        if isinstance(value, np.ufunc | float | None) or value in np.sctypeDict.values():
            return value
        return CupyName(self, name)

    def _create(self, function: Callable[..., Any], shape: Any, dtype: Any) -> TensorArray:
        shape = tuple(shape) if isinstance(shape, Sequence) else (int(shape),)
        with self._torch.inference_mode(False):  # or it could only be changed in that mode
            return TensorArray(function(shape, dtype=torch_dtype(dtype), device=self.device))

    def empty(self, shape: Any, dtype: DTypeLike = np.float64) -> TensorArray:
        """Return an uninitialized array."""
        return self._create(self._torch.empty, shape, dtype)

    def zeros(self, shape: Any, dtype: DTypeLike = np.float64) -> TensorArray:
        """Return an array of zeros."""
        return self._create(self._torch.zeros, shape, dtype)

    def full(self, shape: Any, value: Any, dtype: DTypeLike | None = None) -> TensorArray:
        """Return an array whose elements are all `value`."""
        array = self.empty(shape, np.result_type(value) if dtype is None else dtype)
        array.fill(value)
        return array

    def arange(self, *bounds: int) -> TensorArray:
        """Return a range of integers."""
        return TensorArray(self._torch.arange(*bounds, device=self.device))

    def empty_like(self, like: Any) -> TensorArray:
        """Return an uninitialized array with the shape and dtype of another."""
        return self.empty(like.shape, like.dtype)

    def zeros_like(self, like: Any) -> TensorArray:
        """Return zeros with the shape and dtype of another array."""
        return self.zeros(like.shape, like.dtype)

    def empty_pinned(self, shape: tuple[int, ...], dtype: DTypeLike) -> NDArray[Any]:
        """Return an uninitialized host array that the device can copy asynchronously.

        The caller must keep the array until the copies are complete.
        """
        nbytes = int(np.prod(shape)) * np.dtype(dtype).itemsize
        return np.ndarray(shape, dtype, self.pinned_tensor((nbytes,), np.uint8).numpy())

    def pinned_tensor(self, shape: tuple[int, ...], dtype: DTypeLike) -> Any:
        """Return an uninitialized host tensor that the device can copy asynchronously."""
        pinned = self.device.type != "cpu"
        return self._torch.empty(shape, dtype=torch_dtype(dtype), device="cpu", pin_memory=pinned)

    def asarray(self, values: Any, dtype: DTypeLike | None = None) -> TensorArray:
        """Return a `TensorArray` unchanged if possible, and copy host values to the device."""
        if isinstance(values, TensorArray):
            return values if dtype is None else values.astype(dtype, copy=False)
        host = _host_tensor(np.require(np.asarray(values, dtype), None, ["C", "W"]))
        return TensorArray(host.to(self.device, copy=True))

    def ascontiguousarray(self, values: Any, dtype: DTypeLike | None = None) -> TensorArray:
        """Return a C-contiguous array, which is a copy only if necessary."""
        return TensorArray(self.asarray(values, dtype).tensor.contiguous())

    def concatenate(self, arrays: Sequence[TensorArray], axis: int = 0) -> TensorArray:
        """Join arrays along an axis."""
        return TensorArray(self._torch.cat([array.tensor for array in arrays], axis))

    def where(self, condition: TensorArray, x: Any, y: Any) -> TensorArray:
        """Return the elements of `x` for which `condition` is true, and otherwise those of `y`."""
        return TensorArray(self._torch.where(condition.tensor, *condition._operand((x, y))))

    def bincount(self, x: TensorArray, minlength: int = 0) -> TensorArray:
        """Count the occurrences of each non-negative integer."""
        counts = self.zeros(max(minlength, int(x.max()) + 1 if x.size else 0), np.int64)
        # Unlike `torch.bincount`, this is also allowed with deterministic algorithms.
        counts.tensor.index_add_(0, x.tensor, self._torch.ones_like(x.tensor))
        return counts

    def clip(self, x: TensorArray, low: Any, high: Any, out: Any = None) -> TensorArray:
        """Limit the elements to a range."""
        return TensorArray(self._torch.clamp(*x._operand((x, low, high)), out=x._operand(out)))

    def roll(self, x: TensorArray, shift: int, axis: int) -> TensorArray:
        """Shift the elements cyclically along an axis."""
        return TensorArray(x.tensor.roll(shift, axis))

    def moveaxis(self, x: TensorArray, source: int, destination: int) -> TensorArray:
        """Return a view with one axis in another position."""
        return TensorArray(x.tensor.movedim(source, destination))


tensor_module = cache(TensorModule)
