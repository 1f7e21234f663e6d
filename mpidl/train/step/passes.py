"""The forward pass, loss and backward pass of one micro-batch.

On a GPU they are captured as a CUDA graph if the model and the strategy allow it. On a CPU the
kernel calls are recorded once and replayed in the same way.
"""

from __future__ import annotations

import weakref
from collections import deque
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from typing import Any

from mpidl.backend import Array
from mpidl.comm import phases
from mpidl.nn import Forward, GradientsReady, Loss, LossResult, Model
from mpidl.nn.parameters import Storage
from mpidl.nn.runtime import Activations

KEPT = 8  # graphs: of a full batch, the last one of an epoch, and a few loss scales


@dataclass
class CapturedGraph:
    """A CUDA graph.

    Attributes:
        allocations: The backend's allocation counter at capture time. A later allocation may
            invalidate the addresses in the graph.
        activations: The memory that every launch overwrites.
        result: What the owner of the cache keeps with the graph.
    """

    replay: Callable[[], None]
    allocations: int
    activations: Activations
    result: Any = None

    def launch(self) -> None:
        self.activations.uses += 1  # invalidates a pending backward pass in the same memory
        self.replay()


class GraphCache(dict[Hashable, CapturedGraph | None]):
    """A model's CUDA graphs by key. The value is None if a key was seen but not yet captured."""

    def __init__(self, model: Model) -> None:
        self._model = model

    def find(self, key: Hashable) -> CapturedGraph | None:
        """Return the graph for `key` if it is still valid, else None. Record `key` as seen."""
        if key not in self and len(self) >= KEPT:
            self.clear()
        graph = self.setdefault(key, None)
        return graph if graph and graph.allocations == self._model.ops.allocations else None

    def capture(self, key: Hashable, work: Callable[[], None]) -> CapturedGraph:
        """Run `work` once, and capture it as the graph of a key."""
        ops, runtime = self._model.ops, self._model.runtime
        self[key] = graph = CapturedGraph(ops.capture(work), ops.allocations, runtime.activations)
        return graph


@dataclass(frozen=True)
class _Recorded:
    """The recorded kernel calls of a forward and backward pass on the CPU.

    Attributes:
        repeat: Replays the calls.
        result: The loss result, in memory that every replay overwrites.
        storage: The parameter storage at the time of recording.
        activations: The activation memory that the calls use.
        arrays: The inputs and targets that the calls read.
    """

    repeat: Callable[[], None]
    result: LossResult
    storage: Storage
    activations: Activations
    arrays: tuple[Array, Array]


def located(array: Any) -> tuple[int, tuple[int, ...]]:
    """Return the device address and shape of an array; a CUDA graph is valid only for these."""
    return array.data.ptr, array.shape


class TrainingPasses:
    """Run the forward and backward pass of a micro-batch, eagerly or by replay.

    For a small model, launching the kernels one by one takes longer than running them. A replay
    avoids that overhead, but finishes all gradients at once, so communication cannot overlap with
    the backward pass.

    Args:
        model: The model. Its gradients are written to its flat buffer.
        graphs: Capture or record the passes if the backend and all layers support it.
        through: A wrapper to call instead of the model. It disables graphs.
    """

    def __init__(
        self, model: Model, loss: Loss, *, graphs: bool = False, through: Forward | None = None
    ) -> None:
        self.model = model
        self.through = through or model
        self.loss = loss
        # Sharded gradients are written to different buffers in each pass.
        whole = model.parameters.gradients.size == model.parameters.length
        graphs &= self.through is model and not model.needs_collective and whole
        self.graphs = graphs and model.ops.captures and model.capturable and loss.capturable
        self.records = graphs and model.ops.records and model.recordable and loss.recordable
        self._captured = GraphCache(model)
        self._recorded: dict[tuple[object, ...], _Recorded] = {}
        self._last: weakref.ref[Array] | None = None  # inputs of the last unrecorded pass

    def run(self, x: Array, targets: Array, count: int, ready: GradientsReady | None) -> LossResult:
        """Compute the gradients of one micro-batch, divided by `count`.

        Args:
            x: Inputs of shape (n, ...). Each buffer address needs its own graph, so reuse the
                buffers of inputs and targets.
            targets: Targets of shape (n, ...).
            count: Number of samples that the gradient is averaged over.
            ready: Called with each range of the flat buffer whose gradients are finished.

        Returns:
            The loss result, valid until the next call.
        """
        if self.records:
            result = self._repeat(x, targets, count)
        elif self.graphs:
            result = self._replay(x, targets, count)
        else:
            return self._eager(x, targets, count, ready)
        if ready is not None:
            ready(0, self.model.parameters.length)
        return result

    def _eager(
        self, x: Array, targets: Array, count: int, ready: GradientsReady | None
    ) -> LossResult:
        phases.enter("forward")
        outputs, backward = self.through.forward(x, train=True)
        result = self.loss(outputs, targets, count)
        self.model.ops.include(phases.enter, "backward")
        backward(result.gradient, ready)
        return result

    def _repeat(self, x: Array, targets: Array, count: int) -> LossResult:
        """Replay the CPU kernel calls recorded for these buffers; record them on second use."""
        key = (id(x), id(targets), count, self.loss.gradient_scale)
        recorded = self._recorded.get(key)
        if recorded is not None and recorded.storage is self.model.parameters.storage:
            self.model.runtime.rng_key(self.model.ops)
            recorded.activations.uses += 1
            phases.enter("forward")
            recorded.repeat()
            return recorded.result
        if self._last is None or self._last() is not x or not self._reads(x, targets):
            self._last = weakref.ref(x)
            return self._eager(x, targets, count, None)
        if len(self._recorded) >= KEPT:
            self._recorded.clear()
        results: list[LossResult] = []
        repeat = self.model.ops.record(lambda: results.append(self._eager(x, targets, count, None)))
        place = self.model.parameters.storage, self.model.runtime.activations
        self._recorded[key] = _Recorded(repeat, results[0], *place, (x, targets))
        return results[0]

    def _reads(self, x: Array, targets: Array) -> bool:
        """Return whether a pass reads these arrays directly, without a converted copy."""
        dtype = self.model.parameters.compute_dtype
        x_dtype = "int64" if self.model.takes_ids else dtype
        wanted = (x, x_dtype), (targets, self.loss.target_dtype(dtype))
        return all(array.dtype == kind and array.flags.c_contiguous for array, kind in wanted)

    def _replay(self, x: Array, targets: Array, count: int) -> LossResult:
        ops = self.model.ops
        self.model.runtime.rng_key(ops)  # random numbers are the only thing in a graph that changes
        key = (located(x), located(targets), count, self.loss.gradient_scale)
        graph = self._captured.find(key)
        if graph is not None:
            graph.launch()
            result: LossResult = graph.result[-1]
            return result
        # the result of the pass that runs now, and the one that every launch overwrites
        results: deque[LossResult] = deque(maxlen=2)
        graph = self._captured.capture(
            key, lambda: results.append(self._eager(x, targets, count, None))
        )
        graph.result = results
        return results[0]
