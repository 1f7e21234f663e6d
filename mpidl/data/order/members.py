"""The samples of each class, sorted once for all ranks of a node, which share the memory.

4 bytes a sample on each node, and 1 to 4 more while it is made: labels are held in the smallest
type that has room for the classes.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from itertools import accumulate, pairwise
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from mpidl.collectives.engine.node_memory import has_room, map_together
from mpidl.comm import mpi, objects
from mpidl.comm.context import Context
from mpidl.data.storage.reader import Reader
from mpidl.errors import DataError
from mpidl.messages import MessageText, Phrase

if TYPE_CHECKING:
    from mpi4py import MPI as MPITypes

UNEVEN = 3.0  # times: classes that differ by more are worth a thought
BLOCK = 1 << 20  # samples at a time
Range = tuple[int, int]
Counts = NDArray[np.int64]


@dataclass(frozen=True)
class ClassMembers:
    """The samples of some data sets by their class.

    Attributes:
        counts: (parts, classes) samples: a part is a data set, or all of them.
        members: (samples,) their numbers, one part after another, in each one class after another,
            ascending.
    """

    counts: Counts
    members: NDArray[Any]


def sort_by_class(
    readers: Sequence[Reader], label: str | None, context: Context | None, *, apart: bool
) -> ClassMembers:
    """Sort the samples of some data sets by class. Collective with a context.

    Args:
        label: The field with one class for each sample.
        context: The ranks; None: this process alone.
        apart: Whether each data set is sorted on its own.

    Raises:
        DataError: There is no such field, it does not hold one class a sample, or a label is none
            of the classes; on every rank.
    """
    together = partial(context.fail_together, "reading the labels") if context else nullcontext
    with together():
        classes = _classes(readers, str(label))
    stops = list(accumulate(map(len, readers)))
    total = stops[-1]
    kinds = np.min_scalar_type(classes - 1), np.min_scalar_type(max(total - 1, 1 << 31))
    with _sharing(context, total * sum(kind.itemsize for kind in kinds)) as node:
        rank, size = (node.Get_rank(), node.Get_size()) if node else (0, 1)
        labels, members = (_allocate(node, total, kind) for kind in kinds)
        with together():
            share = rank * total // size, (rank + 1) * total // size
            for first, block in _read(readers, str(label), classes, share):
                labels[first : first + len(block)] = block
        parts = list(pairwise([0, *(stops if apart else stops[-1:])]))
        with together():
            counts = np.stack([_count(labels, part, classes) for part in parts])
            if rank == 0:
                for part, own in zip(parts, counts, strict=True):
                    _place(labels, members, part, own)
    return ClassMembers(counts, members)


def count_class_samples(readers: Sequence[Reader], label: str) -> Counts:
    """The samples of each class of some data sets, (classes,).

    Raises:
        DataError: See `sort_by_class`.
    """
    classes = _classes(readers, label)
    found = np.zeros(classes, np.int64)
    for _, block in _read(readers, label, classes, (0, sum(map(len, readers)))):
        found += np.bincount(block, minlength=classes)
    return found


@contextmanager
def _sharing(context: Context | None, nbytes: int) -> Iterator[MPITypes.Intracomm | None]:
    """The ranks of this node, where they can share so much memory; else None. Collective."""
    if context is None or not nbytes:
        yield None
        return
    node: Any = context.comm.Split_type(mpi.load().COMM_TYPE_SHARED, context.rank)
    try:
        room = node.Get_size() > 1 and objects.smallest(node, int(has_room(nbytes)))
        yield node if room else None
    finally:
        node.Free()


def _allocate(node: MPITypes.Intracomm | None, count: int, kind: np.dtype[Any]) -> NDArray[Any]:
    """(count,) numbers, the same memory for all ranks of the node. Collective."""
    if node is None:
        return np.empty(count, kind)
    return map_together(node, count * kind.itemsize)[0].view(kind)


def _blocks(low: int, high: int) -> Iterator[Range]:
    for first in range(low, high, BLOCK):
        yield first, min(first + BLOCK, high)


def _count(labels: NDArray[Any], part: Range, classes: int) -> Counts:
    """The samples of each class in a part."""
    found = np.zeros(classes, np.int64)
    for low, high in _blocks(*part):
        found += np.bincount(labels[low:high], minlength=classes)
    return found


def _place(labels: NDArray[Any], members: NDArray[Any], part: Range, counts: Counts) -> None:
    """Put the samples of a part in their places: a counting sort, whose memory is a block's."""
    following = part[0] + np.cumsum(counts) - counts  # the next place of each class
    for low, high in _blocks(*part):
        order = np.argsort(labels[low:high], kind="stable")
        own = np.bincount(labels[low:high], minlength=len(counts))
        before = np.cumsum(own) - own  # samples of smaller classes in this block
        members[np.repeat(following - before, own) + np.arange(high - low)] = low + order
        following += own


def _classes(readers: Sequence[Reader], label: str) -> int:
    """The number of classes.

    Raises:
        DataError: The field is missing, or does not hold one class for each sample.
    """
    found = 0
    for reader in readers:
        field = reader.manifest.fields.get(label)
        if field is None or field.classes is None or field.shape:
            raise DataError(
                f"data.balance needs a field with one class a sample, {label!r} is not one",
                where=str(reader.folder),
                setting="data.balance",
                file=reader.folder,
                column=label,
                remedy='set data.label to such a field, or data.balance = "none"',
            )
        found = max(found, field.classes)
    return found


def _read(
    readers: Sequence[Reader], label: str, classes: int, share: Range
) -> Iterator[tuple[int, NDArray[Any]]]:
    """The labels of the samples in `share`, checked: the number of the first, and a block."""
    start = 0
    for reader in readers:
        low, high = max(share[0] - start, 0), min(share[1] - start, len(reader))
        if low < high:
            with Reader(reader.folder, driver="posix", verify=False, fields=[label]) as own:
                for piece in _blocks(low, high):
                    values = own.read([piece])[label]
                    _refuse_others(own, label, values, piece[0], classes)
                    yield start + piece[0], values
        start += len(reader)


def _refuse_others(
    reader: Reader, label: str, values: NDArray[Any], first: int, classes: int
) -> None:
    bad = (values < 0) | (values >= classes)
    if bad.any():
        row = int(np.argmax(bad))
        file, number = reader.locate(first + row)
        raise DataError(
            f"sample {number} has {label!r} = {values[row]}, but labels must lie in [0, {classes})",
            file=file,
            column=label,
            remedy=MessageText(
                "correct the source data and ", Phrase("shard_again", "shard it again")
            ),
        )
