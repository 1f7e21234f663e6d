"""The arguments of collectives as flat host or device arrays, without copies if possible.

Accepts PyTorch tensors and any object that supports DLPack or the buffer protocol: PaddlePaddle,
JAX, CuPy or `array.array`. This module imports PyTorch only if it is given a tensor.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache, partial
from types import ModuleType
from typing import Any

import ml_dtypes
import numpy as np

from mpidl.base.accelerator.array import numpy_dtype
from mpidl.base.accelerator.streams import TensorStream, using_stream
from mpidl.collectives import checks
from mpidl.comm.transport import MAX_PINNED, array_module, is_device
from mpidl.errors import CollectiveError

CPU, PINNED, MANAGED = 1, 3, 13  # DLPack device types that the host can read


@cache
def _converter() -> ModuleType:
    from mpidl.base.accelerator import tensors

    return tensors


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
            staged = StagedTensor(tensor, load=load)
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
    if type(given) is np.ndarray or not is_tensor(given):
        array = given if type(given) is np.ndarray else _as_array(given, what, name)
        if writable and not getattr(array.flags, "writeable", True):
            checks.refuse_read_only(what, name)
        buffer = FlatBuffer(array)
    else:
        if writable:
            mark_overwritten(given)
        buffer = _tensor_buffer(given)
    if booleans and buffer.array.dtype == np.bool_:
        buffer.array = buffer.array.view(np.uint8)
    checks.array(buffer.array, what, name, writable=False)
    return buffer


def mark_overwritten(tensor: Any) -> None:
    """Make autograd raise an error if a backward pass needs the present values of a tensor.

    Collectives write through raw memory, which autograd does not notice.
    """
    if not tensor.is_inference():
        sys.modules["torch"].autograd.graph.increment_version(tensor)


def is_contiguous_array(given: object) -> bool:
    """Return whether `given` is an aligned array in C order, and no tensor or strided view."""
    flags = getattr(given, "flags", None)
    return bool(getattr(flags, "c_contiguous", False) and getattr(flags, "aligned", True))


def open_flat(
    given: Any, what: str, name: str = "", *, writable: bool = True, booleans: bool = False
) -> tuple[Any, Callable[[], None]]:
    """Return `array` and `store` of `checked_buffer`, with less work for a contiguous array."""
    if is_contiguous_array(given) and not (booleans and has_booleans(given)):
        return checks.flatten(given, what, name, writable=writable), _nothing
    buffer = checked_buffer(given, what, name, writable=writable, booleans=booleans)
    return buffer.array, buffer.store


def has_booleans(given: object) -> bool:
    """Return whether `given` is a NumPy or CuPy array of booleans."""
    return getattr(getattr(given, "dtype", None), "kind", "") == "b"


def is_copy(store: Callable[[], None]) -> bool:
    """Return whether the flat array that came with `store` is a copy of the original."""
    return store is not _nothing


def _tensor_buffer(tensor: Any) -> TensorBuffer:
    with _reading(tensor):
        if tensor.is_meta or tensor.is_nested or tensor.layout is not sys.modules["torch"].strided:
            raise TypeError("it is not a dense tensor with data")
        return TensorBuffer(tensor, numpy_dtype(tensor.dtype))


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


def is_tensor(value: Any) -> bool:
    """Return whether `value` is a PyTorch tensor."""
    torch = sys.modules.get("torch")
    return torch is not None and isinstance(value, torch.Tensor)


class StagedTensor:
    """A copy of an accelerator tensor in pinned host memory.

    The constructor copies the tensor to the host, and `store` copies it back. Both block, and use
    the stream that was current at construction. Any thread may call `store`.

    Args:
        tensor: Dense accelerator tensor.
        load: Whether to copy the tensor's values to the host.

    Attributes:
        host: Contiguous host tensor with the same shape and dtype.
    """

    def __init__(self, tensor: Any, *, load: bool = True) -> None:
        self._tensor = tensor.detach()
        self._stream = TensorStream(tensor.device)
        self.host = _host_like(tensor)
        if load:
            self._copy(self.host, self._tensor)

    def store(self) -> None:
        """Copy the host values back into the tensor."""
        self._copy(self._tensor, self.host)

    def _copy(self, target: Any, source: Any) -> None:
        with sys.modules["torch"].inference_mode(), using_stream(self._stream):
            target.copy_(source, non_blocking=True)
        self._stream.synchronize()


def _host_like(tensor: Any) -> Any:
    torch = sys.modules["torch"]
    is_small = tensor.nbytes <= MAX_PINNED
    return torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu", pin_memory=is_small)
