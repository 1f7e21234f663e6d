"""Sparse gradients of embedding tables, as row ids and values.

A table stays in the flat parameter buffer, so checkpoints do not depend on how it was trained. Its
range of the flat gradient buffer is never written, and therefore occupies no physical memory.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.backend import Array, Ops
from mpidl.base.log import logger
from mpidl.base.messages import list_names
from mpidl.nn.specs import ALIGNMENT, Slot

RowIds = NDArray[np.int64]
# Special row counts in messages. They are ordered like counts, and exact in float64.
ABSENT = -1  # the table has no gradient
DENSE = 1 << 52  # all rows, without ids


def count_rows(gradient: TableRows | None) -> int:
    """Return the row count that describes a gradient in a message."""
    if gradient is None:
        return ABSENT
    return DENSE if gradient.ids is None else gradient.ids.size


def check_ids(ids: RowIds, height: int) -> None:
    """Raise IndexError for an id outside a table of `height` rows. Kernels do not check ids."""
    if ids.size and (ids.min() < 0 or ids.max() >= height):
        raise IndexError(f"row ids must be from 0 to {height - 1}, got {ids.min()} to {ids.max()}")


def padded_stop(slot: Slot) -> int:
    """Return the end of the padding that follows a parameter in the flat buffer."""
    return slot.stop + -slot.stop % ALIGNMENT


def unique_ids(ids: NDArray[Any]) -> RowIds:
    """Return the distinct ids, ascending. Several times faster than `np.unique`."""
    ordered = np.sort(ids.astype(np.int64, copy=False), axis=None)
    is_first = np.ones(ordered.size, bool)
    is_first[1:] = ordered[1:] != ordered[:-1]
    return ordered[is_first]


def describe_dense_cost(names: list[str], cause: str) -> str:
    """Return the note that the cost of a step depends on the size of these tables."""
    return (
        f"despite sparse=True, each step processes all rows of {list_names(names)}, because of "
        f"{cause} (docs/reference/embeddings.md)"
    )


@dataclass(frozen=True)
class TableRows:
    """Some rows of a table, or of its gradient, in host memory.

    Attributes:
        ids: (n,) distinct row ids, ascending. None stands for a dense gradient, which a table gets
            if the module also uses it without a lookup.
        values: (n, width), contiguous.
    """

    ids: RowIds | None
    values: NDArray[Any]

    @classmethod
    def coalesce(cls, ids: RowIds, values: NDArray[Any], ops: Ops) -> TableRows:
        """Sum the values of repeated ids, in the given order."""
        distinct, places = np.unique(ids, return_inverse=True)
        sums = np.zeros((distinct.size, values.shape[1]), values.dtype)
        ops.embedding_backward(np.ascontiguousarray(values), places, sums)
        return cls(distinct, sums)

    @property
    def index(self) -> RowIds | slice:
        """The index that selects these rows of a table."""
        return slice(None) if self.ids is None else self.ids

    def add_to(self, table: Array, ops: Ops) -> None:
        """Add the values to their rows in place, so that concurrent additions are rarely lost."""
        if self.ids is None:
            table += self.values
        else:
            ops.embedding_backward(self.values, self.ids, table)

    def merge(self, other: TableRows, ops: Ops) -> TableRows:
        """Return the sum, with the bits of a dense addition. It may overwrite either operand."""
        if self.ids is None or other.ids is None:
            dense, rest = (self, other) if self.ids is None else (other, self)
            rest.add_to(dense.values, ops)
            return dense
        ids = np.concatenate([self.ids, other.ids])
        return self.coalesce(ids, np.concatenate([self.values, other.values]), ops)


class SparseTables:
    """The parameters of a flat buffer that have sparse gradients. False if there are none.

    Args:
        slots: The tables by name, in the order of the buffer.
        length: Length of the flat buffer.

    Attributes:
        gradients: The current gradient of each table that has one. Each backward pass replaces it.
        dense_ranges: The ranges [start, stop) of the buffer that hold all other parameters.
        rate_divisor: The number by which an asynchronous strategy divides the learning rate.
        coalesces: If False, the ids of a gradient may repeat and are not sorted. That suffices for
            plain SGD on the rank that has computed the gradient.
        fetch: If servers hold the tables, a function that brings the given rows of a table (None:
            all rows) up to date. A training pass must call it before it reads them.
    """

    def __init__(self, slots: Mapping[str, Slot] | None = None, length: int = 0) -> None:
        self.slots = dict(slots or {})
        self.gradients: dict[str, TableRows] = {}
        self.rate_divisor = 1.0
        self.coalesces = True
        self.fetch: Callable[[str, NDArray[Any] | None], None] | None = None
        self._noted: set[str] = set()
        starts = [0, *map(padded_stop, self.slots.values())]
        stops = [*(slot.start for slot in self.slots.values()), length]
        self.dense_ranges = [(a, b) for a, b in zip(starts, stops, strict=True) if a < b]

    def __bool__(self) -> bool:
        return bool(self.slots)

    def note_direct_use(self, name: str) -> None:
        """Log, once per table, that the module uses a table without a lookup."""
        if name not in self._noted:
            self._noted.add(name)
            logger.info(describe_dense_cost([name], "a use of the weight other than a lookup"))

    def view(self, name: str, flat: Array) -> NDArray[Any]:
        """Return a table's part of a flat buffer, as (rows, width)."""
        slot = self.slots[name]
        return np.asarray(flat)[slot.start : slot.stop].reshape(-1, slot.spec.shape[1])

    def dense_within(self, start: int, stop: int) -> list[tuple[int, int]]:
        """Return the parts of the range [start, stop) that belong to no table."""
        if not self.slots:
            return [(start, stop)]
        clipped = [(max(start, low), min(stop, high)) for low, high in self.dense_ranges]
        return [(low, high) for low, high in clipped if low < high]

    def gradient_parts(self, flat: Array) -> list[Array]:
        """Return flat views of the dense gradients in `flat`, and of all sparse ones."""
        if not self.slots:
            return [flat]
        rows = [self.gradients[name] for name in self.slots if name in self.gradients]
        dense = [flat[start:stop] for start, stop in self.dense_ranges]
        return [*dense, *(each.values.reshape(-1) for each in rows)]

    def add(self, gradients: Iterable[tuple[str, TableRows]], ops: Ops) -> None:
        """Add to the current gradients, which take over the memory of `gradients`."""
        for name, rows in gradients:
            current = self.gradients.get(name)
            self.gradients[name] = rows if current is None else current.merge(rows, ops)

    def zero_gradients(self, flat: Array) -> None:
        """Remove the gradients of the tables, and zero all others in the buffer `flat`."""
        self.gradients = {}
        for part in self.gradient_parts(flat):
            part[...] = 0
