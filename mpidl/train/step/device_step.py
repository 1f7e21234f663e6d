"""Training steps on a GPU without host synchronization.

The host enqueues the passes, the all-reduce and the update (`device_update.py`), and reads the
scalars of a step while the device computes the next one.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Sequence
from functools import partial
from typing import Any

from mpidl.backend import Ops
from mpidl.backend.cuda.optim import DeviceOptimOps
from mpidl.comm import phases
from mpidl.errors import MpidlError
from mpidl.nn.layers.containers import FieldBatch
from mpidl.optim import Optimizer
from mpidl.sync import AnyStrategy, StepScalars, SynchronousStrategy
from mpidl.train.step.components import (
    MicroBatch,
    PendingResult,
    StepBatch,
    StepOptions,
    enter_read,
)
from mpidl.train.step.device_update import SCALARS, DeviceOptimizerStep
from mpidl.train.step.graphs import GraphCache, find_capture_obstacle, located
from mpidl.train.step.parts.batch_passes import BatchPasses, ModelPasses
from mpidl.train.step.parts.execution import StepExecutor

_COMPUTED = slice(2), slice(SCALARS - 1, SCALARS)  # scalars of the passes: loss, correct; present
Staged = Sequence[MicroBatch | None]


def can_queue(ops: Ops, strategy: AnyStrategy, optimizer: Optimizer, options: StepOptions) -> bool:
    """Return whether a step with these components can run without host synchronization."""
    queues = isinstance(strategy, SynchronousStrategy) and strategy.queues
    is_allowed = options.queued and options.private is None and optimizer.takes_control_array
    # Per-tensor norms that span several shards are summed on the host.
    needs_host = optimizer.reads_sums or (
        optimizer.per_tensor and strategy.shard.reduce is not None
    )
    # the device computes one bias correction for all parameters
    needs_host |= any({"beta1", "beta2"} & group.options.keys() for group in optimizer.groups)
    return isinstance(ops, DeviceOptimOps) and queues and is_allowed and not needs_host


class QueuedExecutor(StepExecutor):
    """Enqueues a step on the GPU, and reads its scalars later. Requires `can_queue`."""

    is_queued = True

    def __init__(self, passes: BatchPasses, options: StepOptions) -> None:
        super().__init__(passes, options)
        assert isinstance(self.step.strategy, SynchronousStrategy)
        self._strategy = self.step.strategy
        self.device = DeviceOptimizerStep(self.step, passes.failures, options.clip_norm)

    def read_gradient_factor(self) -> float:
        return self.device.read_gradient_factor()


class QueuedModelExecutor(QueuedExecutor):
    """Enqueues `ModelPasses`. Once shapes and buffers recur, a whole step is one CUDA graph.

    The scalars that observers of the passes receive contain only the sample count.
    """

    passes: ModelPasses

    def __init__(self, passes: ModelPasses, options: StepOptions) -> None:
        super().__init__(passes, options)
        model = self.step.model
        obstacle = find_capture_obstacle(model, self.step.loss, self.step.through)
        for part in (self.step.optimizer, self._strategy):  # the graph includes the update
            if not (obstacle or part.capturable):
                obstacle = f"{type(part).__name__} does not set capturable = True"
        if obstacle:
            passes.explain_eager(options, obstacle)
        elif options.graphs != "off" and model.ops.captures:
            passes.graphs = GraphCache(model, self._strategy.group)
        self._space = model.ops.workspace()
        # Running sum of the scalars, if the strategy reduces each micro-batch separately.
        self._total = None
        if self._strategy.reduces_micro_batches:
            self._total = model.ops.xp.zeros(SCALARS, model.parameters.dtype)

    def take(
        self, batches: Iterator[StepBatch], lr: float, step: int, flags: StepScalars | None
    ) -> PendingResult:
        device = self.device
        enter_read(step)
        device.upload_state()
        local, staged, divisor = self._stage(batches)
        self.set_keys(step)
        device.upload_inputs(local, lr, flags)
        phases.enter("forward")
        try:
            if staged is None:
                self._skip_graphs()
                device.enqueue()
            else:
                self._launch(staged, divisor)
        except Exception as error:
            if device.is_updating:
                raise
            # Still join the all-reduce, with the failure flag set, so that no rank hangs.
            device.upload_failure(self.passes.abort(error))
            device.enqueue()
        read = device.read_later()
        return lambda: device.accept(device.wait(read), step)

    # --- before a step ---
    def set_keys(self, step: int) -> None:
        """Set the random number keys of a step's micro-batches on the host, for dropout masks."""
        for index in range(self.step.micro_batches):
            self.step.shared.begin(step, index, self.step.micro_batches)
            self.device.host_keys[index] = self.step.model.runtime.key

    def _stage(self, batches: Iterator[StepBatch]) -> tuple[StepScalars, Staged | None, int]:
        """Read a batch; return its counts, micro-batches (None on failure) and global size."""
        try:
            batch = next(batches)
            staged = [self._copy_micro_batch(*item) for item in enumerate(batch.micro_batches)]
        except Exception as error:
            # After an error on all ranks, no rank starts a pass. That includes the next step, which
            # is enqueued before the error is raised.
            failures = self.passes.failures
            first = failures.error if self.device.unread and failures.error else error
            if not (isinstance(first, MpidlError) and first.agreed):
                failures.raise_if_ranks_wait(error)
            return failures.record(error), None, 1
        return StepScalars(count=batch.count), staged, batch.global_count

    def _copy_micro_batch(self, index: int, pair: MicroBatch | None) -> MicroBatch | None:
        """Copy a micro-batch to a buffer of its own, because the feed reuses its buffer."""
        if pair is None or self.step.micro_batches == 1:
            return pair
        return self._copy(f"x{index}", pair[0]), self._copy(f"targets{index}", pair[1])

    def _copy(self, name: str, array: Any) -> Any:
        if isinstance(array, FieldBatch):
            return FieldBatch({n: self._copy(f"{name}.{n}", a) for n, a in array.arrays.items()})
        kept = self._space.get(name, array.shape, array.dtype)
        kept[...] = array
        return kept

    # --- the work of a step ---
    def _skip_graphs(self) -> None:
        if self.passes.graphs is not None:
            self.passes.graphs.skip()

    def _launch(self, staged: Staged, divisor: int) -> None:
        """Run the step: eagerly the first time, and as a graph from the second time on."""
        try:
            for observer in self.step.observers:
                observer.pass_started()
        except Exception:
            self._skip_graphs()
            raise
        if self.passes.graphs is None:
            self._work(staged, divisor)
        else:
            addresses = tuple(pair and tuple(map(located, pair)) for pair in staged)
            # A graph contains buffer addresses, shapes, the divisor and the loss scale.
            key = (addresses, divisor, self.step.scaler.scale)
            self.run_graph(key, partial(self._work, staged, divisor))
        count = sum(len(pair[1]) for pair in staged if pair is not None)
        for observer in self.step.observers:
            observer.pass_finished(StepScalars(count=count))

    def run_graph(self, key: Hashable, work: Callable[[], None], times: int = 1) -> None:
        """Run the work of a step this many times, as a graph if it has run before. Collective."""
        strategy, graphs = self._strategy, self.passes.graphs
        assert graphs is not None

        def count_sent() -> int:
            start = strategy.report_sent()
            work()
            return strategy.report_sent() - start

        before = strategy.report_sent()
        sent = graphs.run(key, count_sent, times)
        # A replay does not count its bytes, and a failed capture has counted too many.
        strategy.sent += before + times * sent - strategy.report_sent()

    def _work(self, staged: Staged, divisor: int) -> None:
        self.enqueue_passes(staged, divisor)
        self.device.enqueue()

    def enqueue_passes(self, staged: Staged, divisor: int) -> None:
        """Enqueue the passes of all micro-batches, and the sum of their gradients and scalars."""
        self.device.is_updating = False  # a capture may have failed in the update
        runtime = self.step.model.runtime
        accumulator = self.passes.accumulator
        accumulator.reset()
        self._strategy.begin_step()
        self.passes.scale_gradients(divisor)
        length = self.step.model.parameters.length
        try:
            for index, pair in enumerate(staged):
                runtime.held_key = self.device.keys[index]
                runtime.key = tuple(self.device.host_keys[index].tolist())
                self._write_scalars(self.passes.run_pass(pair, divisor), index)
                # The scalars follow the gradients in the message, so one kernel adds both. In the
                # last micro-batch, the callback has already added the gradients.
                accumulator.add_part(length if accumulator.is_last else 0, length + 2)
                accumulator.add_part(length + SCALARS - 1, length + SCALARS)
                accumulator.advance()
        finally:
            runtime.held_key = None

    def _write_scalars(self, result: Any, index: int) -> None:
        total = self._total
        passed, present = (self.step.model.parameters.spare[part] for part in _COMPUTED)
        if result is None:
            passed[...] = present[...] = 0
        else:
            result.write(self.step.model.ops, passed)
            result.write_present(self.step.model.ops, present)
        if total is not None and self.step.micro_batches > 1:
            for part, spare in zip(_COMPUTED, (passed, present), strict=True):
                if index:
                    spare += total[part]
                total[part] = spare
