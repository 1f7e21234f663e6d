"""Completes the all-reduce and updates the parameters, with all decisions made on the GPU.

The kernel `step_control` evaluates the summed scalars: is the loss finite, has a rank failed, what
is the clipping factor. After a failure it sets a `halted` flag, so steps that are already enqueued
change nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import numpy as np

from mpidl.backend import Array
from mpidl.backend.cuda.optim import DeviceOptimOps
from mpidl.backend.kernels import codes
from mpidl.sync import StepScalars, SynchronousStrategy
from mpidl.train.step.components import StepComponents
from mpidl.train.step.parts.execution import copy_flags
from mpidl.train.step.parts.failures import StepFailures

SCALARS = StepScalars.NUMBER
_HELD = codes("HELD")
_CONTROL = codes("CONTROL")
_FACTOR = _CONTROL["factor"]


class DeviceOptimizerStep:
    """The counterpart of `OptimizerStep` that needs no host synchronization.

    Attributes:
        inputs: The scalars, the learning rate, the clip norm and `keys` of a step, on the device.
        host_inputs: The host's copy of `inputs`.
        state: The update count, the halt flag and the loss scale, on the device.
        host_keys: The random number key of each micro-batch, shape (micro-batches, 3).
        keys: The device's copy of `host_keys`.
        is_updating: Whether the all-reduce is over, so that it cannot carry a failure flag.
    """

    def __init__(self, step: StepComponents, failures: StepFailures, clip_norm: float) -> None:
        assert isinstance(step.strategy, SynchronousStrategy)
        model = step.model
        self.step = step
        self._strategy = step.strategy
        self._failures = failures
        self._clip_norm = clip_norm
        self.is_updating = False
        self._has_raw_gradients = False  # the last update has scaled them only within its kernel
        self._failure: Exception | None = None  # the error that halted the device
        self.unread = 0  # enqueued steps or bursts whose scalars have not been read
        self._uploaded = (-1, 0.0, 0)  # the device's update count, loss scale and good steps
        assert isinstance(model.ops, DeviceOptimOps)
        self._ops = model.ops
        zeros = model.ops.xp.zeros
        # The per-step inputs: scalars, learning rate, clip norm and random keys. They are uploaded
        # to a fixed buffer, because kernel arguments would be frozen into the graph.
        self.inputs = zeros(SCALARS + 2 + 3 * step.micro_batches, np.float64)
        self.host_inputs = np.zeros(self.inputs.size)
        self.host_keys = self.host_inputs[SCALARS + 2 :].view(np.int64).reshape(-1, 3)
        self._flags = self.inputs[:SCALARS]
        self._lr_and_clip = self.inputs[SCALARS : SCALARS + 2]
        self.keys = self.inputs[SCALARS + 2 :].view(np.int64).reshape(-1, 3)
        self._squares = zeros(1, np.float64)
        self.state = zeros(_HELD["size"], np.float64)
        self._control = zeros(_CONTROL["size"], np.float64)
        # The results, read back in one copy: local scalars, summed scalars, device state.
        self.outcome = zeros(2 * SCALARS + _HELD["size"], np.float64)
        self._slots = self._ops.slots([(0, step.strategy.shard.length)])

    # --- before a step ---
    def upload_state(self) -> None:
        """Upload the step count and loss scale if the host changed them, as on a resume."""
        now = (self.step.optimizer.count, self.step.scaler.scale, self.step.scaler.good)
        if self.unread or now == self._uploaded:
            return
        state = np.zeros(_HELD["size"])
        state[[_HELD["updates"], _HELD["scale"], _HELD["good"]]] = now
        self._failure = None
        self._ops.write(state, self.state)
        self._uploaded = now

    def set_inputs(self, local: StepScalars, lr: float, flags: StepScalars | None) -> None:
        """Write the scalars and the learning rate of a step to `host_inputs`."""
        copy_flags(flags, local)
        self.host_inputs[: SCALARS + 2] = (*vars(local).values(), lr, self._clip_norm)

    def upload_inputs(self, local: StepScalars, lr: float, flags: StepScalars | None) -> None:
        """Upload the scalars, the learning rate and `host_keys` of the next step."""
        self.set_inputs(local, lr, flags)
        self._ops.write(self.host_inputs, self.inputs)

    def upload_failure(self, flag: StepScalars) -> None:
        """Replace the uploaded scalars, after a pass has failed."""
        self._ops.write(flag.row(float), self._flags)

    # --- the all-reduce and the update ---
    def enqueue(self) -> None:
        """Enqueue the all-reduce and the update, and collect the results in `outcome`."""
        parameters = self.step.model.parameters
        outcome = self.outcome
        parameters.spare[2 : SCALARS - 1] = self._flags[2:-1]
        outcome[:SCALARS] = parameters.spare[:SCALARS]
        self.reduce_and_update()
        outcome[SCALARS : 2 * SCALARS] = parameters.spare[:SCALARS]
        outcome[2 * SCALARS :] = self.state

    def reduce_and_update(self) -> None:
        """Enqueue the all-reduce of the gradients and the scalars, and the update."""
        self._strategy.queue_exchange()
        self.is_updating = True
        self._update()
        self.is_updating = False
        if self.step.dynamic.active:
            self.step.dynamic.end_step()
        self._strategy.queue_values()

    def _update(self) -> None:
        parameters = self.step.model.parameters
        optimizer = self.step.optimizer
        ops = self._ops
        gradients = self._strategy.shard.gradients
        interval = self.step.scaler.interval if self.step.scaler.dynamic else 0
        if self.step.dynamic.active:
            self.step.dynamic.prepare()
        if self._clip_norm or interval:
            ops.slot_squares(gradients, self._slots, self._squares)
            self._strategy.queue_sum(self._squares)
            if self.step.dynamic.gradients is not None:
                self._squares += ops.xp.square(self.step.dynamic.gradients).sum(dtype=np.float64)
        beta1, beta2 = optimizer.decay_rates
        ops.control_step(
            parameters.spare,
            self._squares,
            self._lr_and_clip,
            self.state,
            self._control,
            beta1=beta1,
            beta2=beta2,
            interval=interval,
        )
        if not self.step.dynamic.is_regular or self.step.dynamic.optimized is not None:
            self._has_raw_gradients = False
            self._update_from_host()
            return
        if optimizer.per_tensor:  # per-tensor norms must see the unscaled, clipped gradients
            factor = self._control[_FACTOR : _FACTOR + 1]
            ops.xp.multiply(gradients, factor, out=gradients)
            factor[...] = 1
        self._has_raw_gradients = not optimizer.uses_fused_step
        optimizer.step(self._control)

    def _update_from_host(self) -> None:
        """Update the parameters with step counts that exist only on the host.

        This is needed for a module's own optimizers, and if some parameters got no gradient or were
        unfrozen during training. The host waits only with loss scaling, for which a skipped update
        is no error.
        """
        if self.step.scaler.dynamic:
            with self._strategy.group.during("a step on the device"):
                if not self.step.model.ops.to_host(self._control)[_CONTROL["apply"]]:
                    return
        factor = self._control[_FACTOR : _FACTOR + 1].astype(self.step.model.parameters.dtype)
        for gradients in (self._strategy.shard.gradients, self.step.dynamic.gradients):
            if gradients is not None:
                gradients *= factor
        self.step.optimizer.count = self._uploaded[0] + self.unread
        with self._ops.skipping_as(self._control):
            self.step.dynamic.step(float(self.host_inputs[SCALARS]))

    # --- after a step ---
    def read_gradient_factor(self) -> float:
        """Return the factor for clipping, loss scaling and ignored targets. Waits for the GPU."""
        control = self.step.model.ops.to_host(self._control)
        is_pending = control[_CONTROL["apply"]] and self._has_raw_gradients
        return float(control[_FACTOR]) if is_pending else 1.0

    def read_later(self, *extra: Array) -> Callable[[], Any]:
        """Enqueue one copy of `outcome` and the `extra` vectors to the host, for `wait`."""
        results = self._ops.xp.concatenate([self.outcome, *extra]) if extra else self.outcome
        return self.read_many_later(results)

    def read_many_later(self, results: Array) -> Callable[[], Any]:
        """Enqueue one copy of any results to the host, for `wait`."""
        self.unread += 1
        return self._ops.read_later(results)

    def wait(self, read: Callable[[], Any]) -> list[Any]:
        """Wait for a step, and return the numbers that `read_later` has copied."""
        with self._strategy.group.during("a step on the device"):
            outcome: list[Any] = read().tolist()
        self.unread -= 1
        return outcome

    def accept_many(self, outcomes: list[list[float]], first: int) -> Iterator[StepScalars]:
        """Yield the results of `accept` for the steps of a burst."""
        last, halted = first + len(outcomes) - 1, 2 * SCALARS + _HELD["halted"]
        for step, outcome in enumerate(outcomes, first):
            if outcome[halted] or step == last:
                yield self.accept(outcome, step)
            else:
                yield StepScalars(*outcome[SCALARS : 2 * SCALARS])

    def accept(self, outcome: list[float], step: int) -> StepScalars:
        """Return the loss and counts of a step, or raise its error on all ranks."""
        sums = StepScalars(*outcome[SCALARS : 2 * SCALARS])
        state = outcome[2 * SCALARS :]
        updates, scale, good = (state[_HELD[name]] for name in ("updates", "scale", "good"))
        if self.step.scaler.dynamic and updates == self._uploaded[0]:
            self.step.scaler.has_rejected = True
        self._uploaded = int(updates), scale, int(good)
        self.step.optimizer.count, self.step.scaler.scale, self.step.scaler.good = self._uploaded
        if not state[_HELD["halted"]]:
            return sums
        self._uploaded = -1, 0.0, 0  # forces an upload, which clears `halted`, before the next step
        if self._failure is not None:  # an earlier step failed after this one was enqueued
            raise self._failure
        try:
            self._failures.check(sums, StepScalars(*outcome[:SCALARS]), step)
        except Exception as error:
            self._failure = error
            raise
        return sums
