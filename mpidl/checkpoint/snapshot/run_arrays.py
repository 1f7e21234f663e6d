"""Maps a rank's parameter and optimizer arrays to and from the arrays of a checkpoint.

A checkpoint holds flat arrays over the whole model and does not depend on the parallel layout.
Ranks with any layout find their elements by the offsets of the parameters.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import DTypeLike, NDArray

from mpidl.backend import Array
from mpidl.base.log import logger
from mpidl.checkpoint.file.format import AVERAGE, OWN, SHARED, Meta
from mpidl.checkpoint.snapshot.pieces import (
    ArrayPiece,
    Dataset,
    Scattered,
    SlabPiece,
    Snapshot,
    distribute_pieces,
    select,
)
from mpidl.collectives import all_gather
from mpidl.collectives.schedule import block_range, segments
from mpidl.comm.context import Context
from mpidl.config import SyncConfig
from mpidl.errors import NumericsError
from mpidl.nn import FlatParameters, Model
from mpidl.nn.specs import Layout, ParameterPart, Slot
from mpidl.optim import Optimizer, RunState, Stateful
from mpidl.options import Place
from mpidl.parallel.section import ParallelConfig
from mpidl.sync.asynchronous.strategy import UNCORRECTED, AsynchronousStrategy
from mpidl.sync.strategy import Strategy

if TYPE_CHECKING:
    from mpidl.parallel.ranks import Division


class Placement:
    """Map a model-parallel rank's flat arrays to the arrays over the whole model.

    Args:
        of_state: Map arrays laid out like `parameters.state`, instead of like the parameters.
    """

    def __init__(self, parameters: FlatParameters, division: Division, *, of_state: bool) -> None:
        whole = parameters.whole
        self.ops = parameters.ops
        self.local = parameters.state_slots if of_state else parameters.slots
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
        """The ranges of the whole array that hold this rank's layers, including padding."""
        edges = [slot.start for slot in self.every.values()]
        ends = dict(zip(self.every, [*edges[1:], self.size], strict=True))
        spans: list[tuple[int, int]] = []
        for name in self.local:
            start = self.every[name].start
            if spans and spans[-1][1] == start:
                spans[-1] = spans[-1][0], ends[name]
            else:
                spans.append((start, ends[name]))
        return spans

    def save(self, array: Array) -> Scattered:
        """Return the pieces of a model-parallel array that this rank writes to a file. Collective.

        Apart from these pieces, a rank holds at most one full parameter at a time.
        """
        shares = []
        for first, last in self._spans:
            low, high = block_range(self.holder, self.holders, last - first)
            shares.append((first + low, self.ops.xp.zeros(high - low, array.dtype)))
        for name, slot in self.local.items():
            place = self.every[name]
            values = self._make_whole(slot, array[slot.start : slot.stop])
            for low, share in shares:
                start, stop = max(low, place.start), min(low + share.size, place.stop)
                if start < stop:
                    overlap = values[start - place.start : stop - place.start]
                    share[start - low : stop - low] = overlap
        return Scattered(self.size, np.dtype(array.dtype), shares)

    def _make_whole(self, slot: Slot, values: Array) -> Array:
        """All-gather a parameter that is sharded by tensor or expert parallelism."""
        slab = slot.spec.slab
        if slab is None:
            return values
        xp, group = self.ops.xp, self.groups[slab.among]
        parts = [_part_of(slab, rank, group.size) for rank in range(group.size)]
        gathered = xp.zeros((group.size, max(part.size for part in parts)), values.dtype)
        gathered[group.rank, : values.size] = values
        all_gather(gathered.reshape(-1), comm=group, name=slot.spec.name)
        whole: Array = xp.empty(slot.spec.whole.size, values.dtype)
        for part, row in zip(parts, gathered, strict=True):
            part.put(row[: part.size], whole)
        return whole

    def request(
        self, name: str, dtype: DTypeLike
    ) -> tuple[NDArray[Any], list[ArrayPiece | SlabPiece]]:
        """Allocate a host array for this rank's part; return it and the ranges to load into it."""
        array = np.zeros(self.length, dtype)
        pieces: list[ArrayPiece | SlabPiece] = []
        for key, slot in self.local.items():
            start, slab = self.every[key].start, slot.spec.slab
            values = array[slot.start : slot.stop]
            pieces.append(
                ArrayPiece(name, start, values)
                if slab is None
                else SlabPiece(name, start, values, slab)
            )
        return array, pieces


