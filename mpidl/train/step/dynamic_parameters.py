"""Optimizer steps for parameters that a PyTorch module skips, unfreezes or modifies at run time.

`DynamicParameters` makes the ranks agree on what happened to each parameter in a step, and updates
the parameters as `torch.optim` would in a single process.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Container, Iterable, Mapping, Sequence, Set
from dataclasses import fields, replace
from enum import Enum
from itertools import accumulate, pairwise
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.backend import Array
from mpidl.base.log import logger
from mpidl.base.messages import list_names
from mpidl.collectives import Group, all_reduce
from mpidl.errors import ConfigError
from mpidl.nn import FlatParameters, ParameterShard
from mpidl.nn.usage import ATOL, RTOL, ParameterChange, ParameterUsage, Tracking
from mpidl.optim import EMA, Optimizer, RunState
from mpidl.sync import AnyStrategy

PER_RANK_STATE = "train.per_rank_state"


class Inexact(Enum):
    """A reason why results may differ from single-process PyTorch, as a warning template."""

    CONFLICT = (
        "the forward pass changes {} differently on different ranks, so the result depends on the "
        "number of ranks; all ranks continue with the values of the lowest rank that changed them. "
        "Initialize data-dependent parameters before the run, and pass them as model.weights"
    )
    UNEVEN = (
        "the forward pass changes {} differently in the micro-batches of a step, so the result may "
        "depend on train.micro_batches. Initialize data-dependent parameters before the run, and "
        "pass them as model.weights; for a change in every pass, use one micro-batch per rank"
    )
    OVERLOOKED = (
        "the forward pass changes {} through a view or a NumPy array, which was only noticed now; "
        "such changes in earlier steps may have been lost. Write weight.data[i] instead of "
        "weight[i].data"
    )
    DISCARDED = (
        "the module calls backward() in its forward pass; the gradients that this leaves on {} are "
        "discarded. Use torch.autograd.grad, or add that term to the loss"
    )
    STRATEGY_UNUSED = (
        "{} got no gradient in a step, but this strategy cannot skip parameters: momentum and "
        "weight decay still change them. Use model.frozen, or the strategy allreduce or zero"
    )
    STRATEGY_CHANGED = (
        "the forward pass changes {}, but this strategy may lose such changes, or keep them on one "
        "rank only. Use the strategy allreduce or zero"
    )
    PRIVATE_UNUSED = (
        "{} got no gradient in a step, but noise and weight decay still change them, because "
        "skipping them would reveal which samples were used. Use model.frozen for unused parameters"
    )
    SHARED_COUNT = (
        "{} got no gradient in some steps, but the custom optimizer has one step count for all "
        "parameters. If it uses the count, iterate over `spans()` and set `uses_spans = True`"
    )


Reduce = Callable[[NDArray[Any], str], None]  # all-reduces a host array in place with an operation
_NOBODY = np.iinfo(np.int32).max


def merge_change(change: ParameterChange, target: NDArray[Any], rank: int, reduce: Reduce) -> bool:
    """Merge the in-place changes that the ranks have made to one parameter. Collective.

    Each element gets the value from the lowest rank that has changed it. The result matches
    single-process training if the ranks change different elements, or change the same elements in
    the same way, as max-norm constraints do.

    Args:
        change: The parameter on this rank.
        target: Flat values of the parameter; the changed elements are overwritten.
        rank: A number that is unique among the ranks.
        reduce: All-reduce over the ranks.

    Returns:
        Whether the result is exact: no rank has written or used a different value.
    """
    owners = np.where(change.changed, rank, _NOBODY).astype(np.int32)
    reduce(owners, "min")
    indices = np.flatnonzero(owners != _NOBODY)
    local = change.values[indices]
    merged = np.where(owners[indices] == rank, local, 0).astype(target.dtype)
    reduce(merged, "sum")
    target[indices] = merged
    differs = ~np.isclose(local, merged, RTOL, ATOL, equal_nan=True)
    conflict = np.array([np.any(differs & (change.changed | change.relied_on)[indices])], np.int32)
    reduce(conflict, "max")
    return not conflict[0]


class DeferredGradients:
    """Stores compressed gradients that arrive for a parameter in a step that skips it.

    With error feedback, part of a gradient is sent in later steps. If a step that does not use the
    parameter dropped that part, a rarely used parameter would lose most of its gradient. The part
    is added to the parameter's next update instead.
    """

    def __init__(self, parameters: FlatParameters) -> None:
        self._parameters = parameters
        self._sums: dict[str, Array] = {}

    def exchange(self, skipped: Set[str]) -> None:
        """Store the gradients of skipped parameters; add stored gradients to those not skipped."""
        parameters, xp = self._parameters, self._parameters.ops.xp
        for name in self._sums.keys() - skipped:
            parameters.gradient(name)[...] += self._sums.pop(name)
        for name in skipped:
            gradient = parameters.gradient(name)
            # A float16 overflow elsewhere in the bucket may have spoiled it.
            if bool(xp.any(gradient)) and bool(xp.isfinite(gradient).all()):
                self._sums[name] = gradient + self._sums.get(name, 0)

    def state(self) -> RunState:
        """Return the stored gradients, identified by the offsets of their parameters."""
        state, parameters = RunState(), self._parameters
        for name in sorted(self._sums):
            row = np.array(parameters.ops.to_host(self._sums[name])).reshape(1, -1)
            state.shared[f"gradient:{parameters.slots[name].start}"] = row
        return state

    def load_state(self, state: RunState) -> None:
        """Resume from what `state` returned."""
        self._sums.clear()
        for name, slot in self._parameters.slots.items():
            if slot.start < slot.stop and (row := state.take(f"gradient:{slot.start}")) is not None:
                self._sums[name] = self._parameters.ops.to_device(row.reshape(slot.spec.shape))


class UnfrozenParameters:
    """Updates the parameters that were frozen at the start and unfrozen during training.

    These parameters reside in the state buffer. Each gets its own copy of the run's optimizer at
    its first gradient, so parameters that stay frozen cost no memory. Every rank holds the whole
    optimizer state of the unfrozen parameters, also with ZeRO.

    Attributes:
        optimizers: The optimizer of each parameter that has been updated, by name.
    """

    def __init__(self, parameters: FlatParameters, optimizer: Optimizer) -> None:
        self._parameters = parameters
        self._optimizer = optimizer
        self.optimizers: dict[str, Optimizer] = {}

    def step(self, gradients: Mapping[str, Array], lr: float) -> None:
        """Update the named parameters from their flat gradients."""
        for name, gradient in gradients.items():
            optimizer = self.optimizers.get(name) or self._add(name)
            optimizer.options = self._optimizer.options  # a schedule may change the momentum
            optimizer.groups = self._optimizer.groups
            optimizer.parameters.gradients = gradient
            optimizer.step(lr)

    def _add(self, name: str) -> Optimizer:
        parameters = self._parameters
        slot = parameters.state_slots[name]
        values = parameters.state[slot.start : slot.stop]
        slots = {name: replace(slot, start=0, stop=values.size)}
        gradients = parameters.ops.xp.zeros_like(values)
        optimizer = self.optimizers[name] = copy.copy(self._optimizer)
        optimizer.bind(ParameterShard(parameters.ops, parameters.dtype, values, gradients, slots))
        if EMA in self._optimizer.state:  # the average of a constant
            optimizer.state[EMA] = values.copy()
        return optimizer

    def state(self) -> RunState:
        """Return the step counts and optimizer buffers, under the offsets of their parameters."""
        state, parameters = RunState(), self._parameters
        for name, optimizer in self.optimizers.items():
            key = parameters.state_slots[name].start
            state.shared[f"count:{key}"] = np.array([optimizer.count], np.float64)
            for buffer, array in optimizer.state.items():
                state.shared[f"{buffer}:{key}"] = np.array(parameters.ops.to_host(array))
        return state

    def load_state(self, state: RunState) -> None:
        """Resume from what `state` returned."""
        self.optimizers.clear()
        for name, slot in self._parameters.state_slots.items():
            count = slot.start < slot.stop and state.take_number(f"count:{slot.start}", 0)
            if not count:
                continue
            optimizer = self._add(name)
            optimizer.count = int(count)
            for buffer, array in optimizer.state.items():
                if (saved := state.take(f"{buffer}:{slot.start}")) is not None:
                    array[...] = self._parameters.ops.to_device(saved)


# The ranks all-reduce a table of flags with a column for each parameter. Its first row says whether
# the parameter was used; the others stand for the further fields of `ParameterUsage`.
_USED, _ROWS = 0, len(fields(ParameterUsage))


class DynamicParameters:
    """Handles parameters that a PyTorch module leaves unused, unfreezes or changes in place.

    They are updated as `torch.optim` would in one process. A training step calls `prepare` after
    the gradient all-reduce, then `step` instead of `optimizer.step`, then `end_step`. If every
    parameter got a gradient and none was changed, the only cost is one small all-reduce.

    Args:
        strategy: The strategy of the run.
        optimizer: The optimizer on `strategy.shard`.
        private: Whether training is differentially private.
        extra: Whether gradients outside the flat buffer can be summed as they are. False if the
            caller reweights the gradients of a rank.

    Attributes:
        active: Whether the model has parameters that a PyTorch module may skip, unfreeze or modify.
            If not, only the state methods are called.
        gradients: The reduced gradients of unfrozen parameters, concatenated; None if there are
            none. Whatever scales or measures the flat gradients must include them.
        unfrozen: Updates the parameters that were frozen at first.
        accepts_conflicts: Whether passes may change a parameter differently, with a warning.
        optimized: The names of the parameters that the current optimizer updates, if it updates
            only a subset. The gradients of the other parameters are zeroed, so that clipping and
            loss scaling ignore them.
    """

    def __init__(
        self,
        strategy: AnyStrategy,
        optimizer: Optimizer,
        *,
        private: bool = False,
        extra: bool = True,
    ) -> None:
        self._strategy = strategy
        self._optimizer = optimizer
        self._private = private
        self._parameters = parameters = strategy.parameters
        self._bindings = parameters.bindings
        self._owners = {
            name: layer for layer, each in self._bindings.items() for name in each.names
        }
        self._names = list(self._owners)
        self._columns = {name: column for column, name in enumerate(self._names)}
        self._regular = np.zeros((_ROWS, len(self._names)), np.int32)
        self._regular[_USED] = 1
        self._groups = [strategy.group] if strategy.group.size > 1 else []
        self._is_prepared = False
        self._local_unused: list[frozenset[int] | None] | None = None  # as of the last `_agree`
        self._agreed_unused: tuple[str, ...] = ()
        self._rank = strategy.group.rank
        self._reported: set[tuple[Inexact, str]] = set()
        self._deferred = DeferredGradients(parameters) if strategy.has_error_feedback else None
        self._skipped: frozenset[str] = frozenset()
        self._unfrozen_gradients: dict[str, Array] = {}
        self.active = bool(self._names)
        self.accepts_conflicts = True
        self.gradients: Array | None = None
        self.unfrozen = UnfrozenParameters(parameters, optimizer)
        self.optimized: Container[str] | None = None
        self._track(extra=extra and strategy.allows_extra_gradients and not private)

    def divide(self, groups: Sequence[Group], rank: int) -> None:
        """Also take into account the other ranks of a model-parallel replica.

        Args:
            groups: Further axes of the mesh over which gradients are summed.
            rank: Rank of this process in the whole job.
        """
        self._groups += [group for group in groups if group.size > 1]
        self._rank = rank
        self._track(extra=False)

    def _track(self, *, extra: bool) -> None:
        tracking = Tracking(
            early=extra and self._strategy.sends_early,
            changes=not self._strategy.uses_windows,  # other ranks may write at any time
            unfreezing=extra and not self._optimizer.reads_sums,
            bucket_bytes=self._strategy.gradient_bucket_bytes,
        )
        for binding in self._bindings.values():
            binding.track(tracking)

    # --- a step ---
    @property
    def is_regular(self) -> bool:
        """Whether this step updates all trainable parameters with one plain optimizer step."""
        return not (self._skipped or self._optimizer.missed or self._unfrozen_gradients)

    @property
    def repeats_usage(self) -> bool:
        """Whether this rank has only skipped the same parameters as when the ranks last agreed."""
        unused = [binding.find_only_unused() for binding in self._bindings.values()]
        return unused == self._local_unused and None not in unused

    def prepare(self, loss_scale: float = 1.0, *, is_repeated: bool = False) -> None:
        """Merge in-place parameter changes, and reduce the gradients outside the flat buffer.

        Collective in the steps in which the strategy reduces gradients.

        Args:
            loss_scale: Factor that has been removed from the flat gradients already.
            is_repeated: Whether `repeats_usage` holds on all ranks.
        """
        usage = ParameterUsage()
        for binding in self._bindings.values():
            binding.add_usage(usage)
        if is_repeated:
            usage.unused = list(self._agreed_unused)
        elif self._strategy.updates_in_step and self._strategy.reduces_gradients:
            extra = self._agree(usage)
            self._local_unused = [each.find_only_unused() for each in self._bindings.values()]
            self._agreed_unused = tuple(usage.unused)
            if usage.changed:
                self._merge(usage.changed)
            if extra:
                self._reduce_extra(extra, usage.extra, loss_scale)
        for binding in self._bindings.values():
            binding.end_step(keep_changes=True)
        self._is_prepared = True
        if self._deferred is not None:
            self._deferred.exchange(set(usage.unused))
        if usage:
            self._skip(usage)
        if self.optimized is not None:
            self._discard_others(self.optimized)

    def _discard_others(self, optimized: Container[str]) -> None:
        tables = self._parameters.tables
        tables.gradients = {n: rows for n, rows in tables.gradients.items() if n in optimized}
        shard = self._strategy.shard
        for name, slot in shard.slots.items():
            if name not in optimized and name not in tables.slots:
                shard.gradients[slot.start : slot.stop] = 0
        for name, gradient in self._unfrozen_gradients.items():
            if name not in optimized:
                gradient[...] = 0

    def _skip(self, usage: ParameterUsage) -> None:
        """Select the unused parameters to skip, and warn of differences from plain PyTorch."""
        self._reject_conflicts(usage.uneven)
        self._warn(Inexact.UNEVEN, usage.uneven)
        self._warn(Inexact.OVERLOOKED, usage.overlooked)
        self._warn(Inexact.DISCARDED, usage.discarded)
        if not self._strategy.updates_in_step:
            self._warn(Inexact.STRATEGY_UNUSED, usage.unused)
            self._warn(Inexact.STRATEGY_CHANGED, usage.changed)
            return
        if self._private:
            self._warn(Inexact.PRIVATE_UNUSED, usage.unused)
            if usage.changed:
                raise ConfigError(
                    f"the forward pass changes {list_names(usage.changed)} without noise, which "
                    "differential privacy does not allow",
                    setting="privacy",
                    remedy="remove that change from forward, such as the max_norm of an embedding",
                    agreed=True,
                )
            return
        self._skipped = frozenset(usage.unused)
        shard = self._strategy.shard
        if not self._strategy.sums_gradients(self._strategy.options):
            # A compressor may have filled these gradients, which clipping would see.
            for name in self._skipped.difference(shard.tables.slots):
                shard.gradients[shard.slots[name].start : shard.slots[name].stop] = 0

    def step(self, lr: float) -> None:
        """Update the parameters that received a gradient."""
        optimizer = self._optimizer
        if self.is_regular:
            optimizer.step(lr)
            return
        if not optimizer.uses_spans:
            self._warn(Inexact.SHARED_COUNT, optimizer.missed.keys() - self._skipped)
        optimizer.step_without(self._skipped, lr)
        self.unfrozen.step(self._unfrozen_gradients, lr)

    def end_step(self) -> None:
        """End a step. If it failed before `prepare`, undo its in-place parameter changes."""
        if not self._is_prepared:
            for binding in self._bindings.values():
                binding.end_step(keep_changes=not self._strategy.updates_in_step)
        self._is_prepared, self._skipped = False, frozenset()
        self.gradients, self._unfrozen_gradients = None, {}

    def _agree(self, usage: ParameterUsage) -> list[str]:
        """Replace the lists in `usage` with their combination over all ranks. Collective.

        Returns:
            The parameters for which any rank has an extra gradient.
        """
        if not (self._groups or usage):
            return []
        table = self._regular.copy()
        for row, names in enumerate(vars(usage).values() if usage else ()):
            table[row, [self._columns[name] for name in names]] = row != _USED
        self._reduce(table.reshape(-1), "max")
        if table.tobytes() == self._regular.tobytes():
            usage.unused = []
            return []
        usage.unused, usage.changed, usage.uneven, usage.overlooked, usage.discarded, extra = (
            [self._names[column] for column in np.flatnonzero(row).tolist()]
            for row in table != self._regular
        )
        return extra

    def _reduce(self, array: NDArray[Any], op: str) -> None:
        for group in self._groups:
            all_reduce(array, comm=group, op=op, name="use of parameters")

    def _merge(self, names: Sequence[str]) -> None:
        """Give parameters that were changed in place the same values on all ranks."""
        ops, values = self._parameters.ops, self._strategy.values()
        conflicts = []
        for name in names:
            slot = self._parameters.slots[name]
            target = np.array(ops.to_host(values[slot.start : slot.stop]))
            change = self._bindings[self._owners[name]].inspect(name)
            if not merge_change(change, target, self._rank, self._reduce):
                conflicts.append(name)
            values[slot.start : slot.stop] = ops.to_device(target)
        self._strategy.load_values(values)
        self._reject_conflicts(conflicts)
        self._warn(Inexact.CONFLICT, conflicts)

    def _reject_conflicts(self, names: Sequence[str]) -> None:
        """Raise before the update if the passes of a step have changed parameters differently."""
        if names and not self.accepts_conflicts:
            raise ConfigError(
                f"the forward pass changes {list_names(names)} according to the samples of each "
                "micro-batch, so the result would differ from one pass over the batch",
                setting=PER_RANK_STATE,
                remedy="initialize such parameters before the run, and pass them as model.weights; "
                f"or set {PER_RANK_STATE} = true to use the values of the lowest rank",
                agreed=self._strategy.updates_in_step and self._strategy.reduces_gradients,
            )

    def _reduce_extra(self, names: list[str], local: dict[str, Array], loss_scale: float) -> None:
        """Sum over the ranks the gradients that were not in the flat buffer."""
        parameters, group = self._parameters, self._strategy.group
        names.sort(key=lambda name: name in parameters.slots)  # unfrozen parameters first
        slots = [parameters.slots.get(name) or parameters.state_slots[name] for name in names]
        edges = [0, *accumulate(slot.stop - slot.start for slot in slots)]
        message = parameters.ops.xp.zeros(edges[-1], parameters.dtype)
        parts = {name: message[a:b] for name, (a, b) in zip(names, pairwise(edges), strict=True)}
        for name, gradient in local.items():
            parts[name][...] = gradient
        message *= 1 / loss_scale
        all_reduce(message, comm=group, exact=self._strategy.run.exact, name="extra gradients")
        self._strategy.count_all_reduce(message, group)
        for name, slot in zip(names, slots, strict=True):
            if name in parameters.slots:
                self._strategy.add_gradient(slot, parts.pop(name))
        self._unfrozen_gradients = parts
        self.gradients = message[: edges[len(parts)]] if parts else None

    def _warn(self, reason: Inexact, names: Iterable[str]) -> None:
        """Log a warning, at most once for each reason and parameter."""
        if names and (self._strategy.group.rank == 0 or not self._strategy.reduces_gradients):
            new = sorted(name for name in names if (reason, name) not in self._reported)
            self._reported.update((reason, name) for name in new)
            if new:
                logger.warning(reason.value.format(list_names(new)))

    # --- checkpoints ---
    def state(self) -> RunState:
        """Return how many updates each parameter has skipped, and whether it was unfrozen."""
        state = RunState()
        if self.active:
            missed = [self._optimizer.missed[name] for name in self._names]
            flags = [flag for each in self._bindings.values() for flag in each.requires_grad()]
            state.shared["table"] = state.own["table"] = np.array([missed, flags], np.float64)
            state.add("unfrozen", self.unfrozen.state())
        if self._deferred is not None:
            state.add("deferred", self._deferred.state())
        return state

    def load_state(self, state: RunState) -> None:
        """Restore the result of `state`. Without saved state, assume that no update was skipped."""
        table = state.take("table")
        if table is None or table.shape != (2, len(self._names)):
            return
        missed, flags = (dict(zip(self._names, row, strict=True)) for row in table.tolist())
        self._optimizer.missed.clear()
        self._optimizer.missed.update({name: int(n) for name, n in missed.items() if n > 0})
        for binding in self._bindings.values():
            binding.set_requires_grad([bool(flags[name]) for name in binding.names])
        self.unfrozen.load_state(state.take_section("unfrozen"))
        if self._deferred is not None:
            self._deferred.load_state(state.take_section("deferred"))
