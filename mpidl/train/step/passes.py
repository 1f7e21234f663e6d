"""The forward pass, loss and backward pass of one micro-batch.

On a GPU they are captured as a CUDA graph if the model and the strategy allow it. On a CPU the
kernel calls are recorded once and replayed in the same way, and a narrow dense network runs in a
single call (`dense_passes.py`).
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from mpidl.backend import Array
from mpidl.comm import phases
from mpidl.nn import Forward, GradientsReady, Loss, LossResult, Model
from mpidl.nn.fields import FieldBatch
from mpidl.nn.logits import padded_logits
from mpidl.nn.ownership import borrowing
from mpidl.nn.parameters import Storage
from mpidl.nn.runtime import Activations
from mpidl.train.step.dense_passes import DensePasses, find_dense_passes
from mpidl.train.step.graphs import MAX_GRAPHS, GraphCache, find_capture_obstacle, located

if TYPE_CHECKING:
    from mpidl.adapter.lean import LeanPasses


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


class MicroBatchRunner:
    """Run the forward and backward pass of a micro-batch, eagerly or by replay.

    For a small model, launching the kernels one by one takes longer than running them. A replay
    avoids that overhead, but finishes all gradients at once, so communication cannot overlap with
    the backward pass.

    Args:
        model: The model. Its gradients are written to its flat buffer.
        graphs: Capture or record the passes if the backend and all layers support it.
        through: A wrapper to call instead of the model, such as one that unrolls it over several
            time steps. Like a layer, it must declare itself `capturable` or `recordable`.

    Attributes:
        obstacle: Why a CUDA graph cannot capture the passes, or "".
        dense: The passes of a narrow dense network on a CPU, from the end of the first pass on.
    """

    def __init__(
        self, model: Model, loss: Loss, *, graphs: bool = False, through: Forward | None = None
    ) -> None:
        self.model = model
        self.through = through or model
        self.loss = loss
        # Sharded gradients are written to different buffers in each pass.
        whole = model.parameters.gradients.size == model.parameters.length
        self.obstacle = find_capture_obstacle(model, loss, self.through)
        if model.needs_collective:
            self.obstacle = "the layers communicate, and the strategy needs the host in each step"
        elif not whole:
            self.obstacle = "the gradients are sharded, and the step needs the host"
        self.graphs = graphs and model.ops.captures and not self.obstacle
        # A replay on the CPU repeats only kernel calls, and so no collective.
        may_record = graphs and not model.needs_collective and whole
        may_record = may_record and getattr(self.through, "recordable", False)
        self.records = may_record and model.ops.records and model.recordable and loss.recordable
        self.cache = GraphCache(model)
        self._recorded: dict[tuple[object, ...], _Recorded] = {}
        self._last: weakref.ref[Array] | None = None  # inputs of the last unrecorded pass
        # A custom loss class may draw random numbers, or return its gradient in any form.
        is_plain = self.through is model and type(loss).__module__.startswith("mpidl.")
        self._may_be_lean = is_plain and any(layer.kind == "torch" for layer in model.layers)
        self._lean: LeanPasses | None = None
        self._may_be_dense = graphs and whole and model.ops.records
        self.dense: DensePasses | None = None
        self._dense_form: tuple[object, ...] = ()  # of the samples that `dense` takes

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
        if self.dense is not None and len(x) >= self.dense.min_rows and self._fits(x, targets):
            phases.enter("forward")
            result = self.dense.run(x, targets, count)
            phases.enter("backward")
        elif self.records:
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
        model = self.model
        is_usual = "forward" not in vars(model)  # a program may have wrapped that method
        if self._lean is not None and is_usual and len(x) and x.shape[1:] == model.input_shape:
            x = model._prepare_input(x, takes_ids=model.takes_ids)
            with borrowing:
                return self._lean.run(x, targets, count, ready, lambda: phases.enter("backward"))
        with borrowing, padded_logits(self.through, self.loss, targets, overwrite=True):
            outputs, backward = self.through.forward(x, train=True)
            result = self.loss(outputs, targets, count)
        self.model.ops.include(phases.enter, "backward")
        backward(result.gradient, ready)
        if self._may_be_dense and self._reads(x, targets):
            # This pass has checked the shapes. Both ways give the same bits.
            self._may_be_dense = False
            self.dense = find_dense_passes(model, self.loss, self.through)
            self._dense_form = x.shape[1:], x.dtype, targets.shape[1:], targets.dtype
        if self._may_be_lean:
            self._may_be_lean = False
            self._lean = self._find_lean_passes()
        return result

    def _fits(self, x: Array, targets: Array) -> bool:
        """Return whether arrays have the form for which the dense passes were found."""
        form = x.shape[1:], x.dtype, targets.shape[1:], targets.dtype
        is_contiguous = x.flags.c_contiguous and targets.flags.c_contiguous
        return form == self._dense_form and is_contiguous and len(x) == len(targets)

    def _find_lean_passes(self) -> LeanPasses | None:
        from mpidl.adapter.lean import LeanPasses, find_lean_module

        layer = find_lean_module(self.model)
        return None if layer is None else LeanPasses(layer, self.loss)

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
        if len(self._recorded) >= MAX_GRAPHS:
            self._recorded.clear()
        results: list[LossResult] = []
        repeat = self.model.ops.record(lambda: results.append(self._eager(x, targets, count, None)))
        place = self.model.parameters.storage, self.model.runtime.activations
        self._recorded[key] = _Recorded(repeat, results[0], *place, (x, targets))
        return results[0]

    def _reads(self, x: Array, targets: Array) -> bool:
        """Return whether a pass reads these arrays directly, without a converted copy."""
        if isinstance(x, FieldBatch):
            return False
        dtype = self.model.parameters.compute_dtype
        x_dtype = "int64" if self.model.takes_ids else dtype
        wanted = (x, x_dtype), (targets, self.loss.target_dtype(dtype))
        return all(array.dtype == kind and array.flags.c_contiguous for array, kind in wanted)

    def _replay(self, x: Array, targets: Array, count: int) -> LossResult:
        ops = self.model.ops
        self.model.runtime.rng_key(ops)  # random numbers are the only thing in a graph that changes
        key = (located(x), located(targets), count, self.loss.gradient_scale)
        return self.cache.run(key, lambda: self._eager(x, targets, count, None))
