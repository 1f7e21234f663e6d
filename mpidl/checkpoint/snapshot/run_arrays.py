"""What a snapshot has of a run: its arrays, and the part of its state that another run can use."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import DTypeLike, NDArray

from mpidl.backend import Array
from mpidl.checkpoint.file.format import AVERAGE, OWN, SHARED, Meta
from mpidl.checkpoint.snapshot.selection import Scattered, select
from mpidl.checkpoint.snapshot.snapshot import (
    ArrayPiece,
    Dataset,
    SlabPiece,
    Snapshot,
    distribute_pieces,
)
from mpidl.collectives import all_gather
from mpidl.collectives.schedule import block_range, segments
from mpidl.comm.context import Context
from mpidl.config import SyncConfig
from mpidl.errors import NumericsError
from mpidl.log import logger
from mpidl.nn import FlatParameters, Model
from mpidl.nn.specs import ParameterPart, Slot
from mpidl.optim import Optimizer, RunState, Stateful
from mpidl.options import Place
from mpidl.parallel.section import ParallelConfig
from mpidl.sync.strategy import Strategy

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


TOGETHER = 1 << 20  # elements checked at a time


class RunArrays:
    """Parameters, optimizer buffers and state of layers, as the strategy has them on this rank.

    Args:
        optimizer: The optimizer on the shard of this rank.
        strategy: Knows which rank holds what.
        division: How ranks divide the model, if they do.
    """

    def __init__(
        self,
        model: Model,
        optimizer: Optimizer,
        strategy: Strategy,
        context: Context,
        division: Division | None = None,
    ) -> None:
        self.model = model
        self.optimizer = optimizer
        self.strategy = strategy
        self.context = context
        self.division = division
        self.places: dict[bool, Placement] = {}
        if division is not None:
            for of_state in (False, True):
                made = Placement(model.parameters, division, of_state=of_state)
                self.places[of_state] = made

    def names(self) -> set[str]:
        """What a checkpoint holds besides parameters and run state."""
        state = {"state"} if self.model.parameters.whole.state_length else set()
        return {f"optimizer.{name}" for name in self.optimizer.state} | state

    def layout(self) -> dict[str, tuple[int, list[int]]]:
        """Where each parameter begins in the flat buffer, and its shape."""
        slots = self.model.parameters.whole.slots
        return {name: (slot.start, list(slot.spec.shape)) for name, slot in slots.items()}

    def describe(self, config: dict[str, Any], step: int, **fields: Any) -> Meta:
        """Return the metadata of a checkpoint of these arrays; `fields` are those of `Meta`."""
        whole = self.model.parameters.whole
        if whole.frozen:
            thawed = whole.thaw().slots.items()
            fields["frozen"] = {name: slot.start for name, slot in whole.frozen.items()}
            fields["thawed"] = {name: (slot.start, list(slot.spec.shape)) for name, slot in thawed}
        return Meta.of(config, step, parameters=self.layout(), **fields)

    def select(self, meta: Meta, state: RunState) -> Snapshot:
        """Return this rank's part of a checkpoint, as views of the arrays. Collective.

        Raises:
            NumericsError: A parameter is not finite; on all ranks.
        """
        snapshot = select(meta, self.collect(), state, self.context)
        self.refuse_nonfinite(snapshot.pieces, meta.step)
        return snapshot

    # --- saving ---
    def collect(self) -> dict[str, Array | Scattered]:
        """All of them by name, not copied. Collective, unless each rank has all of the run."""
        found: dict[str, Array | Scattered] = {"parameters": self._parameters()}
        for name, array in self.optimizer.state.items():
            scattered = self._scatter(array)
            found[f"optimizer.{name}"] = scattered or self._place(self.strategy.gather_full(array))
        whole = self.model.parameters.whole
        if whole.state_length:
            found["state"] = self._place(self.model.parameters.state, of_state=True)
        return found

    def _place(self, array: Array, *, of_state: bool = False) -> Array | Scattered:
        """An array of this rank, as its part of the one over the whole model."""
        return self.places[of_state].save(array) if self.places else array

    def _parameters(self) -> Array | Scattered:
        if self.model.parameters.gathers_in_passes:
            scattered = self._scatter(self.strategy.shard.values)
            if scattered is not None:
                return scattered
        return self._place(self.strategy.values())

    def _scatter(self, array: Array) -> Scattered | None:
        """An array of the shard's length; None where ranks have to combine those."""
        if self.strategy.partition is None or self.division is not None:
            return None
        pieces, low = [], 0
        parameters = self.model.parameters
        for start, stop in self.strategy.partition:
            pieces.append((start, array[low : low + stop - start]))
            low += stop - start
        return Scattered(parameters.whole.length, array.dtype, pieces)

    def refuse_nonfinite(self, pieces: Iterable[ArrayPiece], step: int) -> None:
        """Check this rank's pieces of the parameters. Collective.

        Raises:
            NumericsError: Some parameter is not finite; on all ranks.
        """
        error = None
        for piece in pieces:
            if piece.dataset == "parameters" and (name := self._first_nonfinite(piece)):
                error = NumericsError(
                    f"parameter {name} is not finite after step {step}; it was not saved",
                    remedy="lower optim.lr; resume from the last checkpoint with --resume",
                )
                break
        self.context.raise_on_all(error, "checkpointing")

    def _first_nonfinite(self, piece: ArrayPiece) -> str | None:
        xp: Any = self.model.ops.xp
        for start, stop in segments((0, piece.values.size), TOGETHER):
            finite = xp.isfinite(piece.values[start:stop])
            if not bool(finite.all()):
                place = piece.start + start + int(xp.argmin(finite))
                slots = self.model.parameters.whole.slots.items()
                return next(name for name, slot in slots if slot.start <= place < slot.stop)
        return None

    # --- restoring ---
    def fits_own(self, meta: Meta) -> bool:
        """Whether each rank can go on with what the same rank had of its own."""
        before = ParallelConfig.read(meta.config.get("parallel", {}), Place(("parallel",)))
        now = ParallelConfig() if self.division is None else self.division.config
        return meta.ranks == self.context.size and now.gives_same_parts(before)

    def fill(self, held: Sequence[Snapshot]) -> RunState:
        """Take parameters, buffers and run state from the snapshots of all ranks. Collective.

        Args:
            held: What this rank has of them; at least one.

        Returns:
            The run state: of this rank's own where it fits (`fits_own`).
        """
        meta, datasets = held[0].meta, held[0].datasets
        whole: dict[str, NDArray[Any]] = {}
        wanted: list[ArrayPiece | SlabPiece] = []
        for name, one in datasets.items():
            if not name.startswith(OWN) and name not in self._scattered():
                whole[name], pieces = self._request(name, one)
                wanted += pieces
        own: dict[str, NDArray[Any]] = {}
        for name, arrays in meta.own.items() if self.fits_own(meta) else ():
            shape = arrays.shapes[self.context.rank]
            if shape is not None:
                own[name] = np.empty(shape, arrays.dtype)
                start, _ = arrays.span(self.context.rank)
                wanted.append(ArrayPiece(f"{OWN}{name}", start, own[name].reshape(-1)))
        for name, scattered in self._scattered().items():
            wanted += [ArrayPiece(name, start, values) for start, values in scattered.pieces]
        distribute_pieces(held, wanted, self.context, self.model.ops.to_device)
        self._load(whole)
        shared = {n: whole[f"{SHARED}{n}"].reshape(shape) for n, shape in meta.shared.items()}
        numbers = {name: np.array([value]) for name, value in meta.numbers.items()}
        return RunState(shared | numbers, own)

    def _request(
        self, name: str, dataset: Dataset
    ) -> tuple[NDArray[Any], list[ArrayPiece | SlabPiece]]:
        """Memory for what this rank needs of an array, and where that lies in it."""
        if self.places and not name.startswith(SHARED):
            return self.places[name == "state"].request(name, dataset.dtype)
        array = np.empty(dataset.size, dataset.dtype)
        return array, [ArrayPiece(name, 0, array)]

    def _scattered(self) -> dict[str, Scattered]:
        """The arrays that are filled in place."""
        found = {
            f"optimizer.{n}": self._scatter(array) for n, array in self.optimizer.state.items()
        }
        if self.model.parameters.gathers_in_passes:
            found["parameters"] = self._scatter(self.strategy.shard.values)
        return {name: one for name, one in found.items() if one is not None}

    def _load(self, whole: dict[str, NDArray[Any]]) -> None:
        """What is over the whole model on each rank."""
        to_device = self.model.ops.to_device
        if "parameters" in whole:
            self.strategy.load_values(to_device(whole["parameters"]))
        for name, array in self.optimizer.state.items():
            if f"optimizer.{name}" in whole:
                self.strategy.load_shard(whole[f"optimizer.{name}"], array)
        if "state" in whole:
            self.model.parameters.state[...] = to_device(whole["state"])