def load_part(model: Model, division: Division, snapshot: Snapshot, context: Context) -> None:
    """Load this rank's part of a model-parallel model from a checkpoint. Collective.

    Args:
        model: This rank's part of the model.
        snapshot: This rank's share of a checkpoint; its averaged weights are used if it has any.
        context: The ranks whose snapshots together make up the checkpoint.
    """
    weights = AVERAGE if AVERAGE in snapshot.datasets else "parameters"
    targets = {weights: model.parameters.values, "state": model.parameters.state}
    wanted: list[ArrayPiece | SlabPiece] = []
    arrays = {}
    for name in (name for name in targets if name in snapshot.datasets):
        places = Placement(model.parameters, division, of_state=name == "state")
        arrays[name], pieces = places.request(name, snapshot.datasets[name].dtype)
        wanted += pieces
    distribute_pieces([snapshot], wanted, context)
    for name, array in arrays.items():
        targets[name][...] = model.ops.to_device(array)


def stored_state_layout(parameters: FlatParameters, meta: Meta) -> Layout:
    """Return the layout of a checkpoint's array "state", which lacks its external parameters."""
    external = meta.external.tensors if meta.external else {}
    slots = parameters.whole.state_slots.items()
    stored = [(name, slot.spec) for name, slot in slots if name not in meta.parameters]
    return Layout.of([replace(spec, external=name in external) for name, spec in stored])


def locate_slots(layout: Layout) -> dict[str, tuple[int, list[int]]]:
    """Return each parameter's offset and shape, in the form of `Meta.parameters`."""
    slots = layout.slots.items()
    return {name: (int(slot.start), list(map(int, slot.spec.shape))) for name, slot in slots}


def describe_parameters(
    parameters: FlatParameters, config: dict[str, Any], step: int, **fields: Any
) -> Meta:
    """Return the metadata of a checkpoint of a model; `fields` are those of `Meta`."""
    whole = parameters.whole
    if whole.frozen:
        fields["frozen"] = {name: int(slot.start) for name, slot in whole.frozen.items()}
        fields["thawed"] = locate_slots(whole.thaw())
    return Meta.of(config, step, parameters=locate_slots(whole), **fields)


def _part_of(slab: ParameterPart, rank: int, size: int) -> ParameterPart:
    """Return another rank's shard of the same parameter."""
    start, stop = block_range(rank, size, slab.view[slab.axis])
    return replace(slab, start=start, stop=stop)


OWN_STATISTICS = ("statistics.statistics", "statistics.ranges")  # laid out like the state buffer
TOGETHER = 1 << 20  # elements checked at a time


