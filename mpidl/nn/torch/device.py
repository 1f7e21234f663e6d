"""The PyTorch device of a backend, zero-copy array exchange, and seeding of global generators."""

from __future__ import annotations

import random
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any, ClassVar

import numpy as np
import torch

from mpidl.backend import Array, Ops

_NUMPY: Any = np.random  # its type stubs omit the functions that exchange the bit generator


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


class Seeding:
    """A context manager that seeds the global generators of PyTorch, NumPy and `random`.

    On exit, the generators are restored to their earlier states.

    Args:
        generators: The global generators of PyTorch.
        exact: Also save and restore the extra normal sample that NumPy caches. This requires
            reading NumPy's full state, which takes as long as a small forward pass. Forward and
            backward passes therefore only swap NumPy's bit generator.
        python: Also seed Python's `random`, which accounts for most of the overhead.
    """

    _unused: ClassVar[list[Any]] = []  # bit generators, which are slow to construct

    def __init__(
        self, generators: Sequence[Any], seed: int, *, exact: bool = False, python: bool = True
    ) -> None:
        self._generators = generators
        self.seed = seed
        self._exact = exact
        self._includes_python = python

    def following(self, *, python: bool = True) -> Seeding:
        """Return a new `Seeding` with another seed, for example for the backward pass."""
        return Seeding(self._generators, self.seed ^ 0x5DEECE66D, python=python)

    def __enter__(self) -> None:
        self._torch = [generator.get_state() for generator in self._generators]
        if self._includes_python:
            self._python = random.getstate()
            random.seed(self.seed)
        self._legacy = np.random.get_state(legacy=False) if self._exact else None  # noqa: NPY002
        self._numpy = _NUMPY.get_bit_generator()
        self._seeded_bits = self._unused.pop() if self._unused else np.random.MT19937(0)
        for generator in self._generators:
            generator.manual_seed(self.seed)
        _NUMPY.set_bit_generator(self._seeded_bits)
        np.random.seed(self.seed >> 31)  # noqa: NPY002  (other bits than PyTorch's MT19937 uses)

    def __exit__(self, *error: object) -> None:
        for generator, state in zip(self._generators, self._torch, strict=True):
            generator.set_state(state)
        if self._includes_python:
            random.setstate(self._python)
        _NUMPY.set_bit_generator(self._numpy)
        if self._legacy is not None:
            np.random.set_state(self._legacy)  # noqa: NPY002
        self._unused.append(self._seeded_bits)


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
