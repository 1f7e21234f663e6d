"""The flat buffers: every parameter of a model is a view into one contiguous array, and every
gradient into a second."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import chain
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import DTypeLike, NDArray

from mpidl.backend import Array, Ops
from mpidl.backend.contract.optim import Slots
from mpidl.former import with_former_names
from mpidl.former.names import warn
from mpidl.nn.specs import INITIALIZERS, Layout, ParameterSpec, Slot, layers_of
from mpidl.nn.storage import Storage, WholeStorage
from mpidl.nn.tied import TiedCopy, Ties

if TYPE_CHECKING:
    from mpidl.nn.usage import Binding

Reduce = Callable[[NDArray[np.float64]], None]


@dataclass
class ParameterShard:
    """The parameters that one rank's optimizer updates, where those are not the whole model.

    Attributes:
        dtype: Type of values and gradients.
        values: (length,) pieces of the flat buffer, one behind the other.
        gradients: (length,), likewise.
        slots: Every tensor of the model, as the range of the shard that holds some of it (it may
            be empty).
        reduce: Sums a float64 host array over the ranks that hold the other shards, in place;
            None where nothing that the optimizer computes is to be summed.
        reduce_layers: The same over the ranks that hold other layers of the model.
        reduce_parts: Turns a float64 host array (tensors,) of sums over the elements of each tensor
            into those of whole tensors, in place, where ranks have parts of some of them.
        ranges: Ranges of buffers like `gradients`, by length, as kernels take them.
    """

    ops: Ops
    dtype: np.dtype[Any]
    values: Array
    gradients: Array
    slots: dict[str, Slot]
    reduce: Reduce | None = None
    reduce_layers: Reduce | None = None
    reduce_parts: Reduce | None = None
    ranges: dict[int, Slots] = field(default_factory=dict)

    @property
    def length(self) -> int:
        """Number of elements."""
        return int(self.values.size)


@with_former_names
class FlatParameters:
    """The parameters of a model, and what belongs to them.

    Padding between parameters is always zero, in values as in gradients.

    Args:
        specs: What the layers declare, in their order.
        dtype: Type of values and gradients.
        spare: Elements behind the gradients: a training step sends its scalars (loss, counts,
            flags) in the same message as its gradients.
        compute_dtype: Type of activations. Where it has 16 bits, layers see rounded copies of the
            matrices, made by `refresh`, while `values` are the master weights (Micikevicius et
            al., 2018).
        whole: Layout of the whole model, where these are the parameters of some of its layers.
        ties: Which of them several layers use; None: none.

    Attributes:
        storage: Where values and gradients lie; `use` replaces it.
        values: (n,) parameters; (0,) where the storage holds them elsewhere.
        gradients: (n,) or (0,), likewise.
        message: The gradients with the spare elements behind them.
        spare: (spare,) the elements behind the gradients.
        state: What is not trainable.
        copies: (n,) 16-bit copies, or (0,).
        frozen_copies: The same of the state, where some of it is frozen.
        lent: Copies of parameters that other stages have, by name.
        slots: Where each parameter lies, by name.
        state_slots: Where each part of `state` lies, by name.
        length: n, a multiple of `ALIGNMENT`.
        reduce: As of a `ParameterShard`: nothing is to be summed.
        reduce_layers: As of a `ParameterShard`; None where this is the whole model.
        reduce_parts: As of a `ParameterShard`; None where all tensors are whole.
        ranges: As of a `ParameterShard`.
        whole: Layout of the whole model.
        untouched: Nobody has initialized them, as far as is known.
        bindings: Parameter bindings of layers that use or change parameters, by layer name.
        on_demand: The model is a module that ZeRO stage 3 shards, so it never has whole buffers.
        requests: The `ShardingProtocol` of such a module.
    """

    def __init__(
        self,
        specs: Sequence[ParameterSpec],
        ops: Ops,
        dtype: DTypeLike = np.float32,
        spare: int = 8,
        *,
        compute_dtype: DTypeLike | None = None,
        whole: Layout | None = None,
        ties: Ties | None = None,
    ) -> None:
        self.ops = ops
        self.dtype = np.dtype(dtype)
        self.compute_dtype = self.dtype if compute_dtype is None else np.dtype(compute_dtype)
        self.reduce: Reduce | None = None
        self.reduce_layers: Reduce | None = None
        self.reduce_parts: Reduce | None = None
        self.ranges: dict[int, Slots] = {}
        own = self._own = Layout.of(specs)
        self.whole = whole or own
        self.slots, self.length, self.state_slots = own.slots, own.length, own.state_slots
        zeros = ops.xp.zeros
        self.state: Array = zeros(own.state_length, self.dtype)
        copied = self.length if self.compute_dtype != self.dtype else 0
        self.copies: Array = zeros(copied, self.compute_dtype)
        frozen = own.state_length if copied and own.frozen else 0
        self.frozen_copies: Array = zeros(frozen, self.compute_dtype)
        self._copied: dict[str, Array] = {}  # views, by parameter
        self._unused: dict[str, Array] = {}  # gradients that nobody wants, by frozen parameter
        self.ties = ties or Ties()
        self.lent = {
            spec.name: TiedCopy(
                zeros(spec.shape, self.compute_dtype if spec.has_copy else self.dtype),
                zeros(spec.shape, self.dtype),
            )
            for spec in chain.from_iterable(self.ties.lent)
        }
        self.on_demand = bool(self.slots) and all(s.spec.on_demand for s in self.slots.values())
        self.requests: Any = None
        length = 0 if self.on_demand else self.length
        values, message = zeros(length, self.dtype), zeros(length + spare, self.dtype)
        self.untouched = True
        self.bindings: dict[str, Binding] = {}
        self.use(WholeStorage(values, message))

    def use(self, storage: Storage) -> None:
        """Let values and gradients lie elsewhere from now on; they are not copied.

        Strategies call this before the first step. Views of single parameters that were taken
        before are out of date.
        """
        self.storage = storage
        self.values: Array = storage.values
        self.gradients: Array = storage.gradients
        self.message: Array = storage.message
        self.spare: Array = storage.message[storage.gradients.size :]

    @property
    def count(self) -> int:
        """Number of parameters, padding not counted."""
        return self._own.count

    @property
    def statistics(self) -> Array:
        """The part of the state that is not frozen, a view."""
        return self.state[: self._own.statistics]

    @property
    def gathers_in_passes(self) -> bool:
        """Whether the ranks gather parameters together in the middle of a pass (see `Storage`)."""
        return self.storage.gathers_in_passes

    def value(self, name: str) -> Array:
        """The parameter or state `name` in its own shape, a view; of the master weights."""
        if name in self.state_slots:
            return self.state_slots[name].view(self.state)
        if name not in self.slots:
            return self.value(self._renamed(name))
        return self.storage.value(self.slots[name])

    def assign(self, name: str, values: Array) -> None:
        """Set a parameter or state, or the part of it that this rank stores."""
        if name in self.slots:
            self.storage.assign(self.slots[name], values)
        else:
            self.value(name)[...] = values

    def _renamed(self, name: str) -> str:
        """What a parameter is called now that 0.1.0 called `name`."""
        from mpidl.migrations import parameters_1

        new = parameters_1.rename(name)
        if new == name or new not in {*self.slots, *self.state_slots}:
            raise KeyError(name)
        warn(f"parameter {name!r} is outdated since mpidl 0.2.0: use {new!r}")
        return new

    def compute_value(self, name: str) -> Array:
        """The parameter or state `name` as layers compute with it."""
        slot = self.slots.get(name)
        if slot is None:
            slot = self.state_slots.get(name)
            return self._copy(slot) if slot and slot.spec.has_copy else self.value(name)
        return self._copy(slot) if slot.spec.has_copy else self.storage.value(slot)

    def addend(self, name: str) -> Array:
        """The vector `name` in the dtype of activations: products add it to their sums."""
        return self._copy(self.slots.get(name) or self.state_slots[name])

    def _copy(self, slot: Slot) -> Array:
        """The 16-bit copy of a parameter; where there is none, the parameter."""
        if self.compute_dtype == self.dtype:
            return self.value(slot.spec.name)
        view = self._copied.get(slot.spec.name)
        if view is None:
            copies = self.frozen_copies if slot.spec.frozen else self.copies
            view = self._copied[slot.spec.name] = slot.view(copies)
        return view

    def refresh(self, *, train: bool = False) -> None:
        """Make the 16-bit copies again, after the values have changed.

        Args:
            train: A training pass follows, which needs values that somebody has initialized.
        """
        if train and self.untouched:
            self.initialize_if_untouched()
        if self.copies.size:
            self.ops.round_copy(self.values, self.copies)
        if self.frozen_copies.size:
            self.ops.round_copy(self.state, self.frozen_copies)

    def gradient(self, name: str) -> Array:
        """The gradient of `name` in its own shape, a view; of a frozen one memory to write to."""
        slot = self.slots.get(name)
        if slot is None and name in self.state_slots:
            shape = self.state_slots[name].spec.shape
            if name not in self._unused:
                self._unused[name] = self.ops.xp.zeros(shape, self.dtype)
            return self._unused[name]
        return self.storage.gradient(slot or self.slots[self._renamed(name)])

    def tied_value(self, name: str) -> Array:
        """As `compute_value`, for a layer that is tied to the one that has the parameter."""
        loan = self.lent.get(name)
        return self.compute_value(name) if loan is None else loan.value

    def tied_gradient(self, name: str) -> Array:
        """As `gradient`, for a layer that is tied to the one that has the parameter: to add to."""
        loan = self.lent.get(name)
        return self.gradient(name) if loan is None else loan.gradient

    @cached_property
    def holders(self) -> frozenset[str]:
        """Names of the layers that have trained parameters, also in layers within them."""
        return layers_of(self.slots)

    @cached_property
    def _frozen_holders(self) -> frozenset[str]:
        return layers_of(self._own.frozen)

    def is_frozen(self, layer: str) -> bool:
        """Whether a layer has parameters, and all of them are frozen."""
        return layer in self._frozen_holders and layer not in self.holders

    def is_shared(self, name: str) -> bool:
        """Whether the layer that has the parameter adds its gradient to those of others."""
        return any(name in names for names in self.ties.shared)

    def initialize(self, seed: int, names: Iterable[str] | None = None) -> None:
        """Fill the values; the same on every rank and backend, whatever the number of ranks.

        Args:
            names: The parameters and state to fill; None: all.
        """
        self.untouched = False
        for name in (*self.slots, *self.state_slots) if names is None else names:
            self.assign(name, self.ops.to_device(self.initial(name, seed)))

    def initialize_if_untouched(self, seed: int = 0) -> None:
        """Initialize what nobody has, and nobody has filled: layers learn nothing from zeros.

        A single one does, as in linear and logistic regression, and begins there.
        """
        matrices = sum(len(slot.spec.shape) > 1 for slot in self.slots.values())
        partitioned = not self.values.size
        if self.untouched and matrices > 1 and not (partitioned or self.ops.xp.any(self.values)):
            self.initialize(seed)
        self.untouched = False

    def initial(self, name: str, seed: int) -> NDArray[Any]:
        """What `initialize` gives a parameter or state, on the host."""
        slot = self.slots[name] if name in self.slots else self.state_slots[name]
        spec = slot.spec
        host: NDArray[Any]
        if spec.draw is not None:
            host = spec.draw(seed)
        else:
            index = self.whole.numbers[name]
            generator = np.random.Generator(np.random.Philox(key=[seed, index]))
            host = INITIALIZERS[spec.init](generator, spec.whole.shape, spec.fan_in)
        if spec.slab is not None:
            host = spec.slab.take(host).reshape(spec.shape)
        return host.astype(self.dtype, copy=False)

    def make_shard(
        self, pieces: Sequence[tuple[int, int]], reduce: Reduce | None = None
    ) -> ParameterShard:
        """A shard of some elements, in zeroed memory of its own.

        Args:
            pieces: Ranges [start, stop) of the flat buffer, one behind the other in the shard. All
                elements of a tensor that are in the shard lie in one of them.
            reduce: See `ParameterShard`.
        """
        slots = {name: replace(slot, start=0, stop=0) for name, slot in self.slots.items()}
        low = 0
        for start, stop in pieces:
            for name, slot in self.slots.items():
                first, last = max(slot.start, start), min(slot.stop, stop)
                if first < last:
                    slots[name] = replace(slot, start=low + first - start, stop=low + last - start)
            low += stop - start
        values, gradients = (self.ops.xp.zeros(low, self.dtype) for _ in range(2))
        others = reduce, self.reduce_layers, self.reduce_parts
        return ParameterShard(self.ops, self.dtype, values, gradients, slots, *others)

    def first_nonfinite(self, flat: Array) -> str | None:
        """The first parameter whose part of `flat` (n,) holds a NaN or an infinity, or None."""
        xp: Any = self.ops.xp
        for name, slot in self.slots.items():
            if not bool(xp.isfinite(flat[slot.start : slot.stop]).all()):
                return name
        return None