@dataclass(eq=False)
class RunArrays:
    """This rank's parameters, optimizer buffers and layer state, for saving and restoring.

    Args:
        strategy: Determines which rank holds which shard.
        division: The model-parallel layout, if any.
    """

    model: Model
    optimizer: Optimizer
    strategy: Strategy
    context: Context
    division: Division | None = None

    def __post_init__(self) -> None:
        self.places: dict[bool, Placement] = {}  # by `of_state`; empty without model parallelism
        if (division := self.division) is not None:
            for of_state in (False, True):
                parameters = self.model.parameters
                self.places[of_state] = Placement(parameters, division, of_state=of_state)

    def names(self) -> set[str]:
        """Return the names of the optimizer and layer state datasets of a checkpoint."""
        state = {"state"} if self.model.parameters.whole.state_length else set()
        return {f"optimizer.{name}" for name in self.optimizer.state} | state

    def layout(self) -> dict[str, tuple[int, list[int]]]:
        """Return each parameter's offset in the flat buffer and its shape."""
        return locate_slots(self.model.parameters.whole)

    def describe(self, config: dict[str, Any], step: int, **fields: Any) -> Meta:
        """Return the metadata of a checkpoint of these arrays; `fields` are those of `Meta`."""
        return describe_parameters(self.model.parameters, config, step, **fields)

    def select(self, meta: Meta, state: RunState) -> Snapshot:
        """Return this rank's part of a checkpoint, as views of the arrays. Collective.

        Raises:
            NumericsError: A parameter is not finite; on all ranks.
        """
        snapshot = select(meta, self.collect(), state, self.context)
        error = None
        pieces = (piece for piece in snapshot.pieces if piece.dataset == "parameters")
        if name := next(filter(None, map(self._first_nonfinite, pieces)), None):
            error = NumericsError(
                f"parameter {name} is not finite after step {meta.step}; it was not saved",
                remedy="lower optim.lr; resume from the last checkpoint with --resume",
            )
        self.context.raise_on_all(error, "checkpointing")
        return snapshot

    # --- saving ---
    def collect(self) -> dict[str, Array | Scattered]:
        """Return all arrays by dataset name, as views. Collective if they are sharded."""
        arrays: dict[str, Array | Scattered] = {"parameters": self._parameters()}
        for name, array in self.optimizer.state.items():
            scattered = self._scatter(array, saving=True)
            arrays[f"optimizer.{name}"] = scattered or self._place(self.strategy.gather_full(array))
        whole = self.model.parameters.whole
        if whole.state_length:
            arrays["state"] = self._place(self.model.parameters.state, of_state=True)
        return arrays

    def _place(self, array: Array, *, of_state: bool = False) -> Array | Scattered:
        """Map one of this rank's arrays to its pieces of the array over the whole model."""
        return self.places[of_state].save(array) if self.places else array

    def _parameters(self) -> Array | Scattered:
        if self.model.parameters.gathers_in_passes:
            scattered = self._scatter(self.strategy.shard.values, saving=True)
            if scattered is not None:
                return scattered
        return self._place(self.strategy.values())

    def _scatter(self, array: Array, *, saving: bool = False) -> Scattered | None:
        """Return this rank's ZeRO shard as pieces of the whole array; None to gather instead."""
        if self.strategy.partition is None or self.division is not None:
            return None
        pieces, low = [], 0
        parameters = self.model.parameters
        for start, stop in self.strategy.partition:
            # The replicas of a shard each save a part of it, and each restore all of it.
            first, last = block_range(*self.strategy.replica if saving else (0, 1), stop - start)
            pieces.append((start + first, array[low + first : low + last]))
            low += stop - start
        return Scattered(parameters.whole.length, array.dtype, pieces)

    def _first_nonfinite(self, piece: ArrayPiece) -> str | None:
        xp: Any = self.model.ops.xp
        for start, stop in segments((0, piece.values.size), TOGETHER):
            finite = xp.isfinite(piece.values[start:stop])
            if not bool(finite.all()):
                place = piece.start + start + int(self.model.ops.to_host(finite).argmin())
                slots = self.model.parameters.whole.slots.items()
                return next(name for name, slot in slots if slot.start <= place < slot.stop)
        return None

    # --- restoring ---
    def fits_own(self, meta: Meta) -> bool:
        """Return whether the checkpoint has the same rank count and parallel layout as this job."""
        before = ParallelConfig.read(meta.config.get("parallel", {}), Place(("parallel",)))
        now = ParallelConfig() if self.division is None else self.division.config
        return meta.ranks == self.context.size and now.gives_same_parts(before)

    def fill(self, snapshots: Sequence[Snapshot]) -> RunState:
        """Restore parameters and buffers from the snapshots of all ranks. Collective.

        Args:
            snapshots: This rank's snapshots; at least one.

        Returns:
            The run state. It includes this rank's own entries if `fits_own` is true.
        """
        meta, datasets = snapshots[0].meta, snapshots[0].datasets
        whole: dict[str, NDArray[Any]] = {}
        wanted: list[ArrayPiece | SlabPiece] = []
        for name, dataset in datasets.items():
            if not name.startswith(OWN) and name not in self._scattered():
                whole[name], pieces = self._request(name, dataset)
                wanted += pieces
        local: dict[str, NDArray[Any]] = {}
        for name, arrays in meta.own.items() if self.fits_own(meta) else ():
            shape = arrays.shapes[self.context.rank]
            if shape is not None:
                local[name] = np.empty(shape, arrays.dtype)
                start, _ = arrays.span(self.context.rank)
                wanted.append(ArrayPiece(f"{OWN}{name}", start, local[name].reshape(-1)))
        for name, scattered in self._scattered().items():
            wanted += [ArrayPiece(name, start, values) for start, values in scattered.pieces]
        distribute_pieces(snapshots, wanted, self.context, self.model.ops.to_device)
        if meta.external is not None and self.model.parameters.external is None:
            self._load_moved_state(whole.pop("state", None), meta)
            local = {n: array for n, array in local.items() if n not in OWN_STATISTICS}
        self._load(whole)
        shared = {n: whole[f"{SHARED}{n}"].reshape(shape) for n, shape in meta.shared.items()}
        numbers = {name: np.array([value]) for name, value in meta.numbers.items()}
        return RunState(shared | numbers, local)

    def _load_moved_state(self, stored: NDArray[Any] | None, meta: Meta) -> None:
        """Load the state of a checkpoint whose external parameters are now in the state buffer."""
        parameters = self.model.parameters
        for name, slot in stored_state_layout(parameters, meta).state_slots.items():
            if stored is not None and not slot.spec.external:
                parameters.assign(name, self.model.ops.to_device(np.asarray(slot.view(stored))))

    def _request(
        self, name: str, dataset: Dataset
    ) -> tuple[NDArray[Any], list[ArrayPiece | SlabPiece]]:
        """Allocate a host array for a dataset, and return it with the pieces that fill it."""
        if self.places and not name.startswith(SHARED):
            return self.places[name == "state"].request(name, dataset.dtype)
        values = self.model.parameters.values
        is_in_place = name == "parameters" and self.strategy.partition is not None
        if is_in_place and isinstance(values, np.ndarray) and values.size == dataset.size:
            return values, [ArrayPiece(name, 0, values)]
        array = np.empty(dataset.size, dataset.dtype)
        return array, [ArrayPiece(name, 0, array)]

    def _scattered(self) -> dict[str, Scattered]:
        """Return the ZeRO-sharded arrays by name. Checkpoints are loaded directly into them."""
        arrays = {
            f"optimizer.{n}": self._scatter(array) for n, array in self.optimizer.state.items()
        }
        if self.model.parameters.gathers_in_passes:
            arrays["parameters"] = self._scatter(self.strategy.shard.values)
        return {name: pieces for name, pieces in arrays.items() if pieces is not None}

    def _load(self, whole: dict[str, NDArray[Any]]) -> None:
        """Copy loaded host arrays into the model and the optimizer."""
        to_device = self.model.ops.to_device
        self.model.parameters._mark_all_set()
        if "parameters" in whole:
            self.strategy.load_values(to_device(whole["parameters"]))
        if self.model.parameters.gathers_in_passes:  # discards buckets that were gathered before
            self.strategy.share_values()
        for name, array in self.optimizer.state.items():
            if f"optimizer.{name}" in whole:
                self.strategy.load_shard(whole[f"optimizer.{name}"], array)
        if "state" in whole:
            self.model.parameters.state[...] = to_device(whole["state"])


