"""Checksums of tensors and host memory that take about as long as reading them once.

Unlike the rest of this package, this module imports PyTorch.
"""

from __future__ import annotations

import ctypes
import hashlib
from typing import Any

import deflate
import torch
from numpy.typing import NDArray
from torch import Tensor

from mpidl.base.patches.private import has_storage

SKETCH = 31  # sums of a folded tensor; a prime, so that the rows of a matrix do not cancel
CRC_BLOCK = 256 << 10  # bytes
_MEMORY = ctypes.c_char * (1 << 46)  # one type for all lengths


def dense_tensor(value: object, *, gather: bool = False) -> Any:
    """Return a value as a plain dense tensor, or None if it is no tensor with readable data.

    Args:
        gather: Return all of a DTensor instead of this rank's shard. Collective.
    """
    if not issubclass(type(value), Tensor) or torch.nn.parameter.is_lazy(value):
        return None
    tensor = Tensor.detach(value)
    if hasattr(tensor, "full_tensor"):  # a DTensor
        tensor = tensor.full_tensor() if gather else tensor.to_local()
        tensor = tensor.wait() if hasattr(tensor, "wait") else tensor
    tensor = tensor.to_dense() if tensor.is_sparse else tensor
    if tensor.is_nested or tensor.is_quantized or tensor.is_meta or not has_storage(tensor):
        return None
    try:  # FSDP frees the memory of parameters, and a wrapper subclass has none
        return tensor.as_subclass(Tensor) if tensor.untyped_storage().data_ptr() else None
    except RuntimeError:
        return None


def fold_values(flat: Tensor, dtype: torch.dtype) -> Tensor:
    """Return `SKETCH` strided sums of an (n,) tensor, on its device."""
    whole = len(flat) - len(flat) % SKETCH
    sums = flat[:whole].reshape(-1, SKETCH).sum(0, dtype=dtype)
    sums[: len(flat) - whole] += flat[whole:].to(dtype)
    return sums


def fold_bits(tensor: Tensor) -> Tensor:
    """Return `SKETCH` integer sums of a dense tensor's bits, on its device."""
    dense = tensor.resolve_conj().resolve_neg().contiguous()
    flat = dense.as_strided((dense.numel(),), (1,))
    bits = flat.view({1: torch.uint8, 2: torch.int16}.get(flat.itemsize, torch.int32))
    return fold_values(bits, torch.int64)


class HostChecksums:
    """Computes checksums of host memory, each only once. The memory must not change meanwhile.

    A checksum is the SHA-256 of the CRC-32 of each whole block, and of the remaining bytes.
    """

    def __init__(self) -> None:
        # The owners are kept, so that no address is reused.
        self._known: dict[tuple[int, int], tuple[bytes, object]] = {}

    def of_array(self, array: NDArray[Any]) -> bytes:
        """Return the checksum of a contiguous array."""
        return self._of_memory(array.ctypes.data, array.nbytes, array)

    def of_tensor(self, tensor: Tensor) -> bytes:
        """Return the checksum of the elements of a dense CPU tensor, in C order."""
        if not tensor.is_contiguous():
            return HostChecksums().of_tensor(tensor.contiguous())
        return self._of_memory(tensor.data_ptr(), tensor.nbytes, tensor)

    def _of_memory(self, address: int, size: int, owner: object) -> bytes:
        if (address, size) not in self._known:
            memory = memoryview(_MEMORY.from_address(address) if size else b"")[:size]
            whole = size - size % CRC_BLOCK
            digest = hashlib.sha256(size.to_bytes(8))
            for start in range(0, whole, CRC_BLOCK):
                digest.update(deflate.crc32(memory[start : start + CRC_BLOCK]).to_bytes(4))
            digest.update(memory[whole:])
            self._known[address, size] = digest.digest(), owner
        return self._known[address, size][0]
