"""The PyTorch device of a backend, zero-copy array exchange, and seeding of global generators."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import numpy as np
import torch

from mpidl.backend import Array, Ops
from mpidl.usercode.generators import Seeding as Seeding


class TorchDevice:
    """The CPU as a PyTorch device. `TorchGpu` overrides it for GPUs.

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

    def tensor(self, array: Array) -> Any:
        """Return a tensor that shares the memory of an array."""
        # Tensors are always writable, so a read-only array is copied.
        return torch.from_numpy(array if array.flags.writeable else array.copy())

    def array(self, tensor: Any) -> Array:
        """Return an array that shares the memory of a tensor."""
        array: Array = tensor.numpy()
        return array

    def seeded(self, *key: int, exact: bool = False) -> Seeding:
        """Return a context manager that seeds the global RNGs with a hash of the integers `key`."""
        return Seeding(self.generators, seed_of(key), exact=exact)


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
    from mpidl.nn.torch.cuda import open_gpu

    return open_gpu()
