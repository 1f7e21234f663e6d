"""The arguments of collectives as flat host or device arrays, without copies if possible.

Accepts PyTorch tensors and any object that supports DLPack or the buffer protocol: PaddlePaddle,
JAX, CuPy or `array.array`. This module imports PyTorch only if it is given a tensor.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache, partial
from importlib import import_module
from typing import Any

import ml_dtypes
import numpy as np

from mpidl.accelerator.array import TensorArray
from mpidl.accelerator.process import is_cupy
from mpidl.collectives import checks
from mpidl.comm.transport import array_module, is_device
from mpidl.distributed import devices
from mpidl.errors import CollectiveError
from mpidl.patches.devices import copy_each

CPU, PINNED, MANAGED = 1, 3, 13  # DLPack device types that the host can read


@cache
def _converter() -> Any:
    return import_module("mpidl.nn.torch.tensors")


def _nothing() -> None:
    pass


class FlatBuffer:
    """The elements of a NumPy or CuPy array as a flat array that the collectives accept.

    Attributes:
        array: (n,) elements in C order: a view, or a copy if they are non-contiguous or unaligned.
        store: Copies a modified `array` back into the original. It does nothing for a view.
        shape: Shape of the original.
        dtype: Dtype of the original.
    """

    __slots__ = ("array", "dtype", "shape", "store")

    def __init__(self, given: Any) -> None:
        self.shape, self.dtype, dense = given.shape, given.dtype, given
        self.store: Callable[[], None] = _nothing
        if not (given.flags.c_contiguous and getattr(given.flags, "aligned", True)):
            dense = array_module(given).array(given, order="C")
            self.store = partial(given.__setitem__, ..., dense)
        self.array: Any = dense.reshape(-1)


class TensorBuffer(FlatBuffer):
    """A `FlatBuffer` of a dense PyTorch tensor.

    The array of an accelerator tensor is a `TensorArray`.

    Args:
        dtype: Element type of the array. The default views any tensor as bytes.
        load: Whether the array must contain the tensor's values.
        host: Whether the array must be in host memory, even for an accelerator tensor.
    """

    __slots__ = ()

    def __init__(
        self, tensor: Any, dtype: Any = None, *, load: bool = True, host: bool = False
    ) -> None:
        convert = _converter()
        dense = tensor = awaited(tensor)
        self.shape, self.dtype, self.store = tensor.shape, tensor.dtype, _nothing
        if host and not tensor.is_cpu:
            staged = devices.StagedTensor(tensor, load=load)
            dense, self.store = staged.host, staged.store
        elif not tensor.is_contiguous() or tensor.is_conj() or tensor.is_neg():
            dense = tensor.detach().clone(memory_format=sys.modules["torch"].contiguous_format)
            self.store = partial(convert.assign, tensor, dense)
        self.array = convert.flat_view(dense, convert.BYTE if dtype is None else dtype)


def awaited(tensor: Any) -> Any:
    """Wait for an `AsyncCollectiveTensor` and unwrap it; return other tensors unchanged."""
    return tensor.trigger_wait() if hasattr(tensor, "trigger_wait") else tensor


def checked_buffer(
    given: Any, what: str, name: str = "", *, writable: bool = True, booleans: bool = False
) -> FlatBuffer:
    """Validate an argument of a collective, and return its elements.

    Args:
        what: Name of the operation in error messages.
        name: Name of the array in error messages.
        writable: Whether the operation modifies the array in place.
        booleans: Whether to accept booleans as bytes, for an operation that only copies data.

    Raises:
        CollectiveError: The array cannot be sent, or cannot be modified in place.
    """
    if type(given) is np.ndarray or not devices.is_tensor(given):
        array = given if type(given) is np.ndarray else _as_array(given, what, name)
        if writable and not getattr(array.flags, "writeable", True):
            checks.refuse_read_only(what, name)
        buffer = FlatBuffer(array)
    else:
        buffer = _tensor_buffer(given)
    if booleans and buffer.array.dtype == np.bool_:
        buffer.array = buffer.array.view(np.uint8)
    checks.array(buffer.array, what, name, writable=False)
    return buffer


def _tensor_buffer(tensor: Any) -> TensorBuffer:
    with _reading(tensor):
        if tensor.is_meta or tensor.is_nested or tensor.layout is not sys.modules["torch"].strided:
            raise TypeError("it is not a dense tensor with data")
        return TensorBuffer(tensor, _converter().numpy_dtype(tensor.dtype))


@contextmanager
def _reading(given: Any) -> Iterator[None]:
    """Turn the errors of a framework that cannot share its memory into a CollectiveError."""
    try:
        yield
    except (BufferError, RuntimeError, TypeError, ValueError, ImportError) as error:
        raise CollectiveError(
            f"cannot access the memory of a {type(given).__name__}: {error}",
            remedy="pass a dense array of real numbers; or work on a copy and use that: "
            "copy = numpy.array(x)",
        ) from error


def all_reduce_grouped(
    buffers: Sequence[FlatBuffer], reduce: Callable[[Any, list[FlatBuffer]], None]
) -> None:
    """Reduce several buffers with one message for each dtype and device, and store them.

    Args:
        reduce: Takes the concatenation of some buffers, and these buffers. Reduces it in place.
    """
    kinds: dict[Any, list[FlatBuffer]] = {}
    for buffer in buffers:
        device = buffer.array.device if type(buffer.array) is TensorArray else None
        kinds.setdefault((buffer.dtype, device), []).append(buffer)
    for members in kinds.values():
        arrays = [buffer.array for buffer in members]
        if (like := next(filter(is_cupy, arrays), None)) is None:
            fused = array_module(arrays[0]).concatenate(arrays)
        else:  # the list may also have host arrays
            cupy = array_module(like)
            fused = cupy.concatenate([cupy.asarray(array) for array in arrays])
        reduce(fused, members)
        split_into(fused, arrays)
    for buffer in buffers:
        buffer.store()


def split_into(fused: Any, arrays: Sequence[Any]) -> None:
    """Copy the consecutive parts of a flat array into flat arrays; the inverse of concatenation."""
    if type(fused) is TensorArray:
        parts = fused.tensor.split([array.size for array in arrays])
        copy_each([array.tensor for array in arrays], parts)
        return
    end = 0
    on_gpu = is_cupy(fused)
    for array in arrays:
        start, end = end, end + array.size
        part = fused[start:end]
        array[...] = part.get() if on_gpu and not is_cupy(array) else part


def _as_array(given: Any, what: str, name: str) -> Any:
    """Return a zero-copy NumPy or CuPy view of an array of another framework."""
    if not isinstance(given, np.generic | bytes):
        if hasattr(given, "dtype") and hasattr(given, "flags"):  # NumPy and CuPy
            return given
        if hasattr(given, "__dlpack__"):
            with _reading(given):
                return _from_dlpack(given)
        with suppress(TypeError):
            return np.asarray(memoryview(given))
    checks.array(given, what, name)  # raises, because it is no array


def _from_dlpack(given: Any) -> Any:
    """Return a view of a DLPack tensor, detached from autograd."""
    detached = given.detach() if hasattr(given, "detach") else given
    if not str(detached.dtype).endswith("bfloat16"):
        return _imported(detached)
    int16 = getattr(sys.modules[type(given).__module__.partition(".")[0]], "int16", None)
    if int16 is None:  # JAX, whose arrays cannot be changed anyway
        copy = np.array(detached)
        copy.flags.writeable = False
        return copy
    # DLPack has this dtype, but NumPy does not
    return _imported(detached.view(int16)).view(ml_dtypes.bfloat16)


def _imported(given: Any) -> Any:
    on_host = given.__dlpack_device__()[0] in (CPU, PINNED, MANAGED)
    if on_host and not is_device(given):
        return np.from_dlpack(given)
    import cupy

    return cupy.from_dlpack(given)
