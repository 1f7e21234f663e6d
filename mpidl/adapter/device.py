"""The PyTorch device of a backend, zero-copy array exchange, and seeding of global generators."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

import numpy as np
import torch

from mpidl.backend import Array, Ops
from mpidl.base.accelerator.array import TensorArray
from mpidl.base.accelerator.gpus import device_module, explain_missing_gpu, generator_of
from mpidl.base.patches.replace import FLATTEN_RNN
from mpidl.base.usercode.generators import Seeding as Seeding

PRECISIONS = {"float16": torch.float16, "bfloat16": torch.bfloat16}


def _keep_weights(layer: torch.nn.RNNBase) -> None:
    """Do nothing, in place of `flatten_parameters`."""


class TorchDevice:
    """The CPU as a PyTorch device. Its arrays are NumPy arrays.

    Attributes:
        kind: The PyTorch device type.
    """

    kind = "cpu"

    @property
    def generators(self) -> tuple[Any, ...]:
        """Return the global random generators that a module on this device uses."""
        return (torch.default_generator,)

    def working(self) -> AbstractContextManager[None]:
        """Return a context in which PyTorch uses the same stream as mpidl's backend."""
        return nullcontext()

    def autocast(self, precision: str, *, is_sharded: bool = False) -> AbstractContextManager[None]:
        """Return the context of a forward pass for a value of `train.precision`.

        Args:
            is_sharded: The weights are gathered on demand, so a GPU must not cache their casts.
        """
        if precision not in PRECISIONS:
            return nullcontext()
        caches = False if is_sharded and self.kind != "cpu" else None
        context: AbstractContextManager[None]
        context = torch.autocast(self.kind, PRECISIONS[precision], cache_enabled=caches)
        return context

    def keeping_weights(self) -> AbstractContextManager[None]:
        """Return a context in which recurrent layers do not move their weights into a new block.

        cuDNN then makes such a block itself, for one call and without changing the parameters.
        """
        return nullcontext() if self.kind == "cpu" else FLATTEN_RNN.replaced(_keep_weights)

    def tensor(self, array: Array) -> Any:
        """Return a tensor that shares the memory of an array."""
        # Tensors are always writable, so a read-only array is copied.
        return torch.from_numpy(array if array.flags.writeable else array.copy())

    def array(self, tensor: Any) -> Array:
        """Return an array that shares the memory of a tensor."""
        array: Array = tensor.numpy()
        return array

    def send(self, tensor: Any, *, copy: bool = False) -> Any:
        """Return a tensor of a batch on this device. Call this inside `working`."""
        return tensor.to(self.kind, copy=copy)

    def seeded(self, *key: int, exact: bool = False) -> Seeding:
        """Return a context manager that seeds the global RNGs with a hash of the integers `key`."""
        return Seeding(self.generators, seed_of(key), exact=exact)


class _TensorDevice(TorchDevice):
    """The device of the PyTorch backend, whose arrays are `TensorArray`s."""

    def __init__(self, ops: Any, device: Any) -> None:
        self._ops, self._device, self.kind = ops, device, device.type

    @property
    def generators(self) -> tuple[Any, ...]:
        """Return the CPU and GPU generators, since a module may draw from both."""
        return tuple(dict.fromkeys((torch.default_generator, generator_of(self._device))))

    @contextmanager
    def working(self) -> Iterator[None]:
        """Make this GPU current, and run backward passes in the calling thread.

        Hooks send gradients, and the right to call MPI is tied to the calling thread.
        """
        is_cpu = self.kind == "cpu"
        current = nullcontext() if is_cpu else device_module(self.kind).device(self._device.index)
        with current, torch.autograd.set_multithreading_enabled(False):
            yield

    def tensor(self, array: Any) -> Any:
        # With a version counter of its own: the flat buffer's counts the writes to all its parts.
        return array.tensor.data

    def array(self, tensor: Any) -> Any:
        return TensorArray(tensor.detach())

    def send(self, tensor: Any, *, copy: bool = False) -> Any:
        is_plain = type(tensor) is torch.Tensor and tensor.layout == torch.strided
        if self.kind != "cpu" and is_plain and tensor.is_cpu and not tensor.is_nested:
            return self._ops.send_ahead(tensor)
        return super().send(tensor, copy=copy)


class _CupyDevice(_TensorDevice):
    """The GPU of a built-in model whose loss or teacher is written in PyTorch."""

    @contextmanager
    def working(self) -> Iterator[None]:
        """Also make PyTorch enqueue its work on CuPy's current stream."""
        pointer = self._ops.xp.cuda.get_current_stream().ptr
        stream = torch.cuda.default_stream(self._device)  # `ExternalStream(0)` would be a new one
        stream = torch.cuda.ExternalStream(pointer, self._device) if pointer else stream
        with super().working(), torch.cuda.stream(stream):
            yield

    def tensor(self, array: Any) -> Any:
        return torch.from_dlpack(array)

    def array(self, tensor: Any) -> Any:
        return self._ops.xp.from_dlpack(tensor)

    send = TorchDevice.send


def seed_of(key: Sequence[int]) -> int:
    """Hash a key of integers to a 63-bit seed."""
    words = []  # NumPy splits a list of integers into the same words, but far more slowly
    for number in key:
        high, low = divmod(number & (2**64 - 1), 2**32)
        words += [low, high] if high else [low]
    low, high = np.random.SeedSequence(np.array(words, np.uint32)).generate_state(2).tolist()
    return int(high << 32 | low) >> 1


PROCESSORS = TorchDevice()


def device_of(ops: Ops) -> TorchDevice:
    """Return the PyTorch device on which the arrays of a backend are stored.

    Raises:
        BackendError: The backend uses a GPU that PyTorch cannot use.
    """
    if ops.xp is np:
        return PROCESSORS
    device: Any = getattr(ops, "device", None)
    if ops.name == "torch":
        return _TensorDevice(ops, device)
    if not torch.cuda.is_available():
        raise explain_missing_gpu().replace(setting="backend.name")
    return _CupyDevice(ops, torch.device("cuda", device))


def follow_threads() -> None:
    """Set PyTorch's thread count to the rank's, which NumPy's BLAS already uses."""
    from threadpoolctl import threadpool_info

    pools = [pool for pool in threadpool_info() if pool["user_api"] == "blas"]
    if pools and torch.get_num_threads() != pools[0]["num_threads"]:
        torch.set_num_threads(pools[0]["num_threads"])
