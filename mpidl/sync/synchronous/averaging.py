"""The base class of strategies whose replicas diverge and are averaged periodically."""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import astuple, replace

import numpy as np

from mpidl.backend import Array
from mpidl.collectives import all_reduce
from mpidl.comm.context import Context
from mpidl.nn import FlatParameters
from mpidl.optim import RunState
from mpidl.options import Section
from mpidl.sync.step_length import LocalStepLength, describe_rate_factor
from mpidl.sync.strategy import RunInfo, StepScalars
from mpidl.sync.synchronous.strategy import SynchronousStrategy, Update

RECIPE_WARMUP = 0.15  # fraction of the run, for local SGD and gossip


class ParameterAveraging(SynchronousStrategy):
    """A strategy in which each rank updates a local model with a local optimizer.

    Failures and stop requests are deferred until the ranks next synchronize.
    """

    averages_locally = True
    updates_in_step = True

    def __init__(
        self,
        parameters: FlatParameters,
        context: Context,
        options: Section | None = None,
        run: RunInfo | None = None,
    ) -> None:
        super().__init__(parameters, context, options, run)
        # parameters may differ; `replicas_differ` is also set if only the optimizers do
        self._diverged = False
        self._pending = StepScalars()
        self._step_length = LocalStepLength(context.size)

    def _averaged_step(self, scalars: StepScalars, update: Update) -> StepScalars:
        """Take a step of the warmup, with gradients averaged over all ranks. Collective."""
        sums = self.meet(scalars)
        if not sums.failed:
            gradients = self.parameters.gradients
            share = scalars.count / max(sums.count, 1.0)
            if sums.present:
                share = scalars.present / sums.present
            gradients *= gradients.dtype.type(share)
            all_reduce(gradients, comm=self.group, name="gradients")
            self.count_all_reduce(gradients, self.group)
            self._merge_replicas()  # they differ if a run has resumed with a longer warmup
            update()
        return sums

    def _local_step(self, scalars: StepScalars, update: Update, step: int) -> None:
        """Update this rank's replica from its own gradients, unless the rank has failed."""
        if not scalars.failed:
            corrects = self.run.recipe
            with self._step_length.apply(self.optimizer, step) if corrects else nullcontext():
                update()
        self.diverge()

    def _describe_arithmetic(self) -> list[str]:
        if self.run.recipe and self._step_length.find_adam(self.optimizer) is not None:
            return [f"in local steps, {describe_rate_factor(self.context.size)}"]
        return []

    def remember(self, scalars: StepScalars) -> StepScalars:
        """Store the failure and stop flags until the ranks next synchronize; return the rest."""
        self._pending.add(StepScalars(failed=scalars.failed, stop=scalars.stop))
        return replace(scalars, failed=0.0, stop=0.0, written=0.0, due=0.0)

    def meet(self, scalars: StepScalars) -> StepScalars:
        """All-reduce the loss, counts and flags, including those that `remember` has stored."""
        self._pending.add(scalars)
        message = np.array(astuple(self._pending))
        self._pending = StepScalars()
        all_reduce(message, comm=self.group, name="scalars")
        return StepScalars(*message.tolist())

    def average(self, weight: float | None = None) -> None:
        """Average the parameters over all ranks. Collective.

        Args:
            weight: This rank's unnormalized weight; None weights all ranks equally.
        """
        values = self.parameters.values
        if weight is None:
            all_reduce(values, comm=self.group, op="mean", name="parameters")
        else:
            total = np.array([weight])
            all_reduce(total, comm=self.group, name="weights")
            share = weight / float(total[0]) if total[0] else 1 / self.group.size
            values *= values.dtype.type(share)
            all_reduce(values, comm=self.group, name="parameters")
        self.count_all_reduce(values, self.group)
        self._diverged = False

    def synchronize(self) -> StepScalars:
        """Average the replicas and their optimizer states."""
        sums = self.meet(StepScalars())
        if not sums.failed:
            self._merge_replicas()
        return sums

    def _merge_replicas(self) -> None:
        if self._diverged:
            self.combine()
        if self.replicas_differ:
            self.average_optimizers()
            self.replicas_differ = False

    def has_identical_parameters(self, synchronized: bool) -> bool:
        """Return whether the replicas have just been averaged."""
        return synchronized

    def diverge(self) -> None:
        """Record that this rank has taken a local optimizer step."""
        self.replicas_differ = True
        self._diverged = True

    def combine(self) -> None:
        """Merge the replicas into one model. Collective."""
        self.average()

    # --- checkpoints ---
    def state(self) -> RunState:
        """Return the state to save. It includes this rank's own weights if the replicas differ."""
        state = super().state()
        if self.replicas_differ:
            to_host = self.parameters.ops.to_host
            state.own |= {name: np.array(to_host(array)) for name, array in self._replica().items()}
            state.own["diverged"] = np.array([float(self._diverged)])
        self._step_length.save(state)
        return state

    def load_state(self, state: RunState) -> None:
        super().load_state(state)
        replica = self._replica()
        self.replicas_differ = replica.keys() <= state.own.keys()
        if self.replicas_differ:
            for name, array in replica.items():
                array[...] = self.parameters.ops.to_device(state.own.pop(name))
        self._diverged = bool(state.take_number("diverged", 0.0))
        if self.run.recipe:
            self._step_length.load(state)

    def _replica(self) -> dict[str, Array]:
        buffers = self.optimizer.state if self.optimizer is not None else {}
        return {"parameters": self.parameters.values} | {
            f"optimizer.{name}": array for name, array in buffers.items()
        }
