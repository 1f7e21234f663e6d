"""Makes the ranks agree on what happened to each parameter in a step, and updates accordingly."""

from __future__ import annotations

from collections.abc import Container, Iterable, Sequence
from dataclasses import fields
from itertools import accumulate, pairwise
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.backend import Array
from mpidl.collectives import Group, all_reduce
from mpidl.nn.usage import ParameterUsage, Tracking
from mpidl.optim import Optimizer, RunState
from mpidl.sync import AnyStrategy
from mpidl.train.step.dynamic.deferred import DeferredGradients
from mpidl.train.step.dynamic.inexact import Inexact, Warnings
from mpidl.train.step.dynamic.merge import merge_change
from mpidl.train.step.dynamic.unfrozen import UnfrozenParameters

# The ranks all-reduce a table of flags with a column for each parameter. Its first row says whether
# the parameter was used; the others stand for the further fields of `ParameterUsage`.
_USED, _ROWS = 0, len(fields(ParameterUsage))


class DynamicParameters:
    """Gives the parameters of PyTorch modules the semantics of `torch.optim` in one process.

    A step calls `prepare` after the gradients are reduced, then `step` in place of the optimizer's,
    and `end_step` at its end. If every parameter got a gradient and none was changed, the only cost
    is one small all-reduce.

    Args:
        strategy: The strategy of the run.
        optimizer: The optimizer on `strategy.shard`.
        private: Whether training is differentially private.
        extra: Whether gradients outside the flat buffer can be summed as they are. False if the
            caller reweights the gradients of a rank.

    Attributes:
        active: Whether the model has dynamic parameters. If not, only the state methods are called.
        gradients: The reduced gradients of unfrozen parameters, concatenated; None if there are
            none. Whatever scales or measures the flat gradients must include them.
        unfrozen: Updates the parameters that were frozen at first.
        optimized: The parameters of the current optimizer, if it does not have all. The gradients
            of the others become zero, so that clipping and loss scaling ignore them.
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
        self._rank = strategy.group.rank
        self._warnings = Warnings()
        self._deferred = DeferredGradients(parameters) if strategy.has_error_feedback else None
        self._skipped: frozenset[str] = frozenset()
        self._unfrozen_gradients: dict[str, Array] = {}
        self.active = bool(self._names)
        self.gradients: Array | None = None
        self.unfrozen = UnfrozenParameters(parameters, optimizer)
        self.optimized: Container[str] | None = None
        self._track(extra=extra and strategy.allows_extra_gradients and not private)

    def divide(self, groups: Sequence[Group], rank: int) -> None:
        """Adapt to model parallelism.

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
        )
        for binding in self._bindings.values():
            binding.track(tracking)

    # --- a step ---
    @property
    def is_regular(self) -> bool:
        """Whether the prepared step is a plain optimizer step over the whole buffer."""
        return not (self._skipped or self._optimizer.missed or self._unfrozen_gradients)

    def prepare(self, loss_scale: float = 1.0) -> None:
        """Apply changes of parameters, and complete the gradients. Collective if these are reduced.

        Args:
            loss_scale: Factor that has been removed from the flat gradients already.
        """
        usage = ParameterUsage()
        for binding in self._bindings.values():
            binding.add_usage(usage)
        if self._strategy.updates_in_step and self._strategy.reduces_gradients:
            extra = self._agree(usage)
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
        for name in self._parameters.slots:
            if name not in optimized:
                self._parameters.gradient(name)[...] = 0
        for name, gradient in self._unfrozen_gradients.items():
            if name not in optimized:
                gradient[...] = 0

    def _skip(self, usage: ParameterUsage) -> None:
        """Select the parameters to skip, and warn about what cannot be exact."""
        self._warn(Inexact.UNEVEN, usage.uneven)
        self._warn(Inexact.OVERLOOKED, usage.overlooked)
        self._warn(Inexact.DISCARDED, usage.discarded)
        if not self._strategy.updates_in_step:
            self._warn(Inexact.STRATEGY_UNUSED, usage.unused)
            self._warn(Inexact.STRATEGY_CHANGED, usage.changed)
            return
        if self._private:
            self._warn(Inexact.PRIVATE_UNUSED, usage.unused)
            self._warn(Inexact.PRIVATE_CHANGED, usage.changed)
            return
        self._skipped = frozenset(usage.unused)
        shard = self._strategy.shard
        if not self._strategy.sums_gradients(self._strategy.options):
            for name in usage.unused:  # a compressor may have filled them, which clipping would see
                shard.gradients[shard.slots[name].start : shard.slots[name].stop] = 0

    def step(self, lr: float) -> None:
        """Update the parameters that got a gradient."""
        optimizer = self._optimizer
        if self.is_regular:
            optimizer.step(lr)
            return
        if not optimizer.uses_spans:
            self._warn(Inexact.SHARED_COUNT, optimizer.missed.keys() - self._skipped)
        optimizer.step_without(self._skipped, lr)
        self.unfrozen.step(self._unfrozen_gradients, lr)

    def end_step(self) -> None:
        """End a step: if `prepare` was not reached, undo what its passes did to the parameters."""
        if not self._is_prepared:
            for binding in self._bindings.values():
                binding.end_step(keep_changes=not self._strategy.updates_in_step)
        self._is_prepared, self._skipped = False, frozenset()
        self.gradients, self._unfrozen_gradients = None, {}

    def _agree(self, usage: ParameterUsage) -> list[str]:
        """Replace the lists in `usage` with those of all ranks together. Collective.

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
        """Give the changed parameters the same values on all ranks and in all shards."""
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
        self._warn(Inexact.CONFLICT, conflicts)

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
                parameters.gradients[slot.start : slot.stop] += parts.pop(name)
        self._unfrozen_gradients = parts
        self.gradients = message[: edges[len(parts)]] if parts else None

    def _warn(self, reason: Inexact, names: Iterable[str]) -> None:
        if names and (self._strategy.group.rank == 0 or not self._strategy.reduces_gradients):
            self._warnings.warn(reason, names)

    # --- checkpoints ---
    def state(self) -> RunState:
        """Return for each parameter the steps that it has missed and whether it is unfrozen."""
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
        """Resume from what `state` returned. Without it, no parameter has missed a step."""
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
