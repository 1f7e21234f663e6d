"""Local SGD: each rank takes several local steps between parameter averages."""

from __future__ import annotations

from typing import Annotated, Any

import numpy as np
from msgspec import Meta

from mpidl.backend import Array
from mpidl.backend.subnormals import flush_momentum
from mpidl.comm.context import Context
from mpidl.nn import FlatParameters
from mpidl.optim import RunState
from mpidl.options import LARGEST, Positive, Rate, Section, Share
from mpidl.sync.strategy import RunInfo, StepScalars
from mpidl.sync.synchronous.averaging import RECIPE_WARMUP, ParameterAveraging
from mpidl.sync.synchronous.strategy import Update


class LocalSGD(ParameterAveraging):
    """Local SGD with periodic parameter averaging (McMahan et al., 2017; Stich, 2019).

    Replicas are weighted by the number of samples they have seen. Post-local SGD averages gradients
    in every step of a warmup (Lin et al., 2020). SlowMo applies outer momentum to the
    change between two averages (Wang et al., 2020).

    Attributes:
        start_step: The first local step; earlier steps average gradients.
        count: Number of steps taken.
        averages: Number of parameter averages done.
    """

    class Options(Section, frozen=True):
        """Options of local_sgd.

        Attributes:
            steps: Local steps between averages.
            start_epoch: Epoch at which local steps begin (post-local SGD). Prefer
                warmup_epochs, which all lossy methods take.
            slow_momentum: Outer momentum, applied to the change between averages (SlowMo).
            slow_rate: Outer learning rate, applied to the change between averages (SlowMo).
        """

        steps: Positive = 8
        start_epoch: Annotated[float, Meta(ge=0, le=LARGEST)] = 0.0
        slow_momentum: Share = 0.0
        slow_rate: Rate = 1.0

    options: Options

    @classmethod
    def _recipe_warmup(cls, options: Section) -> float | None:
        return RECIPE_WARMUP

    def __init__(
        self,
        parameters: FlatParameters,
        context: Context,
        options: Section | None = None,
        run: RunInfo | None = None,
    ) -> None:
        super().__init__(parameters, context, options, run)
        self.start_step = int(self.options.start_epoch * self.run.epoch_steps)
        self.start_step = self.start_step or self.run.warmup_steps
        self.count = 0
        self.averages = 0
        self._samples = 0.0  # of this rank since the last average
        slow = self.options.slow_momentum != 0 or self.options.slow_rate != 1
        self._slow = SlowMomentum(parameters) if slow else None

    def start(self) -> None:
        super().start()
        if self._slow is not None:
            self._slow.restart()

    def _set_warmup_steps(self, steps: int) -> None:
        super()._set_warmup_steps(steps)
        self.start_step = steps

    def step(self, scalars: StepScalars, update: Update) -> StepScalars:
        self.count += 1
        if self.count <= self.start_step:
            sums = self._averaged_step(scalars, update)
            if self._slow is not None and not sums.failed:
                self._slow.restart()
            return sums
        self._local_step(scalars, update, self.count)
        self._samples += scalars.count
        if (self.count - self.start_step) % self.options.steps:
            return self.remember(scalars)
        sums = self.meet(scalars)
        if not sums.failed:
            self.combine()
        return sums

    @property
    def reduces_gradients(self) -> bool:
        """Return whether gradients are still averaged in every step (before `start_step`)."""
        return self.count <= self.start_step

    def combine(self) -> None:
        self.average(self._samples)
        self._samples = 0.0
        self.averages += 1
        if self._slow is not None:
            self._slow.step(self.options.slow_momentum, self.options.slow_rate)

    # --- checkpoints ---
    def _slow_buffers(self) -> dict[str, Array]:
        if self._slow is None:
            return {}
        # identical replicas equal the last average, so it need not be saved
        average = {"average": self._slow.before} if self.replicas_differ else {}
        return {"slow_momentum": self._slow.momentum} | average

    def state(self) -> RunState:
        """Return the state: counters, samples since the last average, and outer momentum."""
        state, to_host = super().state(), self.parameters.ops.to_host
        state.set_numbers(count=self.count, averages=self.averages)
        state.shared |= {
            name: np.array(to_host(array)) for name, array in self._slow_buffers().items()
        }
        if self.replicas_differ:
            state.own["samples"] = np.array([self._samples])
        return state

    def load_state(self, state: RunState) -> None:
        super().load_state(state)
        # if the checkpoint used another strategy, take the step count from the optimizer
        before = self.optimizer.count if self.optimizer is not None else self.count
        self.count = int(state.take_number("count", before))
        self.averages = int(state.take_number("averages", self.averages))
        self._samples = state.take_number("samples", 0.0)
        for name, array in self._slow_buffers().items():
            saved = state.take(name)
            if saved is not None:
                array[...] = self.parameters.ops.to_device(saved)
        state.take("average")  # without the replicas it has no meaning

    def report(self) -> dict[str, Any]:
        return super().report() | {"averages": self.averages}


class SlowMomentum:
    """The outer optimizer of SlowMo.

    Attributes:
        before: The parameters after the last average.
    """

    def __init__(self, parameters: FlatParameters) -> None:
        self.parameters = parameters
        self.momentum: Array = parameters.ops.xp.zeros_like(parameters.values)
        self.before: Array = parameters.ops.xp.zeros_like(parameters.values)

    def restart(self) -> None:
        """Use the current parameters as the reference for the next change."""
        self.before[...] = self.parameters.values

    def step(self, decay: float, rate: float) -> None:
        """Apply outer momentum to the change in the parameters since the previous average."""
        values = self.parameters.values
        self.before -= values  # the change, backwards
        self.momentum *= self.momentum.dtype.type(decay)
        self.momentum += self.before
        self.before += values
        self.before -= self.momentum * self.momentum.dtype.type(rate)
        values[...] = self.before
        if isinstance(values, np.ndarray) and isinstance(self.momentum, np.ndarray):
            flush_momentum(values, self.momentum, rate, decay)