def keep_usable(state: RunState, meta: Meta, sync: SyncConfig, arrays: RunArrays) -> RunState:
    """The state without what belongs to other settings or ranks; says what that is.

    Args:
        state: The run state as it was saved; it is changed.
        sync: The strategy of the run that goes on.
        arrays: Know how that run is divided among ranks.
    """
    before = SyncConfig.read(meta.config["sync"], Place(("sync",)))
    if before.strategy != sync.strategy:
        dropped = state.take_section("strategy")
        say_dropped(dropped.names(), f"the run had the strategy {before.strategy!r}")
    elif _compressor(before) != _compressor(sync):
        dropped = state.take_section("strategy.compression")
        say_dropped(dropped.names(), f"compression was {_compressor(before)!r}")
    if not arrays.fits_own(meta):
        lost = [name for name in meta.own if name not in state.shared]
        now = f"there are {arrays.context.size}"
        if meta.ranks == arrays.context.size:
            now = "they have other parts of the model"
        say_dropped(lost, f"each of {meta.ranks} ranks had its own, now {now}")
    return state


def say_dropped(names: Iterable[str], why: str) -> None:
    """Say which state cannot be used.

    Args:
        names: Names of arrays that are dropped.
    """
    short = dict.fromkeys(name.split(":")[0] for name in names)
    if short:
        logger.status(f"not used from the checkpoint: {', '.join(short)} ({why})")


def _compressor(sync: SyncConfig) -> str:
    """The name of the compressor; "none" also for strategies without."""
    return getattr(getattr(sync.options, "compression", None), "name", "none")


def collect_state(parts: Mapping[str, Stateful]) -> RunState:
    """Return the states of the parts, each in the section of its name."""
    state = RunState()
    for name, part in parts.items():
        state.add(name, part.state())
    return state
