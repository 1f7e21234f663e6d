"""Where the arrays of a rank lie in those of the whole model, which checkpoints hold.

A checkpoint does not know how the model was divided: ranks that divide it otherwise, or not at all,
find what they need by the places of the parameters.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import DTypeLike, NDArray

from mpidl.backend import Array
from mpidl.checkpoint.file.format import AVERAGE
from mpidl.checkpoint.snapshot.selection import Scattered
from mpidl.checkpoint.snapshot.snapshot import ArrayPiece, SlabPiece, Snapshot, distribute_pieces
from mpidl.collectives import all_gather
from mpidl.collectives.schedule import block_range
from mpidl.comm.context import Context
from mpidl.nn import FlatParameters, Model
from mpidl.nn.specs import ParameterPart, Slot

if TYPE_CHECKING:
    from mpidl.parallel.ranks import Division


class Placement:
    """Places of one kind of arrays: those like the flat buffer, or those like the state of layers.

    Args:
        of_state: They are like `parameters.state`.
    """

    def __init__(self, parameters: FlatParameters, division: Division, *, of_state: bool) -> None:
        whole = parameters.whole
        self.ops = parameters.ops
        self.own = parameters.state_slots if of_state else parameters.slots
        self.length = parameters.state.size if of_state else parameters.length
        self.every = whole.state_slots if of_state else whole.slots
        self.size = whole.state_length if of_state else whole.length
        self.groups = {"tensor": division.tensor, "expert": division.expert}
        mesh, at = division.mesh, division.at
        # the ranks that have the same layers write them together
        self.holders = mesh.data * mesh.expert * mesh.sequence * mesh.tensor
        replica = at.data * mesh.expert + at.expert
        self.holder = (replica * mesh.sequence + at.sequence) * mesh.tensor + at.tensor

    @property
    def _spans(self) -> list[tuple[int, int]]:
        """Ranges of the whole arrays that hold the layers of this rank, with what is between."""
        edges = [slot.start for slot in self.every.values()]
        ends = dict(zip(self.every, [*edges[1:], self.size], strict=True))
        spans: list[tuple[int, int]] = []
        for name in self.own:
            start = self.every[name].start
            if spans and spans[-1][1] == start:
                spans[-1] = spans[-1][0], ends[name]
            else:
                spans.append((start, ends[name]))
        return spans

    def save(self, array: Array) -> Scattered:
        """This rank's share of what the replicas save of an array. Collective.

        No rank ever has more than one parameter whole, besides its share.
        """
        shares = []
        for first, last in self._spans:
            low, high = block_range(self.holder, self.holders, last - first)
            shares.append((first + low, self.ops.xp.zeros(high - low, array.dtype)))
        for name, slot in self.own.items():
            place = self.every[name]
            values = self._make_whole(slot, array[slot.start : slot.stop])
            for low, share in shares:
                start, stop = max(low, place.start), min(low + share.size, place.stop)
                if start < stop:
                    found = values[start - place.start : stop - place.start]
                    share[start - low : stop - low] = found
        return Scattered(self.size, np.dtype(array.dtype), shares)

    def _make_whole(self, slot: Slot, values: Array) -> Array:
        """All elements of a parameter of which this rank has some."""
        slab = slot.spec.slab
        if slab is None:
            return values
        xp, group = self.ops.xp, self.groups[slab.among]
        parts = [_part_of(slab, rank, group.size) for rank in range(group.size)]
        held = xp.zeros((group.size, max(part.size for part in parts)), values.dtype)
        held[group.rank, : values.size] = values
        all_gather(held.reshape(-1), comm=group, name=slot.spec.name)
        whole: Array = xp.empty(slot.spec.whole.size, values.dtype)
        for part, row in zip(parts, held, strict=True):
            part.put(row[: part.size], whole)
        return whole

    def request(
        self, name: str, dtype: DTypeLike
    ) -> tuple[NDArray[Any], list[ArrayPiece | SlabPiece]]:
        """What this rank needs of a saved array.

        Returns:
            An array like those that `save` takes, on the host, and its pieces to fill.
        """
        array = np.zeros(self.length, dtype)
        pieces: list[ArrayPiece | SlabPiece] = []
        for key, slot in self.own.items():
            start, slab = self.every[key].start, slot.spec.slab
            values = array[slot.start : slot.stop]
            pieces.append(
                ArrayPiece(name, start, values)
                if slab is None
                else SlabPiece(name, start, values, slab)
            )
        return array, pieces


def load_part(model: Model, division: Division, held: Snapshot, context: Context) -> None:
    """Fill the parameters and the state of a part of a model. Collective.

    Args:
        model: The part of this rank.
        held: This rank's share of a checkpoint; its averaged weights are used if it has any.
        context: The ranks that have the checkpoint together.
    """
    weights = AVERAGE if AVERAGE in held.datasets else "parameters"
    targets = {weights: model.parameters.values, "state": model.parameters.state}
    wanted: list[ArrayPiece | SlabPiece] = []
    found = {}
    for name in (name for name in targets if name in held.datasets):
        places = Placement(model.parameters, division, of_state=name == "state")
        found[name], pieces = places.request(name, held.datasets[name].dtype)
        wanted += pieces
    distribute_pieces([held], wanted, context)
    for name, array in found.items():
        targets[name][...] = model.ops.to_device(array)


def _part_of(slab: ParameterPart, rank: int, size: int) -> ParameterPart:
    """What another rank has of a parameter."""
    start, stop = block_range(rank, size, slab.view[slab.axis])
    return replace(slab, start=start, stop=stop)
