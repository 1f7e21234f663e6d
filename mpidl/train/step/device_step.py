"""Whole steps on a GPU: the host queues passes, exchange and update, and waits for none of them.

The scalars of a step are read while the device computes the next one. What the host would decide by
them (is the loss finite, has a rank failed, by how much are gradients clipped) is decided on the
device, by the kernel `step_control`. From the second step of a kind on, all of it is one graph.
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
from mpidl.nn import Loss, Model
from mpidl.nn.layers.containers import FieldBatch
from mpidl.optim import Optimizer
from mpidl.sync import AnyStrategy, StepScalars, SynchronousStrategy
from mpidl.train.observers.events import Observers
from mpidl.train.step.engine import MicroBatch, StepBatch, StepOptions, Taken, TrainingStep
from mpidl.train.step.passes import GraphCache, located

SCALARS = StepScalars.NUMBER
_HELD = codes("HELD")
_CONTROL = codes("CONTROL")
_FACTOR = _CONTROL["factor"]
_COMPUTED = slice(2), slice(SCALARS - 1, SCALARS)  # scalars of the passes: loss, correct; present
Staged = Sequence[MicroBatch | None]


class DeviceStep(TrainingStep):
    """Takes steps with a strategy that `queues` its exchange.

    Args:
        strategy: It `queues`.
        optimizer: On the whole model.
        observers: Told of passes, of which only the number of samples is known.

    Attributes:
        lag: Steps after which the scalars of one are asked for. 0 with a dynamic loss scale: the
            next step needs to know it.
    """

    strategy: SynchronousStrategy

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
        replayed = model.capturable and loss.capturable
        self._captures = options.graphs != "off" and replayed and whole
        self._graphs = GraphCache(model)
        self._broken: Exception | None = None  # what a step has ended with
        self._unread = 0  # steps whose scalars have not been asked for
        self._known = (-1, 0.0, 0)  # updates, loss scale and good steps, as the device has them
        assert isinstance(model.ops, DeviceOptimOps)
        self._ops = model.ops
        ops, zeros = model.ops, model.ops.xp.zeros
        self._space = ops.workspace()
        # what the host tells the device of a step: scalars, rate and largest norm, random keys
        self._numbers = zeros(SCALARS + 2 + 3 * self.micro_batches, np.float64)
        self._told = np.zeros(self._numbers.size)
        self._told_keys = self._told[SCALARS + 2 :].view(np.int64).reshape(-1, 3)
        self._flags = self._numbers[:SCALARS]
        self._given = self._numbers[SCALARS : SCALARS + 2]
        self._keys = self._numbers[SCALARS + 2 :].view(np.int64).reshape(-1, 3)
        self._squares = zeros(1, np.float64)
        self._held = zeros(_HELD["size"], np.float64)
        self._control = zeros(codes("CONTROL")["size"], np.float64)
        # the scalars of this rank, their sums, and what is held
        self._outcome = zeros(2 * SCALARS + _HELD["size"], np.float64)
        self._slots = self._ops.slots([(0, strategy.shard.length)])
        # scalars of all micro-batches, where the strategy sums the gradients of each
        dtype = model.parameters.dtype
        self._total = zeros(SCALARS, dtype) if strategy.reduces_micro_batches else None

    @classmethod
    def serves(
        cls, ops: Ops, strategy: AnyStrategy, optimizer: Optimizer, options: StepOptions
    ) -> bool:
        """Whether steps can be taken like this."""
        queues = isinstance(strategy, SynchronousStrategy) and strategy.queues
        alone = options.queued and options.private is None
        # norms of tensors that several shards have are summed by the host
        asks = optimizer.reads_sums or (optimizer.per_tensor and strategy.shard.reduce is not None)
        # the device computes one bias correction for all parameters
        asks |= any({"beta1", "beta2"} & group.options.keys() for group in optimizer.groups)
        return isinstance(ops, DeviceOptimOps) and queues and alone and not asks

    def run(
        self,
        batches: Iterator[StepBatch],
        lr: float,
        *,
        step: int = 0,
        flags: StepScalars | None = None,
    ) -> StepScalars:
        """As `TrainingStep.run`: waits for the device."""
        return self.take(batches, lr, step=step, flags=flags)()

    def take(
        self,
        batches: Iterator[StepBatch],
        lr: float,
        *,
        step: int = 0,
        flags: StepScalars | None = None,
    ) -> Taken:
        """Queue a step."""
        phases.enter("read", step + 1)
        self._upload_state()
        own, staged, divisor = self._stage(batches)
        if flags is not None:
            own.stop, own.written, own.due = flags.stop, flags.written, flags.due
        self._told[: SCALARS + 2] = (*vars(own).values(), lr, self._clip_norm)
        self._told_keys[...] = [self._key(step, index) for index in range(self.micro_batches)]
        self._ops.write(self._told, self._numbers)
        phases.enter("forward")
        try:
            if staged is None:
                self._finish_step()
            else:
                self._launch(staged, divisor)
        except Exception as error:
            self._error = self._error or error
            self._tree.reset()
            self._ops.write(StepScalars(failed=1.0).row(float), self._flags)
            self._finish_step()
        self._unread += 1
        return partial(self._settle, self.model.ops.read_later(self._outcome), step)

    # --- before a step ---
    def _upload_state(self) -> None:
        """Tell the device what a checkpoint or a program has changed since the last step."""
        now = (self.optimizer.count, self.scaler.scale, self.scaler.good)
        if self._unread or now == self._known:
            return
        held = np.zeros(_HELD["size"])
        held[[_HELD["updates"], _HELD["scale"], _HELD["good"]]] = now
        self._broken = None
        self._ops.write(held, self._held)
        self._known = now

    def _key(self, step: int, index: int) -> tuple[int, int, int]:
        """What the random masks of a micro-batch are drawn from."""
        self.shared.begin(step, index, self.micro_batches)
        return self.model.runtime.key

    def _stage(self, batches: Iterator[StepBatch]) -> tuple[StepScalars, Staged | None, int]:
        """This rank's scalars as far as the host knows them, its samples, and their divisor."""
        try:
            batch = next(batches)
            staged = [self._keep(*given) for given in enumerate(batch.micro_batches)]
        except Exception as error:
            self._error = self._error or error  # the first is the cause
            return StepScalars(failed=1.0), None, 1
        return StepScalars(count=batch.count), staged, batch.global_count

    def _keep(self, index: int, given: MicroBatch | None) -> MicroBatch | None:
        """Micro-batches in memory of their own: the next one comes into that of the one before."""
        if given is None or self.micro_batches == 1:
            return given
        return self._copy(f"x{index}", given[0]), self._copy(f"targets{index}", given[1])

    def _copy(self, name: str, array: Any) -> Any:
        if isinstance(array, FieldBatch):
            return FieldBatch({n: self._copy(f"{name}.{n}", a) for n, a in array.arrays.items()})
        kept = self._space.get(name, array.shape, array.dtype)
        kept[...] = array
        return kept

    # --- the work of a step ---
    def _launch(self, staged: Staged, divisor: int) -> None:
        """Do the work of a step: the first of a kind by single launches, then as a graph."""
        work = partial(self._work, staged, divisor)
        if not self._captures:
            self._observed(work, staged)
            return
        places = tuple(None if one is None else tuple(map(located, one)) for one in staged)
        key = (places, divisor, self.scaler.scale)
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
        count = sum(len(one[1]) for one in staged if one is not None)
        for observer in self.observers:
            observer.pass_finished(StepScalars(count=count))

    def _work(self, staged: Staged, divisor: int) -> None:
        """Gradients of all micro-batches, their sum over the ranks, and the update."""
        parameters, runtime = self.model.parameters, self.model.runtime
        self._tree.reset()
        self.strategy.begin_step()
        self.loss.gradient_scale = self.scaler.scale
        runtime.sample_weight = self.scaler.scale / max(divisor, 1)
        length = parameters.length
        try:
            for index, given in enumerate(staged):
                runtime.held_key = self._keys[index]
                runtime.key = tuple(self._told_keys[index].tolist())
                last = self._tree.at_last
                result = self._run_pass(given, divisor, self._on_final if last else None)
                self._write_scalars(result, index)
                self._tree.add_part(length if last else 0, length + 2)
                self._tree.add_part(length + SCALARS - 1, length + SCALARS)
                self._tree.advance()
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

    def _unscale(self, start: int, stop: int) -> None:
        """The update divides by the scale."""

    def _finish_step(self) -> None:
        """Exchange and update, with the flags that the host has given."""
        parameters, outcome = self.model.parameters, self._outcome
        parameters.spare[2 : SCALARS - 1] = self._flags[2:-1]
        outcome[:SCALARS] = parameters.spare[:SCALARS]
        self.strategy.queue_exchange()
        self._update()
        if self.dynamic.active:
            self.dynamic.end_step()
        self.strategy.queue_values()
        outcome[SCALARS : 2 * SCALARS] = parameters.spare[:SCALARS]
        outcome[2 * SCALARS :] = self._held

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
            self._given,
            self._held,
            self._control,
            beta1=beta1,
            beta2=beta2,
            interval=interval,
        )
        if not self.dynamic.is_regular:
            self._update_from_host()
            return
        if optimizer.per_tensor:  # it looks at the gradients before it steps
            factor = self._control[_FACTOR : _FACTOR + 1]
            ops.xp.multiply(gradients, factor, out=gradients)
            factor[...] = 1
        optimizer.step(self._control)

    def _update_from_host(self) -> None:
        """Wait for the control of the step: the device has no step counts for single parameters."""
        ops = self.model.ops
        with self.strategy.group.during("a step on the device"):
            control = ops.to_host(self._control).tolist()
        if not control[_CONTROL["apply"]]:
            return
        for gradients in (self.strategy.shard.gradients, self.dynamic.gradients):
            if gradients is not None and control[_FACTOR] != 1:
                gradients *= gradients.dtype.type(control[_FACTOR])
        self.optimizer.count = int(ops.to_host(self._held)[_HELD["updates"]]) - 1
        self.dynamic.step(control[_CONTROL["rate"]])

    # --- after a step ---
    def _settle(self, read: Callable[[], Any], step: int) -> StepScalars:
        """Sums over the ranks; raises on all of them what went wrong on any."""
        with self.strategy.group.during("a step on the device"):
            outcome = read().tolist()
        self._unread -= 1
        sums = StepScalars(*outcome[SCALARS : 2 * SCALARS])
        held = outcome[2 * SCALARS :]
        self._known = int(held[_HELD["updates"]]), held[_HELD["scale"]], int(held[_HELD["good"]])
        self.optimizer.count, self.scaler.scale, self.scaler.good = self._known
        if not held[_HELD["halted"]]:
            return sums
        self._known = (-1, 0.0, 0)  # whoever goes on after the error does so from here
        if self._broken is not None:  # a step before, when this one was queued already
            raise self._broken
        try:
            self._raise_failures(sums, StepScalars(*outcome[:SCALARS]), step)
        except Exception as error:
            self._broken = error
            raise
        return sums
