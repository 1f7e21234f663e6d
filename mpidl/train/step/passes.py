"""Forward, loss and backward of one micro-batch.

On a GPU they are captured as one graph where the model and the strategy allow it; on a CPU the
calls of the first pass over some memory are recorded, and made again.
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
from mpidl.nn.layer import Activations
from mpidl.nn.parameters import Storage

KEPT = 8  # graphs: of a full batch, the last one of an epoch, and a few loss scales


@dataclass
class CapturedGraph:
    """A CUDA graph.

    Attributes:
        allocations: The backend's count at capture; later allocations may make its addresses stale.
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
    """The graphs of a model by key; None for a key that has been seen, but not captured."""

    def __init__(self, model: Model) -> None:
        self._model = model

    def find(self, key: Hashable) -> CapturedGraph | None:
        """Return the graph of a key if it is still valid, and reserve a place for a new key."""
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
    """The calls of a pass.

    Attributes:
        repeat: Makes them again.
        result: Lies in memory that every repetition overwrites.
        storage: Where the parameters were.
        activations: The memory of the pass, likewise.
        arrays: Inputs and targets, which the calls read.
    """

    repeat: Callable[[], None]
    result: LossResult
    storage: Storage
    activations: Activations
    arrays: tuple[Array, Array]


def located(array: Any) -> tuple[int, tuple[int, ...]]:
    """What a graph knows of an array: address and shape."""
    return array.data.ptr, array.shape


class TrainingPasses:
    """Runs the passes.

    Launching a small model's hundred kernels one by one takes longer than they run; a graph is one
    launch, and a recording one loop. Their gradients become final all at once, so nothing of them
    can leave during backward.

    Args:
        model: Its gradients are written to its flat buffer.
        graphs: Capture or record the passes where the backend and all layers of the model can.
        through: What samples pass through, where it is not the model alone; no graphs then.
    """

    def __init__(
        self, model: Model, loss: Loss, *, graphs: bool = False, through: Forward | None = None
    ) -> None:
        self.model = model
        self.through = through or model
        self.loss = loss
        # a strategy that partitions gradients has them elsewhere in each pass
        whole = model.parameters.gradients.size == model.parameters.length
        graphs &= self.through is model and not model.needs_collective and whole
        self.graphs = graphs and model.ops.captures and model.capturable and loss.capturable
        self.records = graphs and model.ops.records and model.recordable and loss.recordable
        self._captured = GraphCache(model)
        self._recorded: dict[tuple[object, ...], _Recorded] = {}
        self._last: weakref.ref[Array] | None = None  # the inputs of the last pass that was not

    def run(self, x: Array, targets: Array, count: int, ready: GradientsReady | None) -> LossResult:
        """Compute the gradients of one micro-batch, divided by `count`.

        Args:
            x: Inputs (n, ...). Each place in memory takes a graph of its own, so inputs of one
                shape should always be in the same one, and so should targets.
            targets: (n, ...).
            count: Samples that the gradient is a mean over.
            ready: Called when gradients are final.

        Returns:
            The result, valid until the next run.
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
        """Record passes over memory that comes again, as that of a loader does."""
        key = (id(x), id(targets), count, self.loss.gradient_scale)
        held = self._recorded.get(key)
        if held is not None and held.storage is self.model.parameters.storage:
            self.model.runtime.rng_key(self.model.ops)
            held.activations.uses += 1
            phases.enter("forward")
            held.repeat()
            return held.result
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
        """Whether a pass reads these arrays themselves, and no copies in another dtype."""
        dtype = self.model.parameters.compute_dtype
        wanted = (x, dtype), (targets, self.loss.target_dtype(dtype))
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
