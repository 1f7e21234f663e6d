"""Training steps on a GPU without host synchronization.

The host enqueues the passes, the all-reduce and the update, and reads the scalars of a step while
the device computes the next one. Decisions that depend on these scalars (is the loss finite, has a
rank failed, what is the clipping factor) are made on the device by the kernel `step_control`. After
a failure that kernel sets a `halted` flag, so steps that are already enqueued change nothing. Once
the same shapes and buffers recur, the whole step is replayed as one CUDA graph.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np

from mpidl.backend import Ops
from mpidl.backend.cuda.optim import DeviceOptimOps
from mpidl.backend.kernels import codes
from mpidl.comm import phases
from mpidl.comm.context import Context
from mpidl.errors import MpidlError
from mpidl.nn import Loss, Model
from mpidl.nn.layers.containers import FieldBatch
from mpidl.optim import Optimizer
from mpidl.sync import AnyStrategy, StepScalars, SynchronousStrategy
from mpidl.train.observers.events import Observers
from mpidl.train.step.engine import MicroBatch, PendingResult, StepBatch, StepOptions, TrainingStep
from mpidl.train.step.passes import GraphCache, located

SCALARS = StepScalars.NUMBER
_HELD = codes("HELD")
_CONTROL = codes("CONTROL")
_FACTOR = _CONTROL["factor"]
_COMPUTED = slice(2), slice(SCALARS - 1, SCALARS)  # scalars of the passes: loss, correct; present
Staged = Sequence[MicroBatch | None]


class DeviceStep(TrainingStep):
    """A `TrainingStep` that runs on the GPU without host synchronization (see `serves`).

    Args:
        strategy: A strategy with a stream-ordered all-reduce (`strategy.queues`).
        optimizer: The optimizer, created for `strategy.shard`.
        observers: Notified of the passes. Their scalars contain only the sample count.

    Attributes:
        lag: 1 if the next step may be enqueued before this step's scalars are read. 0 with dynamic
            loss scaling, because the next step needs the new scale.
    """

    strategy: SynchronousStrategy
    is_queued = True
    _unscales = False
    _is_updating = False  # the all-reduce is over, so it cannot carry a failure flag
    _is_fused = False  # the optimizer's kernel has scaled the gradients of the last step

    def __init__(
        self,
        model: Model,
        loss: Loss,
        strategy: AnyStrategy,
        optimizer: Optimizer,
        context: Context,
        options: StepOptions | None = None,
        observers: Observers = (),
    ) -> None:
        options = options or StepOptions()
        single = replace(options, graphs="off")  # the whole step is one graph
        super().__init__(model, loss, strategy, optimizer, context, single, observers)
        self.lag = int(options.ahead and not self.scaler.dynamic)
        self._clip_norm = options.clip_norm
        whole = options.through is None or options.through is model
        replayed = model.ops.captures and model.capturable and loss.capturable
        self._captures = options.graphs != "off" and replayed and whole
        self._graphs = GraphCache(model)
        self._failure: Exception | None = None  # the error that halted the device
        self._unread = 0  # enqueued steps whose scalars have not been read
        self._uploaded = (-1, 0.0, 0)  # the device's update count, loss scale and good steps
        assert isinstance(model.ops, DeviceOptimOps)
        self._ops = model.ops
        ops, zeros = model.ops, model.ops.xp.zeros
        self._space = ops.workspace()
        # The per-step inputs: scalars, learning rate, clip norm and random keys. They are uploaded
        # to a fixed buffer, because kernel arguments would be frozen into the graph.
        self._inputs = zeros(SCALARS + 2 + 3 * self.micro_batches, np.float64)
        self._host_inputs = np.zeros(self._inputs.size)
        self._host_keys = self._host_inputs[SCALARS + 2 :].view(np.int64).reshape(-1, 3)
        self._flags = self._inputs[:SCALARS]
        self._lr_and_clip = self._inputs[SCALARS : SCALARS + 2]
        self._keys = self._inputs[SCALARS + 2 :].view(np.int64).reshape(-1, 3)
        self._squares = zeros(1, np.float64)
        self._device_state = zeros(_HELD["size"], np.float64)
        self._control = zeros(_CONTROL["size"], np.float64)
        # The results, read back in one copy: local scalars, summed scalars, device state.
        self._outcome = zeros(2 * SCALARS + _HELD["size"], np.float64)
        self._slots = self._ops.slots([(0, strategy.shard.length)])
        # Running sum of the scalars, if the strategy reduces each micro-batch separately.
        dtype = model.parameters.dtype
        self._total = zeros(SCALARS, dtype) if strategy.reduces_micro_batches else None

    @classmethod
    def serves(
        cls, ops: Ops, strategy: AnyStrategy, optimizer: Optimizer, options: StepOptions
    ) -> bool:
        """Return whether a step with these components can run without host synchronization."""
        queues = isinstance(strategy, SynchronousStrategy) and strategy.queues
        is_allowed = options.queued and options.private is None
        # Per-tensor norms that span several shards are summed on the host.
        needs_host = optimizer.reads_sums or (
            optimizer.per_tensor and strategy.shard.reduce is not None
        )
        # the device computes one bias correction for all parameters
        needs_host |= any({"beta1", "beta2"} & group.options.keys() for group in optimizer.groups)
        return isinstance(ops, DeviceOptimOps) and queues and is_allowed and not needs_host

    def run(
        self,
        batches: Iterator[StepBatch],
        lr: float,
        *,
        step: int = 0,
        flags: StepScalars | None = None,
    ) -> StepScalars:
        """Run one step and wait for the device; see `TrainingStep.run`."""
        return self.take(batches, lr, step=step, flags=flags)()

    def take(
        self,
        batches: Iterator[StepBatch],
        lr: float,
        *,
        step: int = 0,
        flags: StepScalars | None = None,
    ) -> PendingResult:
        """Enqueue a step, and return a function that waits for its result."""
        phases.enter("read", step + 1)
        self._upload_state()
        local, staged, divisor = self._stage(batches)
        self._host_keys[...] = [self._key(step, index) for index in range(self.micro_batches)]
        self._upload_inputs(local, lr, flags)
        phases.enter("forward")
        try:
            if staged is None:
                self._finish_step()
            else:
                self._launch(staged, divisor)
        except Exception as error:
            if self._is_updating:
                raise
            self._raise_if_ranks_wait(error)
            self._error = self._error or error
            self._accumulator.reset()
            # Still join the all-reduce, with the failure flag set, so that no rank hangs.
            self._ops.write(StepScalars(failed=1.0).row(float), self._flags)
            self._finish_step()
        self._unread += 1
        return partial(self._wait_for_step, self.model.ops.read_later(self._outcome), step)

    # --- before a step ---
    def _upload_state(self) -> None:
        """Upload the step count and loss scale if the host changed them, as on a resume."""
        now = (self.optimizer.count, self.scaler.scale, self.scaler.good)
        if self._unread or now == self._uploaded:
            return
        state = np.zeros(_HELD["size"])
        state[[_HELD["updates"], _HELD["scale"], _HELD["good"]]] = now
        self._failure = None
        self._ops.write(state, self._device_state)
        self._uploaded = now

    def _upload_inputs(self, local: StepScalars, lr: float, flags: StepScalars | None) -> None:
        if flags is not None:
            local.stop, local.written, local.due = flags.stop, flags.written, flags.due
        self._host_inputs[: SCALARS + 2] = (*vars(local).values(), lr, self._clip_norm)
        self._ops.write(self._host_inputs, self._inputs)

    def _key(self, step: int, index: int) -> tuple[int, int, int]:
        """Return the random number key of a micro-batch, for dropout masks."""
        self.shared.begin(step, index, self.micro_batches)
        return self.model.runtime.key

    def _stage(self, batches: Iterator[StepBatch]) -> tuple[StepScalars, Staged | None, int]:
        """Read a batch; return its counts, micro-batches (None on failure) and global size."""
        try:
            batch = next(batches)
            staged = [self._copy_micro_batch(*given) for given in enumerate(batch.micro_batches)]
        except Exception as error:
            # After an error on all ranks, no rank starts a pass. That includes the next step, which
            # is enqueued before the error is raised.
            first = self._error if self._unread and self._error else error
            if not (isinstance(first, MpidlError) and first.agreed):
                self._raise_if_ranks_wait(error)
            self._error = self._error or error  # keep the first error
            return StepScalars(failed=1.0), None, 1
        return StepScalars(count=batch.count), staged, batch.global_count

    def _copy_micro_batch(self, index: int, pair: MicroBatch | None) -> MicroBatch | None:
        """Copy a micro-batch to a buffer of its own, because the feed reuses its buffer."""
        if pair is None or self.micro_batches == 1:
            return pair
        return self._copy(f"x{index}", pair[0]), self._copy(f"targets{index}", pair[1])

    def _copy(self, name: str, array: Any) -> Any:
        if isinstance(array, FieldBatch):
            return FieldBatch({n: self._copy(f"{name}.{n}", a) for n, a in array.arrays.items()})
        kept = self._space.get(name, array.shape, array.dtype)
        kept[...] = array
        return kept

    # --- the work of a step ---
    def _launch(self, staged: Staged, divisor: int) -> None:
        """Run the step: eagerly the first time, captured the second time, then as a graph."""
        work = partial(self._work, staged, divisor)
        if not self._captures:
            self._observed(work, staged)
            return
        addresses = tuple(None if pair is None else tuple(map(located, pair)) for pair in staged)
        # A graph contains buffer addresses, shapes, the divisor and the loss scale.
        key = (addresses, divisor, self.scaler.scale)
        is_new = key not in self._graphs
        graph = self._graphs.find(key)
        if is_new:
            self._observed(work, staged)
        elif graph is not None:
            self.strategy.sent += graph.result
            self._observed(graph.launch, staged)
            self.strategy.group.launched("training step")
        else:
            is_first, before = not any(self._graphs.values()), self.strategy.report_sent()
            graph = self._graphs.capture(key, work)
            # The bytes sent in a step; they were counted when it ran and when it was captured.
            graph.result = (self.strategy.report_sent() - before) // 2
            self.strategy.sent -= graph.result
            if is_first:
                self.strategy.group.captured(self._graphs.clear)

    def _observed(self, work: Callable[[], None], staged: Staged) -> None:
        for observer in self.observers:
            observer.pass_started()
        work()
        count = sum(len(pair[1]) for pair in staged if pair is not None)
        for observer in self.observers:
            observer.pass_finished(StepScalars(count=count))

    def _work(self, staged: Staged, divisor: int) -> None:
        """Enqueue the passes of all micro-batches, the all-reduce and the update."""
        runtime, accumulator = self.model.runtime, self._accumulator
        accumulator.reset()
        self.strategy.begin_step()
        self.loss.gradient_scale = self.scaler.scale
        runtime.sample_weight = self.scaler.scale / max(divisor, 1)
        length = self.model.parameters.length
        try:
            for index, pair in enumerate(staged):
                runtime.held_key = self._keys[index]
                runtime.key = tuple(self._host_keys[index].tolist())
                self._write_scalars(self._run_pass(pair, divisor, accumulator.callback), index)
                # The scalars follow the gradients in the message, so one kernel adds both. In the
                # last micro-batch, the callback has already added the gradients.
                accumulator.add_part(length if accumulator.is_last else 0, length + 2)
                accumulator.add_part(length + SCALARS - 1, length + SCALARS)
                accumulator.advance()
        finally:
            runtime.held_key = None
        self._finish_step()

    def _write_scalars(self, result: Any, index: int) -> None:
        total = self._total
        passed, present = (self.model.parameters.spare[part] for part in _COMPUTED)
        if result is None:
            passed[...] = present[...] = 0
        else:
            result.write(self.model.ops, passed)
            result.write_present(self.model.ops, present)
        if total is not None and self.micro_batches > 1:
            for part, spare in zip(_COMPUTED, (passed, present), strict=True):
                if index:
                    spare += total[part]
                total[part] = spare

    def _finish_step(self) -> None:
        """Enqueue the all-reduce and the update, and collect the results in `_outcome`."""
        parameters, outcome = self.model.parameters, self._outcome
        parameters.spare[2 : SCALARS - 1] = self._flags[2:-1]
        outcome[:SCALARS] = parameters.spare[:SCALARS]
        self.strategy.queue_exchange()
        self._is_updating = True
        self._update()
        self._is_updating = False
        if self.dynamic.active:
            self.dynamic.end_step()
        self.strategy.queue_values()
        outcome[SCALARS : 2 * SCALARS] = parameters.spare[:SCALARS]
        outcome[2 * SCALARS :] = self._device_state

    def _update(self) -> None:
        parameters, optimizer, ops = self.model.parameters, self.optimizer, self._ops
        gradients = self.strategy.shard.gradients
        interval = self.scaler.interval if self.scaler.dynamic else 0
        if self.dynamic.active:
            self.dynamic.prepare()
        if self._clip_norm or interval:
            ops.slot_squares(gradients, self._slots, self._squares)
            self.strategy.queue_sum(self._squares)
            if self.dynamic.gradients is not None:
                self._squares += ops.xp.square(self.dynamic.gradients).sum(dtype=np.float64)
        beta1, beta2 = optimizer.decay_rates
        ops.control_step(
            parameters.spare,
            self._squares,
            self._lr_and_clip,
            self._device_state,
            self._control,
            beta1=beta1,
            beta2=beta2,
            interval=interval,
        )
        self._is_fused = self.dynamic.is_regular and self.dynamic.optimized is None
        if not self._is_fused:
            self._update_from_host()
            return
        if optimizer.per_tensor:  # per-tensor norms must see the unscaled, clipped gradients
            factor = self._control[_FACTOR : _FACTOR + 1]
            ops.xp.multiply(gradients, factor, out=gradients)
            factor[...] = 1
        optimizer.step(self._control)

    def _update_from_host(self) -> None:
        """Update the parameters with step counts that exist only on the host.

        This is needed for a module's own optimizers, and if some parameters got no gradient or were
        unfrozen during training. The host waits only with loss scaling, for which a skipped update
        is no error.
        """
        if self.scaler.dynamic:
            with self.strategy.group.during("a step on the device"):
                if not self.model.ops.to_host(self._control)[_CONTROL["apply"]]:
                    return
        factor = self._control[_FACTOR : _FACTOR + 1].astype(self.model.parameters.dtype)
        for gradients in (self.strategy.shard.gradients, self.dynamic.gradients):
            if gradients is not None:
                gradients *= factor
        self.optimizer.count = self._uploaded[0] + self._unread
        with self._ops.skipping_as(self._control):
            self.dynamic.step(float(self._host_inputs[SCALARS]))

    # --- after a step ---
    def read_gradient_factor(self) -> float:
        """Return the factor for clipping, loss scaling and ignored targets. Waits for the GPU."""
        control = self.model.ops.to_host(self._control)
        return float(control[_FACTOR]) if control[_CONTROL["apply"]] and self._is_fused else 1.0

    def _wait_for_step(self, read: Callable[[], Any], step: int) -> StepScalars:
        """Wait for a step, and return its loss and counts, or raise its error on all ranks."""
        return self._accept_outcome(self._read_outcome(read), step)

    def _read_outcome(self, read: Callable[[], Any]) -> list[float]:
        with self.strategy.group.during("a step on the device"):
            outcome: list[float] = read().tolist()
        self._unread -= 1
        return outcome

    def _accept_outcome(self, outcome: list[float], step: int) -> StepScalars:
        sums = StepScalars(*outcome[SCALARS : 2 * SCALARS])
        state = outcome[2 * SCALARS :]
        updates, scale, good = (state[_HELD[name]] for name in ("updates", "scale", "good"))
        self._uploaded = int(updates), scale, int(good)
        self.optimizer.count, self.scaler.scale, self.scaler.good = self._uploaded
        if not state[_HELD["halted"]]:
            return sums
        self._uploaded = -1, 0.0, 0  # forces an upload, which clears `halted`, before the next step
        if self._failure is not None:  # an earlier step failed after this one was enqueued
            raise self._failure
        try:
            self._raise_failures(sums, StepScalars(*outcome[:SCALARS]), step)
        except Exception as error:
            self._failure = error
            raise
        return sums
