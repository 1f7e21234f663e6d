"""Enqueues many training steps on a GPU, with one upload before them and one read after them.

The host uploads a table with a row for each step (counts, flags, learning rate, random keys), and
the order of the samples. A step is one CUDA graph: its first kernel gathers the batch from the
resident samples, and its last kernel appends the loss to a table of outcomes. Both find their row
by a counter on the device, so the host only launches the same graph again and again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import groupby, pairwise

import numpy as np

from mpidl.backend import Array
from mpidl.comm import phases
from mpidl.data.schema.ranges import Indices
from mpidl.sync import StepScalars
from mpidl.train.feed.batches import Feed
from mpidl.train.step.components import MicroBatch, enter_read
from mpidl.train.step.device_step import QueuedModelExecutor
from mpidl.train.step.device_update import SCALARS

MAX_STEPS = 1024
MAX_ROWS = 1 << 21  # of a burst's global batches together, unless one batch has more
# Steps of vectors with at most this many products of a weight and a row are short on any GPU.
SMALL_STEP, SMALL_STEPS = 1 << 28, 32
GRAPH_STEPS = 8  # small steps in one graph, whose launch takes as long as two of its kernels
_COUNT = list(vars(StepScalars())).index("count")


class DeviceBursts:
    """Runs the bursts of an executor that has CUDA graphs, on a feed with resident samples.

    Args:
        after_update: Enqueues further work of each step, the same in all steps.

    Attributes:
        min_steps: The length of a burst that is short enough without timing it.
        max_steps: The longest burst; equal on all ranks.
    """

    def __init__(
        self, executor: QueuedModelExecutor, feed: Feed, after_update: Callable[[], None]
    ) -> None:
        assert feed.resident is not None
        self._executor = executor
        self._device = device = executor.device
        self._feed = feed
        self._samples = feed.resident
        self._after_update = after_update
        model = executor.step.model
        self._ops = ops = model.ops
        is_flat = len(model.input_shape) == 1 and not model.takes_ids
        is_small = model.parameters.length * feed.sampler.global_batch <= SMALL_STEP
        self.min_steps = SMALL_STEPS if is_flat and is_small else 1
        self.max_steps = max(1, min(MAX_STEPS, MAX_ROWS // feed.sampler.global_batch))
        self._table = ops.xp.zeros((self.max_steps, device.inputs.size + 1), np.float64)
        self._order = ops.xp.zeros(self.max_steps * len(feed.sampler.lanes), np.int32)
        self._outcomes = ops.xp.zeros((self.max_steps, device.outcome.size), np.float64)
        self._cursor = ops.xp.zeros(1, np.int64)
        self._bytes = [_as_bytes(array) for array in self._samples.arrays]
        self._row_bytes = [array.nbytes // len(array) for array in self._samples.arrays]

    def enqueue(
        self, first: int, rates: Sequence[float], flags: StepScalars
    ) -> Callable[[], Iterator[StepScalars]]:
        """Enqueue a step for each learning rate, from the zero-based step `first`. Collective.

        Returns:
            A function that waits for the steps, and iterates over their summed scalars. The
            iterator raises the error of the first step that has failed.
        """
        sampler = self._feed.sampler
        enter_read(first)
        places = [divmod(step, sampler.steps) for step in range(first, first + len(rates))]
        rows: list[Indices] = []
        runs = []  # the index in its epoch of a step, and the number of steps of the same size
        for epoch, group in groupby(places, key=lambda place: place[0]):
            indices = [index for _, index in group]
            rows += self._samples.draw(epoch).rows[indices[0] : indices[-1] + 1]
        for _, group in groupby(places, key=lambda place: sampler.count(place[1])):
            indices = [index for _, index in group]
            runs.append((indices[0], len(indices)))
        self._upload(first, rates, flags, rows)
        phases.enter("forward")
        for index, count in runs:
            self._launch(index, count)
        read = self._device.read_many_later(self._outcomes[: len(rates)])
        return lambda: self._device.accept_many(self._device.wait(read), first)

    def _upload(
        self, first: int, rates: Sequence[float], flags: StepScalars, rows: list[Indices]
    ) -> None:
        device, ops = self._device, self._ops
        device.upload_state()
        self._executor.set_keys(first + len(rates) - 1)
        device.set_inputs(StepScalars(), 0.0, None)
        counts = np.array([*map(len, rows)])
        table = np.empty((len(rates), self._table.shape[1]))
        table[:, :-1] = device.host_inputs
        table[0, :SCALARS] = flags.row(np.float64)  # the ranks add them up, so they count once
        table[:, _COUNT] = counts
        table[:, SCALARS] = rates
        steps_of_keys = table.view(np.int64)[:, SCALARS + 3 : -1 : 3]
        steps_of_keys[...] = np.arange(first, first + len(rates))[:, None]
        table[:, -1] = counts.cumsum() - counts
        self._table[: len(table)] = ops.stage(table, "steps")
        if counts.any():
            order = np.concatenate(rows, dtype=np.int32, casting="same_kind")
            self._order[: len(order)] = ops.stage(order, "order")
        self._cursor.fill(0)

    def _launch(self, index: int, times: int) -> None:
        """Run steps whose batches have the size and the micro-batches of step `index`."""
        cuts = self._feed.find_cuts(index)
        buffers = [
            self._samples.get_buffers(str(number), high - low)
            for number, (low, high) in enumerate(pairwise(cuts))
        ]
        divisor = self._feed.sampler.count(index)
        work = partial(self._work, cuts, buffers, divisor)
        if self.min_steps > 1 and times >= GRAPH_STEPS**2:  # fewer would not repay its capture
            graphs, times = divmod(times, GRAPH_STEPS)
            self._executor.run_graph(("bursts", divisor), partial(work, GRAPH_STEPS), graphs)
        if times:
            self._executor.run_graph(("burst", divisor), partial(work, 1), times)

    def _work(self, cuts: list[int], buffers: list[MicroBatch], divisor: int, steps: int) -> None:
        for _ in range(steps):
            self._enqueue_step(cuts, buffers, divisor)

    def _enqueue_step(self, cuts: list[int], buffers: list[MicroBatch], divisor: int) -> None:
        device, ops = self._device, self._ops
        scalars = self._executor.step.model.parameters.spare[:SCALARS]
        tables = scalars, self._table, self._cursor, device.inputs, self._order, *self._bytes
        for offset, (x, y) in zip(cuts, buffers, strict=False):
            sizes = device.inputs.size, offset, len(x), *self._row_bytes
            threads = max(x.nbytes // 16, len(x), device.inputs.size)
            ops.launch("gather_step", *tables, _as_bytes(x), _as_bytes(y), *sizes, threads)
        runs_empty = self._feed.runs_empty
        staged = [pair if len(pair[0]) or runs_empty else None for pair in buffers]
        self._executor.enqueue_passes(staged, divisor)
        local = scalars.copy() if self._executor.step.context.size > 1 else scalars
        device.reduce_and_update()
        self._after_update()
        ops.launch("record_step", local, scalars, device.state, self._outcomes, self._cursor)


def _as_bytes(array: Array) -> Array:
    return array.reshape(-1).view(np.uint8)
