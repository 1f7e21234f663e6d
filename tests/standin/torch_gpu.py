"""PyTorch on the stand-in's devices: `mpidl.nn.torch.cuda`, whose tensors are on processors.

They view the memory of device arrays, as by DLPack. PyTorch does its work at once. So all that was
queued before runs first, and what is queued meanwhile runs in the order of the calls, as on one
stream.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch

from mpidl.nn.torch.device import TorchDevice
from tests.standin import device, memory, placement
from tests.standin.array import DeviceArray
from tests.standin.settings import settings

_from_numpy = torch._C._VariableFunctions.from_numpy  # `placing_tensors` replaces the public name


class Held(np.ndarray):  # type: ignore[type-arg]
    """Memory of a device array, which lives as long as a tensor on it."""

    owner: DeviceArray


class Lent:
    """Memory of a tensor as a block of a device."""

    chunk = None

    def __init__(self, tensor: Any, number: int) -> None:
        self.tensor, self.ptr, self.device_id = tensor, tensor.data_ptr(), number

    def __del__(self) -> None:
        """PyTorch gives the memory to later work of the stream, and to no earlier one."""
        device.push(device.queue_of(), lambda tensor=self.tensor: None, ())  # type: ignore[misc]


class TorchGpu(TorchDevice):
    """The current device of the stand-in."""

    def __init__(self) -> None:
        self.kind = "cuda" if placement.is_active() else "cpu"

    @contextmanager
    def working(self) -> Iterator[None]:
        """In the order of the current stream."""
        device.refuse_capture()
        queue = device.queue_of()
        device.advance(queue, queue.issued)
        late, settings.late = settings.late, 0
        try:
            yield
        finally:
            settings.late = late

    def tensor(self, array: Any) -> Any:
        assert isinstance(array, DeviceArray), "PyTorch would take host memory for a GPU's"
        held = array.raw.view(Held)
        held.owner = array
        return placement.place(_from_numpy(held), on_gpu=True)

    def array(self, tensor: Any) -> Any:
        assert not settings.late, "a tensor is read outside the order of the stream"
        made = DeviceArray.__new__(DeviceArray)
        is_on_host = self.kind == "cuda" and placement.is_on_gpu(tensor) is False
        assert not is_on_host, "CuPy cannot wrap a host tensor"
        with torch._C.DisableTorchFunction():
            # Unlike `Tensor.numpy`, DLPack leaves the storage resizable, which ZeRO 3 needs.
            made.raw, made.base = np.from_dlpack(tensor), None
        lent: Any = Lent(tensor, device.current_device())
        made.data = memory.MemoryPointer(lent, 0)
        return made


def open_gpu() -> TorchGpu:
    """See `mpidl.nn.torch.cuda`."""
    return TorchGpu()
