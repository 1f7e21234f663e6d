"""CuPy views of tensors on NVIDIA GPUs, for code that needs more than `TensorArray` implements.

Such code is a user's optimizer, loss, strategy or compressor, or a CUDA kernel of mpidl. The views
share the memory of the tensors, and CuPy enqueues its work on PyTorch's current stream.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache, partial
from importlib.util import find_spec
from operator import attrgetter
from types import SimpleNamespace
from typing import Any

from mpidl.base.accelerator.gpus import describe_device, device_module
from mpidl.base.accelerator.streams import using_stream
from mpidl.base.extras import advise_gpu_install
from mpidl.errors import BackendError


@cache
def has_cupy_view(device: Any) -> bool:
    """Return whether a `torch.device` is an NVIDIA GPU, and CuPy is installed."""
    is_nvidia = device.type == "cuda" and sys.modules["torch"].version.hip is None
    return is_nvidia and bool(sys.modules.get("cupy") or find_spec("cupy"))


@contextmanager
def cupy_on(device: Any, user: str) -> Iterator[Any]:
    """Yield the module cupy, set to a `torch.device` and to PyTorch's current stream on it.

    Args:
        user: Names the function that needs CuPy, for the error.

    Raises:
        BackendError: The device is not an NVIDIA GPU, or CuPy is not installed.
    """
    if not has_cupy_view(device):
        raise BackendError(
            f"{user} needs CuPy and an NVIDIA GPU, but the arrays are PyTorch tensors on "
            f"{describe_device(device)}",
            setting="backend.name",
            remedy="use PyTorch's functions on `array.tensor`; or on NVIDIA GPUs install CuPy "
            f'({advise_gpu_install()}); or set backend.name = "numpy"',
        )
    import cupy

    stream = device_module(device).current_stream(device)
    with cupy.cuda.Device(device.index), using_stream(cupy_stream(stream)):
        yield cupy


def cupy_stream(stream: Any) -> Any:
    """Return a CUDA stream of PyTorch as a CuPy stream."""
    from cupy import cuda

    if not stream.cuda_stream:
        return cuda.Stream.null
    # Older versions of PyTorch lack the method `__cuda_stream__`.
    handle = SimpleNamespace(__cuda_stream__=lambda: (0, stream.cuda_stream))
    return cuda.Stream.from_external(handle)


def call_cupy(xp: Any, user: str, function: Any, /, *args: Any, **options: Any) -> Any:
    """Call a function with CuPy views of the `TensorArray`s among its arguments.

    Args:
        xp: The `TensorModule` of the arrays.
        user: Names the function, for the error of `cupy_on`.

    Returns:
        The function's result, with `TensorArray`s in place of CuPy arrays.
    """

    def convert(value: Any, change: Callable[[Any], Any], kind: type) -> Any:
        if type(value) in (list, tuple):
            return type(value)(convert(item, change, kind) for item in value)
        return change(value) if isinstance(value, kind) else value

    def wrap(array: Any) -> Any:  # PyTorch has no negative strides
        array = array.copy() if min(array.strides, default=0) < 0 else array
        return xp.ndarray(sys.modules["torch"].from_dlpack(array))

    with cupy_on(xp.device, user) as cupy:
        view = partial(convert, change=lambda a: cupy.from_dlpack(a.tensor), kind=xp.ndarray)
        result = function(*view(args), **{key: view(value) for key, value in options.items()})
        return convert(result, wrap, cupy.ndarray)


class CupyName:
    """A function, class or submodule of CuPy that takes and returns `TensorArray`s.

    Args:
        xp: The `TensorModule` of the arrays.
        name: Its dotted name in the module cupy, such as "linalg.svd" or "ndarray.cumsum".
        value: The object, if `name` does not lead to it, such as a new `RawKernel`.
    """

    def __init__(self, xp: Any, name: str, value: Any = None) -> None:
        self._xp, self._name, self._value = xp, name, value

    def __getattr__(self, name: str) -> CupyName:
        """Return a member."""
        if name.startswith("_"):
            raise AttributeError(name)
        value = None if self._value is None else getattr(self._value, name)
        return CupyName(self._xp, f"{self._name}.{name}", value)

    def __call__(self, *args: Any, **options: Any) -> Any:
        """Call the object; see `call_cupy`."""

        def call(*views: Any, **named: Any) -> Any:
            function = self._value or attrgetter(self._name)(sys.modules["cupy"])
            return function(*views, **named)

        result = call_cupy(self._xp, f"xp.{self._name}", call, *args, **options)
        return CupyName(self._xp, self._name, result) if callable(result) else result