def keep_usable(state: RunState, meta: Meta, sync: SyncConfig, arrays: RunArrays) -> RunState:
    """Drop the saved state that does not fit the current strategy or rank count, and log it.

    Args:
        state: The saved run state. Modified in place.
        sync: The `[sync]` settings of the resumed run.
    """
    before = SyncConfig.read(meta.config["sync"], Place(("sync",)))
    if before.strategy != sync.strategy:
        dropped = state.take_section("strategy")
        log_dropped(dropped.names(), f"the run had the strategy {before.strategy!r}")
    elif issubclass(sync.chosen, AsynchronousStrategy):
        if meta.has_uncorrected_updates:
            state.shared[f"strategy.{UNCORRECTED}"] = np.ones(1)
    elif _compressor(before) != _compressor(sync):
        dropped = state.take_section("strategy.compression")
        log_dropped(dropped.names(), f"compression was {_compressor(before)!r}")
    if not arrays.fits_own(meta):
        lost = [name for name in meta.own if name not in state.shared]
        now = f"there are {arrays.context.size}"
        if meta.ranks == arrays.context.size:
            now = "they have other parts of the model"
        log_dropped(lost, f"each of {meta.ranks} ranks had its own, now {now}")
    return state


def log_dropped(names: Iterable[str], why: str) -> None:
    """Log the names of the saved arrays that cannot be used, and the reason."""
    short = dict.fromkeys(name.split(":")[0] for name in names)
    if short:
        logger.status(f"not used from the checkpoint: {', '.join(short)} ({why})")


def _compressor(sync: SyncConfig) -> str:
    """Return the name of the gradient compressor, or "none"."""
    return getattr(getattr(sync.options, "compression", None), "name", "none")


def collect_state(parts: Mapping[str, Stateful]) -> RunState:
    """Combine the states of the components into one `RunState`, with a section per name."""
    state = RunState()
    for name, part in parts.items():
        state.add(name, part.state())
    return state
