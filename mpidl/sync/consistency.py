"""Check that tensors which must be replicated have the same bits on all ranks."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import numpy as np

from mpidl.backend import Array
from mpidl.base.accelerator.array import TensorArray, tensor_module
from mpidl.collectives import Group, all_reduce
from mpidl.comm import objects
from mpidl.comm.transport import array_module, is_device, mark
from mpidl.errors import NumericsError

# A prime, so that the rows of a weight matrix do not line up with the columns of the checksum.
_COLUMNS = 2039
_EARLY_CHECKS = (1, 2, 3, 8, 32, 128)
_INTERVAL = 512
_CAUSE = (
    "the model or the training code probably changes it outside the optimizer, from data or "
    "random numbers that differ between ranks"
)
_REMEDY = (
    "make that change identical on all ranks (all-reduce or broadcast its inputs), or make the "
    "tensor a buffer if it is not trained"
)


def is_check_due(exchanges: int) -> bool:
    """Return whether the replicas should be compared after `exchanges` gradient all-reduces."""
    return exchanges in _EARLY_CHECKS or exchanges % _INTERVAL == 0


def tensor_checksum(array: Any) -> int:
    """Return a 32-bit checksum of the bits of a host or device array of any dtype.

    Large arrays are folded where they reside, by wrapping integer column sums, which run at memory
    bandwidth. Only the folded row and a short tail reach the host and the CRC. The checksum
    detects accidents; it is not cryptographic.
    """
    checksum = 0
    for part in _fold(array):
        checksum = zlib.crc32(_on_host(part), checksum)
    return checksum


def _fold(array: Any) -> list[Any]:
    """Return the byte arrays whose CRC is the checksum of `array`."""
    raw = array.ravel().view(np.uint8)
    rows = raw.size // (4 * _COLUMNS)
    if rows < 4:
        return [raw]
    rows -= 1 - rows % 2  # in an even number of rows, flipped sign bits would cancel
    split, is_tensor = rows * 4 * _COLUMNS, type(raw) is TensorArray
    if is_device(raw) and (raw.tensor.storage_offset() if is_tensor else raw.data.ptr) % 4:
        raw = raw.copy()  # GPUs cannot load unaligned words
    word = np.int32 if is_tensor else np.uint32  # the same bits; PyTorch cannot add the second
    # A zeroed result is also defined in a traced run, whose kernels are not executed.
    out = {} if is_tensor else {"out": array_module(raw).zeros(_COLUMNS, word)}
    folded = raw[:split].view(word).reshape(rows, _COLUMNS).sum(axis=0, dtype=word, **out)
    return [folded.view(np.uint8), raw[split:]]


def compare_later(group: Group, arrays: Iterable[TensorArray]) -> Callable[[], bool]:
    """Start a checksum of one or more arrays of one device, without waiting for the device.

    Returns:
        A collective function that returns whether all ranks held the same bits.
    """
    parts = [part for array in arrays for part in _fold(array)]
    xp = tensor_module(parts[0].device)
    joined = xp.concatenate(parts)
    host = joined.get(out=xp.empty_pinned(joined.shape, joined.dtype), blocking=False)
    copied = mark(joined)

    def are_identical() -> bool:
        if not copied.done:
            copied.synchronize()
        return _is_identical(group, zlib.crc32(host.data))

    return are_identical


def _is_identical(group: Group, checksum: int) -> bool:
    extremes = np.array([checksum, -checksum], np.int64)
    all_reduce(extremes, comm=group, op="max", name="parameter checksums")
    return bool(extremes[0] == -extremes[1])


def require_identical(
    group: Group,
    arrays: Mapping[str, Array],
    *,
    when: str = "",
    cause: str = _CAUSE,
    remedy: str = _REMEDY,
) -> None:
    """Check that all ranks hold the same bits in every array. Collective.

    If they do, the only communication is one all-reduce of two integers.

    Args:
        group: The ranks that must agree.
        arrays: NumPy or CuPy arrays by name, in the same order on all ranks.
        when: Point of the run, for the message, such as "after step 3".
        cause: Likely cause of a mismatch, for the message.
        remedy: What the user can do about a mismatch.

    Raises:
        NumericsError: On every rank; `where` is the name of the first tensor that differs.
    """
    if group.size == 1:
        return
    checksums = [(name, tensor_checksum(array)) for name, array in arrays.items()]
    if _is_identical(group, zlib.crc32(objects.pack(checksums))):
        return
    name, rank = _first_difference(group, checksums)
    moment = f" {when}" if when else ""
    raise NumericsError(
        f"this tensor must be identical on all ranks, but rank {rank} differs from rank 0{moment}; "
        f"{cause}",
        where=name,
        remedy=remedy,
        agreed=True,
    )


def _first_difference(group: Group, checksums: list[tuple[str, int]]) -> tuple[str, int]:
    """Return the first tensor that differs from rank 0's, and the lowest rank on which it does."""
    reference = objects.bcast(group.comm, checksums, list[tuple[str, int]])
    common = min(len(reference), len(checksums))
    index = next((i for i in range(common) if checksums[i] != reference[i]), common)
    if checksums == reference:
        index = len(reference) + 1
    index, rank = divmod(objects.smallest(group.comm, index * group.size + group.rank), group.size)
    names = [entries[index][0] for entries in (reference, checksums) if index < len(entries)]
    return objects.bcast(group.comm, names[0] if names else "", str, root=rank), rank


def _on_host(array: Any) -> Any:
    return array.get() if is_device(array) else array
