"""Places the results of a graph's steps in the row of memory that each cell has in a C file.

The results of a step have a *slot*, in which each point is padded to whole panels. A slot is reused
after its last reader. The backward pass keeps gradients in the same slots, since a gradient lives
as long as its value, in reverse. An operand whose addresses do not suit its step is copied first.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from mpidl.inference.chain.graph import (
    Contraction,
    DenseGraph,
    Ids,
    Matmul,
    Operation,
    RowSoftmax,
    Standardization,
)


class Gather(NamedTuple):
    """Copies its operand, which may come from several slots."""


@dataclass(eq=False)
class ResultSlot:
    """A step, with the memory of its results.

    Attributes:
        operands: Virtual addresses, at which no two slots overlap; see `RowLayout.resolve`.
        pitch: The distance between two points.
        virtual: The virtual address of the first result.
        start: Its address in the row.
    """

    operation: Operation | Gather
    operands: list[Ids]
    points: int
    units: int
    pitch: int
    virtual: int
    start: int = 0

    @property
    def size(self) -> int:
        return self.points * self.pitch

    @property
    def results(self) -> Ids:
        """The virtual addresses (points, units)."""
        return self.virtual + self.pitch * np.arange(self.points)[:, None] + np.arange(self.units)


def measure_strides(addresses: Ids) -> tuple[int, int]:
    """Return the distances between the first two rows, and between the first two columns."""
    rows, columns = addresses.shape
    first = addresses[0, 0]
    between_rows = int(addresses[1, 0] - first) if rows > 1 else 0
    return between_rows, int(addresses[0, 1] - first) if columns > 1 else 1


class RowLayout:
    """The slots of a graph in the order of its steps. The features have the first, at address 0.

    Attributes:
        outputs: The virtual addresses (1, outputs), which are consecutive.
        last_readers: For each slot, the last step that reads it; None for the caller.
        width: The length of a row.
    """

    def __init__(self, graph: DenseGraph, panel: int) -> None:
        self.panel = panel
        self.slots: list[ResultSlot] = []
        addresses = np.empty(graph.size, np.int64)
        for operation, operands, results in graph.list_needed_steps():
            placed = [self._prepare(operation, addresses[ids]) for ids in operands]
            addresses[results] = self._append(operation, placed, results.shape)
        self.outputs = addresses[graph.outputs[None]]
        if not self._has_rows(self.outputs):
            self.outputs = self._gather(self.outputs)
        self.last_readers: dict[ResultSlot, ResultSlot | None] = {self.slots[0]: None}
        for reader in self.slots:
            for operand in reader.operands:
                self.last_readers |= dict.fromkeys(self.find_slots(operand), reader)
        self.last_readers[self.find_slots(self.outputs)[0]] = None
        self.width = self._allocate()

    def _locate(self, addresses: Ids) -> Ids:
        starts = [slot.virtual for slot in self.slots]
        return np.asarray(np.searchsorted(starts, addresses, "right") - 1)

    def find_slots(self, addresses: Ids) -> list[ResultSlot]:
        return [self.slots[index] for index in np.unique(self._locate(addresses))]

    def resolve(self, addresses: Ids) -> Ids:
        """Return the addresses in the row, given the virtual ones."""
        shifts = np.array([slot.start - slot.virtual for slot in self.slots])
        return np.asarray(addresses + shifts[self._locate(addresses)])

    def _append(
        self, operation: Operation | Gather, operands: list[Ids], shape: tuple[int, ...]
    ) -> Ids:
        points, units = shape
        virtual = self.slots[-1].virtual + self.slots[-1].size if self.slots else 0
        pitch = units + -units % self.panel
        self.slots.append(ResultSlot(operation, operands, points, units, pitch, virtual))
        return self.slots[-1].results

    def _gather(self, addresses: Ids) -> Ids:
        """Copy an operand to a slot of its own. A row that all points share is copied once."""
        rows = addresses[:1] if (addresses == addresses[0]).all() else addresses
        return np.broadcast_to(self._append(Gather(), [rows], rows.shape), addresses.shape)

    def _prepare(self, operation: Operation, addresses: Ids) -> Ids:
        """Return the addresses of an operand, or of a copy that the operation can read."""
        if isinstance(operation, Contraction):
            if self._has_even_columns(addresses):
                return addresses
            rows, which = np.unique(addresses, axis=0, return_inverse=True)
            return self._gather(rows)[which.ravel()]
        if isinstance(operation, Matmul | Standardization | RowSoftmax):
            is_suitable = self._has_rows(addresses)
        else:
            is_suitable = self._has_rows(addresses) and self._has_whole_panels(addresses)
        return addresses if is_suitable else self._gather(addresses)

    def _has_even_columns(self, addresses: Ids) -> bool:
        """Return whether an operand is in one slot, with one distance between all its columns."""
        is_even = (np.diff(addresses) == measure_strides(addresses)[1]).all()
        return bool(is_even) and len(self.find_slots(addresses)) == 1

    def _has_rows(self, addresses: Ids) -> bool:
        """Return whether an operand consists of contiguous rows at even distances."""
        is_even = self._has_even_columns(addresses) and self._has_even_columns(addresses.T)
        return is_even and measure_strides(addresses)[1] == 1

    def _has_whole_panels(self, addresses: Ids) -> bool:
        """Return whether vectors over such rows reach nothing but the rows and their padding."""
        units = addresses.shape[1]
        (slot,) = self.find_slots(addresses)
        is_aligned = not (addresses[:, 0] % self.panel).any()
        is_whole = units == slot.units and not ((addresses[:, 0] - slot.virtual) % slot.pitch).any()
        return is_whole or (is_aligned and units % self.panel == 0)

    def _allocate(self) -> int:
        """Give each slot the first gap that is large enough, and return the length of the row."""
        live: list[ResultSlot] = []
        for slot in self.slots:
            for other in sorted(live, key=lambda each: each.start):
                if slot.start + slot.size > other.start:
                    slot.start = other.start + other.size
            live = [each for each in (*live, slot) if self.last_readers[each] is not slot]
        return max(slot.start + slot.size for slot in self.slots)
