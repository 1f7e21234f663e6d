"""PyTorch's streams and events with the interface of CuPy's, and one way to enter either stream.

On the device "cpu", work is complete when it is enqueued, and these classes do nothing.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from typing import Any

from mpidl.base.accelerator.gpus import device_module
from mpidl.base.accelerator.process import using_gpu


class TensorEvent:
    """A point in the work of a stream."""

    def __init__(self, device: Any, event: Any) -> None:
        self.device, self.event = device, event

    @property
    def done(self) -> bool:
        """Whether the device has completed the work before the event. Any thread may read it."""
        return self.event is None or bool(self.event.query())

    def synchronize(self) -> None:
        """Block until the device has completed the work before the event."""
        if self.event is not None:
            self.event.synchronize()


class TensorStream:
    """A stream of a device. `using_stream` makes it current.

    Args:
        device: A `torch.device`.
        new: Whether to create a stream, instead of using this thread's current stream.

    Attributes:
        stream: PyTorch's stream, or None on the CPU.
    """

    def __init__(self, device: Any, *, new: bool = False) -> None:
        self.device = device
        self.stream: Any = None
        self._exits: list[Callable[[], None]] = []
        if device.type != "cpu":
            self._module = module = device_module(device)
            self.stream = module.Stream(device) if new else module.current_stream(device.index)

    def __enter__(self) -> None:
        """Make this stream and its device current."""
        if self.stream is not None:
            module = self._module
            index = self.stream.device_index
            if module.current_device() == index:  # PyTorch's context takes as long as an NCCL call
                self._exits.append(partial(module.set_stream, module.current_stream(index)))
                module.set_stream(self.stream)
            else:
                stack = ExitStack()
                stack.enter_context(module.stream(self.stream))
                self._exits.append(stack.close)

    def __exit__(self, *error: Any) -> None:
        """Restore the previous stream and device."""
        if self.stream is not None:
            self._exits.pop()()

    def use(self) -> None:
        """Make this stream and its device current in the calling thread."""
        if self.stream is not None:
            self._module.set_device(self.device)
            self._module.set_stream(self.stream)

    def record(self) -> TensorEvent:
        """Return an event after the work that is enqueued so far."""
        return TensorEvent(self.device, None if self.stream is None else self.stream.record_event())

    def wait_event(self, event: TensorEvent) -> None:
        """Make later work on this stream wait for an event, without blocking the host."""
        if self.stream is not None:
            self.stream.wait_event(event.event)

    def synchronize(self) -> None:
        """Block until the stream's work is complete."""
        if self.stream is not None:
            self.stream.synchronize()

    def is_capturing(self) -> bool:
        """Return whether the current stream is being captured into a CUDA graph."""
        return self.device.type == "cuda" and bool(self._module.is_current_stream_capturing())


@contextmanager
def using_stream(stream: Any) -> Iterator[None]:
    """Make a CuPy stream or a `TensorStream` current, and then restore the previous stream.

    Up to CuPy 14.2, `with stream:` ends on the stream of the enclosing block or on the default
    stream, and so forgets the program's `Stream.use()`. The block is still needed here, so that
    such blocks within it return to `stream`.

    Args:
        stream: None keeps the current stream.
    """
    if stream is None or type(stream) is TensorStream:
        with stream or nullcontext():
            yield
        return
    cuda = sys.modules["cupy"].cuda
    device, previous = cuda.runtime.getDevice(), cuda.get_current_stream()
    try:
        with stream:
            yield
    finally:
        with using_gpu(device):
            previous.use()
