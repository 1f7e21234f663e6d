"""The optimizer base class, reductions over sharded parameters, and resumable run state."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field
from typing import Any, ClassVar, Protocol, SupportsFloat

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from mpidl.backend import Array, Ops, StepRate
from mpidl.backend.array import as_number
from mpidl.backend.contract.optim import FusedGroup, scale_rate
from mpidl.backend.kernels import codes
from mpidl.comm.phases import inner_updates, loop_listeners, note_step
from mpidl.errors import ConfigError
from mpidl.nn import FlatParameters, ParameterShard
from mpidl.nn.layer import require_opt_in
from mpidl.nn.rows import TableRows
from mpidl.options import NotNegativeNumber, Place, Section

Arrays = dict[str, NDArray[Any]]


@dataclass
class RunState:
    """Named host arrays to save in a checkpoint.

    A name may be both shared and per-rank. The per-rank array is restored if the number of ranks is
    unchanged, and the shared array otherwise.

    Attributes:
        shared: Arrays that are equal or interchangeable across ranks.
        own: Per-rank arrays.
    """

    shared: Arrays = field(default_factory=dict)
    own: Arrays = field(default_factory=dict)

    def set_numbers(self, *, own: bool = False, **values: float) -> None:
        """Store scalars. With `own=True` they are also stored per rank."""
        for name, value in values.items():
            self.shared[name] = np.array([value], np.float64)
            if own:
                self.own[name] = self.shared[name].copy()

    def take_number(self, name: str, default: float) -> float:
        """Remove and return the scalar `name`, or `default` if it is missing."""
        array = self.take(name)
        return default if array is None else float(array.reshape(-1)[0])

    def keep_apart(self) -> None:
        """Mark all arrays except scalars as per-rank state, as model parallelism requires.

        Scalars stay shared, because they are equal on all model-parallel ranks.
        """
        for name in [name for name, array in self.shared.items() if array.shape != (1,)]:
            self.own.setdefault(name, self.shared.pop(name))

    def take(self, name: str) -> NDArray[Any] | None:
        """Remove and return the array `name`, preferring the per-rank array; None if missing."""
        shared = self.shared.pop(name, None)
        local = self.own.pop(name, None)
        return shared if local is None else local

    def add(self, prefix: str, other: RunState) -> None:
        """Merge in another state, naming its entries "prefix.name"."""
        self.shared |= {f"{prefix}.{name}": array for name, array in other.shared.items()}
        self.own |= {f"{prefix}.{name}": array for name, array in other.own.items()}

    def take_section(self, prefix: str) -> RunState:
        """Remove and return the entries that `add` stored under `prefix`."""
        start = f"{prefix}."
        section = RunState()
        for target, source in ((section.shared, self.shared), (section.own, self.own)):
            for name in [name for name in source if name.startswith(start)]:
                target[name.removeprefix(start)] = source.pop(name)
        return section

    def names(self) -> Iterator[str]:
        """Yield each name once."""
        yield from dict.fromkeys((*self.shared, *self.own))


class Stateful(Protocol):
    """An object that can save and restore a `RunState`."""

    def state(self) -> RunState:
        """Return the state, as copies or as arrays that stay unchanged until they are saved."""

    def load_state(self, state: RunState) -> None:
        """Restore the state returned by `state`.

        Args:
            state: Saved state. Restored entries are removed from it; missing entries are
                reinitialized.
        """


Parameters = FlatParameters | ParameterShard
EMA = "ema"  # key in `Optimizer.state` of the moving average of the values, if a run keeps it
HOST_CHUNK = 1 << 16  # elements of a temporary array in an update without a fused kernel
DEVICE_CHUNK = 1 << 24


@dataclass(frozen=True)
class ParameterGroup:
    """Parameters with their own learning rate and optimizer options.

    Attributes:
        names: Names of the parameters in the model.
        lr_factor: Multiplies the learning rate of each step.
        options: The options that differ from the optimizer's.
    """

    names: frozenset[str]
    lr_factor: float = 1.0
    options: Mapping[str, Any] = field(default_factory=dict)


@dataclass(frozen=True)
class TableUpdate:
    """The inputs of the update of one embedding table.

    Attributes:
        values: (rows, width) view of the table.
        state: (rows, width) view of each optimizer buffer.
        count: The step count of the table, from 1.
    """

    values: NDArray[Any]
    state: Arrays
    gradient: TableRows
    lr: float
    count: int


def sum_over_ranks(parameters: Parameters, total: NDArray[np.float64]) -> None:
    """Sum `total` in place over the ranks that hold other shards or layers of the model.

    Args:
        total: (n,) statistics of this rank's parameters; afterwards statistics of the whole model.
    """
    for reduce in (parameters.reduce, parameters.reduce_layers):
        if reduce is not None:
            reduce(total)


def sum_over_tensors(parameters: Parameters, each: NDArray[np.float64]) -> float:
    """Return the sum of a per-tensor statistic over the whole model, across all ranks.

    Args:
        each: (n,) value for each local tensor; modified in place. Without tensor parallelism, the
            entries may correspond to any ranges of the buffer.
    """
    if parameters.reduce_parts is not None:
        parameters.reduce_parts(each)
    total = each.sum(keepdims=True)
    sum_over_ranks(parameters, total)
    return float(total[0])


def mean_over_parts(parameters: Parameters, figure: float) -> float:
    """Average a non-negative value over the tensor-parallel ranks.

    Returns:
        A value that is the same on these ranks, and nonzero if `figure` is nonzero on any of them.
    """
    if parameters.reduce_parts is None:
        return figure
    each = np.full(len(parameters.slots), figure)
    parameters.reduce_parts(each)
    return float(each.mean())


class Optimizer(ABC):
    """Base class of optimizers, which update `parameters.values` from `parameters.gradients`.

    A subclass names its state in `buffers`, writes `_update`, and may extend `Options`.

    Args:
        parameters: The whole flat buffer, or the shard of it that this rank updates.
        options: Fields of `Options`, by keyword.

    Attributes:
        options: The validated options.
        buffers: The names of the state buffers, which start as zeros.
        momentum_option: The option that `one_cycle` varies. Set it to "" if there is no momentum.
        takes_control_array: Whether `_update` accepts its learning rate in a GPU array.
        state: State buffers by name, each shaped like the values. Saved in checkpoints.
        capturable: Whether a CUDA graph may capture the update. A user's subclass must set it.
        missed: For each parameter, the number of steps so far in which it had no gradient.
        groups: Empty, or a partition of all parameters. Requires `uses_spans`.

    Raises:
        ConfigError: An option is unknown or invalid.

    Example:
        >>> from mpidl import create_ops, nn
        >>> class RMSprop(Optimizer):
        ...     buffers = ("squares",)
        ...     momentum_option = ""
        ...     takes_control_array = False
        ...
        ...     def _update(self, lr):
        ...         gradients, squares = self.parameters.gradients, self.state["squares"]
        ...         squares += 0.01 * (gradients**2 - squares)
        ...         self.parameters.values[...] -= lr * gradients / (squares**0.5 + 1e-8)
        >>> model = nn.Model([nn.Dense(1)], (1,), create_ops("numpy"))
        >>> model.parameters.gradients[...] = 3
        >>> RMSprop(model.parameters, model.ops).step(0.1)
        >>> model.parameters.value("dense1.bias").round(3).tolist()
        [-1.0]
    """

    class Options(Section, frozen=True):
        """Options of every optimizer.

        Attributes:
            weight_decay: Weight decay coefficient, scaled by the learning rate.
        """

        weight_decay: NotNegativeNumber = 0.0

    buffers: ClassVar[tuple[str, ...]] = ()  # names of its state
    per_tensor: ClassVar[bool] = False  # whether the update needs per-tensor norms
    reads_sums: ClassVar[bool] = False  # whether the update reads reductions on the host
    momentum_option: ClassVar[str] = "momentum"  # which option is the momentum; empty: none
    uses_spans: ClassVar[bool] = False  # whether its rule skips parameters itself; see `spans`
    takes_control_array: ClassVar[bool] = True  # whether `lr` may be on a GPU; see `StepRate`
    capturable: ClassVar[bool] = True
    groups: Sequence[ParameterGroup] = ()

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        require_opt_in(cls, "capturable")
        if "_update" in vars(cls) or "step" in vars(cls):  # a new rule does not inherit the claim
            cls.uses_spans = vars(cls).get("uses_spans", False)

    def __init__(self, parameters: Parameters, ops: Ops, **options: Any) -> None:
        where = f"{type(self).__name__}(...)"
        self.options = self.Options.read(options, Place(origin=lambda name: where))
        self.ops = ops
        self.bind(parameters)

    def bind(self, parameters: Parameters) -> None:
        """Attach to `parameters`, such as this rank's shard, and reset the state."""
        self._use_device()
        self.parameters = parameters
        vars(self)["count"] = 0  # the model keeps its own count
        self.missed: Counter[str] = Counter()
        self._skipped: Set[str] = frozenset()
        self.state: dict[str, Array] = {
            name: self.ops.xp.zeros(parameters.values.shape, parameters.values.dtype)
            for name in self.buffers  # zeros_like would write them all, zeros takes fresh pages
        }

    @property
    def count(self) -> int:
        """Steps taken so far. Restore it when you resume, since it also selects dropout masks."""
        if "count" not in self.__dict__:  # a wrapper may delegate it with `__getattr__`
            raise AttributeError("count")
        return int(self.__dict__["count"])  # programs save and restore `vars(optimizer)`

    @count.setter
    def count(self, count: int) -> None:
        # A subclass may set it before `bind`, or bind an object of its own.
        attributes = self.__dict__
        if updates := getattr(attributes.get("parameters"), "_updates", None):
            updates.add(int(count) - int(attributes.get("count", 0)))
        attributes["count"] = count

    @property
    def decay_rates(self) -> tuple[float, float]:
        """The (beta1, beta2) of an Adam-like optimizer; zeros for other optimizers."""
        return 0.0, 0.0

    @classmethod
    def is_sparse(cls, options: Section) -> bool:
        """Return whether, with these options, parameters with a zero gradient stay unchanged."""
        return False

    @classmethod
    def dense_option(cls, options: Section) -> str:
        """Return the option that rules out sparse gradients: "name" for the rule itself, or ""."""
        return "name"

    def use_momentum(self, value: float) -> None:
        """Override the momentum option for subsequent steps."""
        self.options = replace(self.options, **{self.momentum_option: value})

    def step(self, lr: StepRate) -> None:
        """Update the parameters from the gradients with learning rate `lr`."""
        self._use_device()
        if type(lr) is not float:
            lr = self._convert_rate(lr)
        self.count += 1
        if self.uses_fused_step:
            self._update_fused(lr)
        elif self.groups:
            self._update_groups(lr)
        else:
            self._update(lr)
        if loop_listeners and not inner_updates.depth:
            note_step(self, lr)

    def _use_device(self) -> None:
        ops = getattr(self, "ops", None)  # a custom rule may need no backend
        if isinstance(ops, Ops):
            ops._use_device()

    def _convert_rate(self, lr: StepRate) -> StepRate:
        """Return any scalar as a Python number. Only a custom rule may take other values."""
        lr = as_number(lr)
        is_custom = not type(self)._update.__module__.startswith("mpidl.optim.")
        if is_custom or isinstance(lr, float):
            return lr
        shape = getattr(lr, "shape", ())
        if self.ops.name != "numpy" and shape == (codes("CONTROL")["size"],):
            return lr
        can_broadcast = self.reads_sums or not getattr(self.ops, "has_c_kernels", True)
        if can_broadcast and shape == self.parameters.values.shape:  # one rate per element
            return self.ops._accept(lr)
        if shape not in ((), (1,)) or not isinstance(lr, SupportsFloat):
            raise ConfigError(
                f"the learning rate must be a number, got {type(lr).__name__}",
                where=f"{type(self).__name__}.step",
                remedy="pass the rate of this step, such as 0.01",
            )
        return float(lr)

    def _fused_rule(self) -> str:
        """Return the name of this rule for `Ops.fused_step`, or "" if it has none."""
        return ""

    @property
    def uses_fused_step(self) -> bool:
        """Return whether `step` uses `Ops.fused_step`, which scales the gradients in place."""
        rule = self._fused_rule()
        return bool(rule) and self.ops.can_fuse(rule, self.parameters.values)

    def _update_fused(self, lr: StepRate) -> None:
        parameters = self.parameters
        calls = []
        for group in self.groups or [ParameterGroup(frozenset(parameters.slots))]:
            options = replace(self.options, **group.options)
            skipped = (parameters.slots.keys() - group.names) | self._skipped
            for count, ranges in self._ranges_by_count(skipped).items():
                calls.append(FusedGroup(ranges, count, group.lr_factor, options))
        buffers = (
            parameters.values,
            parameters.gradients,
            *map(self.state.__getitem__, self.buffers),
        )
        self.ops.fused_step(self._fused_rule(), buffers, calls, lr)

    def _update_groups(self, lr: StepRate) -> None:
        """Run the update once per parameter group, skipping the parameters of other groups."""
        options, skipped, names = self.options, self._skipped, self.parameters.slots.keys()
        try:
            for group in self.groups:
                self._skipped = (names - group.names) | skipped
                if len(self._skipped) < len(names):
                    self.options = replace(options, **group.options)
                    self._update(scale_rate(lr, group.lr_factor))
        finally:
            self.options, self._skipped = options, skipped

    def step_without(self, skipped: Set[str], lr: float) -> None:
        """Take a step that skips the parameters named in `skipped`, and their optimizer state.

        This is how `torch.optim` treats a parameter whose gradient is None.
        """
        self._use_device()
        self.missed.update(skipped)
        self._skipped = skipped
        buffers = () if self.uses_spans else (self.parameters.values, *self.state.values())
        views = [array[part] for array in buffers for part in self._skipped_slices()]
        copies = [view.copy() for view in views]
        try:
            self.step(lr)
        finally:
            self._skipped = frozenset()
        for view, original in zip(views, copies, strict=True):
            view[...] = original

    def spans(self, *buffers: Array) -> list[tuple[int, Sequence[Array]]]:
        """Split buffers into the contiguous ranges that the current step updates.

        Args:
            buffers: (n,) arrays like the values.

        Returns:
            For each range, the step count of its parameters, from 1, and its view of each buffer.
        """
        if not (self.missed or self._skipped or self.parameters.tables):
            return [(self.count, buffers)]
        counts = {
            pair: n for n, ranges in self._ranges_by_count(self._skipped).items() for pair in ranges
        }
        return [(counts[a, b], [array[a:b] for array in buffers]) for a, b in sorted(counts)]

    def _joined_spans(self, *buffers: Array) -> Iterator[tuple[int, Sequence[Array]]]:
        """Yield the elements of `spans`. On a GPU, short ranges are joined to save launches."""
        if self.ops.name != "torch":
            yield from self.spans(*buffers)
            return
        for count, ranges in self._ranges_by_count(self._skipped).items():
            for views in self.ops.each_range(buffers, ranges):
                yield count, views

    def _ranges_by_count(self, skipped: Set[str]) -> dict[int, list[tuple[int, int]]]:
        """Return the contiguous ranges of the other dense parameters, by their step count."""
        tables = self.parameters.tables
        if not (self.missed or skipped or tables):
            return {self.count: [(0, self.parameters.values.size)]}
        ranges: dict[int, list[tuple[int, int]]] = {}
        previous = None  # the missed steps of the preceding parameter, unless it is skipped
        for name, slot in self.parameters.slots.items():
            if slot.start == slot.stop:
                continue
            missed = None if name in skipped or name in tables.slots else self.missed.get(name, 0)
            if missed is not None:
                runs = ranges.setdefault(max(self.count - missed, 1), [])
                runs.append((runs.pop()[0] if missed == previous else slot.start, slot.stop))
            previous = missed
        return ranges

    def _table_updates(self, lr: StepRate) -> Iterator[TableUpdate]:
        """Yield the tables with sparse gradients that this step updates. `spans` omits them."""
        tables = self.parameters.tables
        for name in tables.gradients.keys() - self._skipped:
            gradient = tables.gradients[name]
            rate = float(lr)  # type: ignore[arg-type]  # only GPU steps pass an array
            if tables.rate_divisor != 1 and gradient.ids is not None:
                # Most rows occur in one worker's batch only. An adaptive rule gives them the step
                # of a synchronous run if the gradient is divided instead of the learning rate.
                gradient = TableRows(gradient.ids, gradient.values / tables.rate_divisor)
                rate *= tables.rate_divisor
            values = tables.view(name, self.parameters.values)
            state = {key: tables.view(name, self.state[key]) for key in self.buffers}
            count = max(self.count - self.missed.get(name, 0), 1)
            yield TableUpdate(values, state, gradient, rate, count)

    def _skipped_slices(self) -> list[slice]:
        slots = self.parameters.slots
        return [slice(slots[name].start, slots[name].stop) for name in self._skipped]

    @abstractmethod
    def _update(self, lr: StepRate) -> None:
        """Change `parameters.values` and `state` in place, and apply any `options.weight_decay`.

        `step` calls it after it has raised `count`.
        """
