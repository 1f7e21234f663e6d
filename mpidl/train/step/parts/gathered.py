"""The passes of a model whose loss couples the samples of a batch.

Each rank runs its forward passes, gathers the outputs and targets of the whole batch, and computes
the same loss as all others. It then backpropagates the rows of the gradient that belong to its own
samples. With several micro-batches, each forward pass runs again before its backward pass, with the
same state and random numbers, so only one micro-batch's activations are in memory.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate
from typing import cast

import msgspec
import numpy as np

from mpidl.adapter.loss import LossParameters
from mpidl.adapter.module import TorchModule
from mpidl.assembly.custom.forward import BatchPeers, PassEvent, PeerFailure
from mpidl.assembly.custom_loss import refuse_gather
from mpidl.backend import Array
from mpidl.comm import phases
from mpidl.errors import MpidlError, is_out_of_memory
from mpidl.nn import LossResult, ModelBackward
from mpidl.nn.frozen import LOSS, TORCH
from mpidl.nn.layers.containers import FieldBatch
from mpidl.sync import StepScalars
from mpidl.train.step.components import MicroBatch, StepBatch, StepComponents, StepOptions
from mpidl.train.step.parts.batch_passes import ModelPasses


class EncodedArray(msgspec.Struct, frozen=True, array_like=True):
    """An array as it is sent to other ranks."""

    dtype: str
    shape: tuple[int, ...]
    data: bytes

    @classmethod
    def of(cls, array: np.ndarray) -> EncodedArray:
        if array.itemsize < 4:
            array = array.astype(np.float32)
        return cls(array.dtype.name, array.shape, array.tobytes())

    def decode(self) -> np.ndarray:
        return np.frombuffer(self.data, self.dtype).reshape(self.shape)


Part = tuple[EncodedArray, EncodedArray]  # the outputs and the targets of a micro-batch


class GatheredPasses(ModelPasses):
    """Calls the loss once, on all samples whose gradients enter one update."""

    def __init__(self, step: StepComponents, options: StepOptions) -> None:
        super().__init__(step, options)
        self._peers = BatchPeers(None if step.strategy.averages_locally else step.context)
        self._timed = options.timed
        layers = list(step.model.walk())
        self._modules = [cast(TorchModule, layer) for layer in layers if layer.kind == TORCH]
        self._trained = [cast(LossParameters, layer) for layer in layers if layer.kind == LOSS]

    def compute(self, batches: Iterator[StepBatch], step: int) -> StepScalars:
        self._peers.is_expected = True
        try:
            return super().compute(batches, step)
        except PeerFailure:
            self.accumulator.reset()
            return StepScalars(failed=1.0)
        except Exception as error:
            is_agreed = isinstance(error, MpidlError) and error.agreed
            if not (is_agreed or self.has_collectives):  # the others wait for this rank's outputs
                self._peers.fail()
            raise

    def run_passes(self, batch: StepBatch, step: int) -> StepScalars:
        divisor = self.divisor(batch)
        self.scale_gradients(divisor)
        count = self.step.micro_batches
        pairs = [_keep(pair) if count > 1 else pair for pair in batch.micro_batches]
        self.step.shared.begin(step, 0, count)
        restores = self._save_state() if count > 1 else []
        parts: list[Part] = []
        outputs = backward = None
        for index, pair in enumerate(pairs):
            backward = None  # frees the activations of the pass before
            outputs, backward = self._forward(_keep(pair) if count > 1 else pair, step, index)
            if pair is not None and outputs is not None and len(pair[1]):
                to_host = self.step.model.ops.to_host
                parts.append((EncodedArray.of(to_host(outputs)), EncodedArray.of(to_host(pair[1]))))
        if count > 1:
            backward = None
            for restore in restores:
                restore()
        whole, start = self._compute_loss(parts, divisor)
        of_loss = [layer.gradients for layer in self._trained]
        sums = (whole.total, whole.correct, whole.present) if whole else (0.0, 0.0, 0.0)
        leaves = []
        for index, pair in enumerate(pairs):
            if count > 1:
                outputs, backward = self._forward(pair, step, index)
            size = 0 if pair is None else len(pair[1])
            share = size / whole.count if whole else 0.0
            phases.enter("backward")
            if backward is None or outputs is None:
                self.zero_gradients()
            else:
                for layer, gradients in zip(self._trained, of_loss, strict=True):
                    layer.gradients = [(p, gradient * share) for p, gradient in gradients]
                rows = whole.gradient[start : start + size] if whole else outputs
                backward(rows.astype(outputs.dtype), self.accumulator.callback)
            total, correct, present = (value * share for value in sums)
            leaves.append(StepScalars(total, correct, count=size, present=present))
            self.accumulator.end_micro_batch()
            start += size
        return StepScalars.tree_sum(leaves, self.step.model.parameters.dtype)

    def _forward(
        self, pair: MicroBatch | None, step: int, index: int
    ) -> tuple[Array, ModelBackward] | tuple[None, None]:
        self.step.shared.begin(step, index, self.step.micro_batches)
        if pair is None:
            return None, None
        phases.enter("forward")
        return self.step.through.forward(pair[0], train=True)

    def _save_state(self) -> list[Callable[[], None]]:
        """Return functions that undo what forward passes do to buffers and attributes."""
        if self._modules:
            return [module.save_state() for module in self._modules]
        statistics = self.step.model.parameters.statistics
        saved = statistics.copy()
        return [lambda: statistics.__setitem__(..., saved)]

    def _compute_loss(self, parts: list[Part], divisor: int) -> tuple[LossResult | None, int]:
        """Return the loss of the whole batch, and the row of this rank's first sample."""
        ops, runtime = self.step.model.ops, self.step.model.runtime
        micro_batch = runtime.micro_batch
        try:
            every, first = self._gather(parts)
            if not every:
                return None, 0
            outputs, targets = (
                ops.to_device(np.concatenate([array.decode() for array in column]))
                for column in zip(*every, strict=True)
            )
            runtime.micro_batch = 0  # all ranks draw the same random numbers in the loss
            starts = [0, *accumulate(part[0].shape[0] for part in every)]
            return self.step.loss(outputs, targets, divisor), starts[first]
        except Exception as error:
            if is_out_of_memory(error):
                raise refuse_gather("its outputs do not fit into memory") from error
            raise
        finally:
            runtime.micro_batch = micro_batch

    def _gather(self, parts: list[Part]) -> tuple[Sequence[Part], int]:
        def wait(*_: int) -> None:
            self._peers.agree((PassEvent.GATHER, 0), "the loss")

        # Like sending, waiting for a straggler is no part of this rank's speed.
        (wait if self._timed is None else self._timed(wait))(0, 0)
        self._peers.is_expected = False
        return self._peers.collect(parts, Part)

    def try_pass(self, micro_batch: MicroBatch, *, with_backward: bool) -> None:
        """Run only the model, because the loss never gets a part of a batch."""
        outputs, backward = self.step.through.forward(micro_batch[0], train=True)
        if with_backward:
            backward(self.step.model.ops.xp.zeros_like(outputs), None)


def _keep(pair: MicroBatch | None) -> MicroBatch | None:
    """Copy a micro-batch, because the feed reuses its buffer and a module may modify it."""
    if pair is None:
        return None
    inputs, targets = pair
    if isinstance(inputs, FieldBatch):
        copies = FieldBatch({name: array.copy() for name, array in inputs.arrays.items()})
        return cast(Array, copies), targets.copy()
    return inputs.copy(), targets.copy()
