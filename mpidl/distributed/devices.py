"""Access to PyTorch tensors on accelerators, in the order of PyTorch's current stream.

CuPy reads CUDA tensors in place. All other accelerator tensors (ROCm, XPU, or CUDA without CuPy)
are staged through pinned host memory. This module imports neither PyTorch nor CuPy unless it is
given such a tensor.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import cache, wraps
from importlib.util import find_spec
from typing import Any, TypeVar, cast

from numpy import ndarray

Function = TypeVar("Function", bound=Callable[..., Any])


def is_tensor(value: Any) -> bool:
    """Return whether `value` is a PyTorch tensor."""
    torch = sys.modules.get("torch")
    return torch is not None and isinstance(value, torch.Tensor)


def is_on_accelerator(value: Any) -> bool:
    """Return whether `value` is a PyTorch tensor in the memory of an accelerator."""
    return is_tensor(value) and not (value.is_cpu or value.is_meta)


def is_read_by_cupy(tensor: Any) -> bool:
    """Return whether CuPy can access an accelerator tensor in place."""
    return bool(tensor.is_cuda) and sys.modules["torch"].version.hip is None and _has_cupy()


@cache
def _has_cupy() -> bool:
    return "cupy" in sys.modules or find_spec("cupy") is not None


def stream_module(tensor: Any) -> Any:
    """Return the PyTorch module that manages the streams of a tensor, such as `torch.cuda`."""
    return getattr(sys.modules["torch"], tensor.device.type)


def stream_of(value: Any) -> AbstractContextManager[None]:
    """Return a context manager in which CuPy enqueues its work on PyTorch's current stream.

    The context has no effect unless `value` is a CUDA tensor that CuPy can access, or a list that
    starts with such a tensor.
    """
    if isinstance(value, list | tuple) and value:
        value = value[0]
    if is_on_accelerator(value) and is_read_by_cupy(value):
        return _shared_stream(value)
    return nullcontext()


@contextmanager
def _shared_stream(tensor: Any) -> Iterator[None]:
    import cupy

    stream = stream_module(tensor).current_stream(tensor.device)
    with cupy.cuda.Device(stream.device_index), _cupy_stream(stream):
        yield


def _cupy_stream(stream: Any) -> Any:
    """Return CuPy's view of a PyTorch stream of the current device."""
    from cupy.cuda import Stream

    return Stream.from_external(_StreamHandle(stream)) if stream.cuda_stream else Stream.null


class _StreamHandle:
    """Wraps a PyTorch stream to provide `__cuda_stream__`, which older PyTorch versions lack."""

    def __init__(self, stream: Any) -> None:
        self.stream = stream

    def __cuda_stream__(self) -> tuple[int, int]:
        return 0, self.stream.cuda_stream


def on_caller_stream(operation: Function) -> Function:
    """Decorate a collective so that CuPy uses PyTorch's current stream if given a CUDA tensor."""

    @wraps(operation)
    def run(*args: Any, **options: Any) -> Any:
        array = args[0] if args else options.get("array", options.get("arrays"))
        if type(array) is ndarray:
            return operation(*args, **options)
        with stream_of(array):
            return operation(*args, **options)

    return cast(Function, run)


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
        self._module = stream_module(tensor)
        self._stream = self._module.current_stream(tensor.device)
        self.host = _pinned_like(tensor)
        if load:
            self._copy(self.host, self._tensor)

    def store(self) -> None:
        """Copy the host values back into the tensor."""
        self._copy(self._tensor, self.host)

    def _copy(self, target: Any, source: Any) -> None:
        with sys.modules["torch"].inference_mode(), self._module.stream(self._stream):
            target.copy_(source, non_blocking=True)
        self._stream.synchronize()


def _pinned_like(tensor: Any) -> Any:
    torch = sys.modules["torch"]
    return torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu", pin_memory=True)
