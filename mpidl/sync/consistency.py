"""Check that tensors which must be replicated have the same bits on all ranks."""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from typing import Any

import numpy as np

from mpidl.backend import Array
from mpidl.collectives import Group, all_reduce
from mpidl.comm import objects
from mpidl.comm.transport import is_device
from mpidl.errors import NumericsError

# A prime, so that the rows of a weight matrix do not line up with the columns of the checksum.
_COLUMNS = 2039
_CAUSE = (
    "the model or the training code probably changes it outside the optimizer, from data or "
    "random numbers that differ between ranks"
)
_REMEDY = (
    "make that change identical on all ranks (all-reduce or broadcast its inputs), or make the "
    "tensor a buffer if it is not trained"
)


def tensor_checksum(array: Any) -> int:
    """Return a 32-bit checksum of the bits of a NumPy or CuPy array of any dtype.

    Large arrays are folded where they reside, by wrapping integer column sums, which run at memory
    bandwidth. Only the folded row and a short tail reach the host and the CRC. The checksum
    detects accidents; it is not cryptographic.
    """
    raw = array.ravel().view(np.uint8)
    rows = raw.size // (4 * _COLUMNS)
    if rows < 4:
        return zlib.crc32(_on_host(raw))
    rows -= 1 - rows % 2  # in an even number of rows, flipped sign bits would cancel
    split = rows * 4 * _COLUMNS
    if is_device(raw) and raw.data.ptr % 4:  # GPUs cannot load unaligned words
        raw = raw.copy()
    folded = raw[:split].view(np.uint32).reshape(rows, _COLUMNS).sum(axis=0, dtype=np.uint32)
    return zlib.crc32(_on_host(raw[split:]), zlib.crc32(_on_host(folded)))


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
    total = zlib.crc32(objects.pack(checksums))
    extremes = np.array([total, -total], np.int64)
    all_reduce(extremes, comm=group, op="max", name="parameter checksums")
    if extremes[0] == -extremes[1]:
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
