"""Forward and backward passes with per-sample gradient clipping.

Per-sample gradient norms come from one batched backward pass (Goodfellow, 2015). For one sample, a
dense layer's weight gradient is the outer product of its input and output gradient, so its norm is
the product of two vector norms and the gradient is never materialized. Convolution gradients are
small and are computed one sample at a time.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import numpy as np

from mpidl.backend import Array, Ops
from mpidl.backend.contract.conv import ConvGeometry
from mpidl.nn import Conv1D, Conv2D, Conv3D, Dense, Forward, GradientsReady, Loss, Model
from mpidl.nn.ownership import borrowing
from mpidl.optim import squared_norm

MEASURED = (Dense, Conv1D, Conv2D, Conv3D)


def can_measure(model: Model) -> bool:
    """Return whether every parameter belongs to a layer type that `SampleNorms` supports."""
    measured = {layer.name for layer in model.walk() if type(layer) in MEASURED}
    return {name.rpartition(".")[0] for name in model.parameters.slots} <= measured


class MeasuringOps:
    """Wraps a backend to compute squared per-sample gradient norms instead of weight gradients."""

    def __init__(self, ops: Ops) -> None:
        self._ops = ops
        self.squares: Array = ops.xp.zeros(0)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._ops, name)

    def dense_backward(
        self, x: Array, w: Array, dy: Array, dw: Array, db: Array | None, dx: Array | None
    ) -> None:
        """Compute `dx`, and accumulate each sample's squared weight gradient norm.

        If a sample has several rows in `x`, such as tokens, they must be consecutive.
        """
        if dx is not None:
            self._ops.matmul(dy, w.T, dx)
        samples = len(self.squares)
        if len(x) == samples:
            self.squares += _squares(dy) * (_squares(x) + (db is not None))
            return
        x, dy = (array.reshape(samples, -1, array.shape[-1]) for array in (x, dy))
        for index in range(samples):
            self._ops.matmul(x[index].T, dy[index], dw)
            self._add(index, dw)
        if db is not None:
            self.squares += _squares(dy.sum(axis=1))

    def conv_backward_weights(
        self, x: Array, dy: Array, dw: Array, db: Array | None, g: ConvGeometry
    ) -> None:
        """Accumulate the norms of the weight and bias gradients, one sample at a time."""
        for index in range(len(self.squares)):
            sample = slice(index, index + 1)
            self._ops.conv_backward_weights(x[sample], dy[sample], dw, db, g)
            self._add(index, dw)
            if db is not None:
                self._add(index, db)

    def _add(self, index: int, gradient: Array) -> None:
        self.squares[index : index + 1] += _squares(gradient.reshape(1, -1))


def _squares(rows: Array) -> Array:
    """Return the squared norm of each row of an (n, m) array, as float64 of shape (n,)."""
    squares: Array = (rows * rows).sum(axis=1, dtype=np.float64)
    return squares


class SampleNorms:
    """Measures per-sample gradient norms in a model for which `can_measure` is true."""

    def __init__(self, model: Model) -> None:
        self._layers = [layer for layer in model.walk() if type(layer) in MEASURED]
        self._ops = model.ops
        self._measuring = MeasuringOps(model.ops)

    @contextmanager
    def measure(self, samples: int) -> Iterator[MeasuringOps]:
        """Make backward passes inside a `with` block compute squared per-sample gradient norms.

        The norms accumulate in the attribute `squares`, of shape (samples,), of the yielded object.
        These passes do not produce valid weight gradients.
        """
        self._measuring.squares = self._ops.xp.zeros(samples)
        try:
            self._use(self._measuring)
            yield self._measuring
        finally:
            self._use(self._ops)

    def _use(self, ops: Any) -> None:
        for layer in self._layers:
            layer.ops = ops


MAX_SAMPLES = 1 << 24  # per micro-batch; used to give each sample a distinct dropout seed
SMALLEST = 1e-30


@dataclass(frozen=True)
class PassSums:
    """Sums over the samples of a micro-batch, like `mpidl.nn.LossResult`.

    Attributes:
        total: Sum of the losses.
        correct: Number of correctly classified samples.
        present: Always 0, meaning that the number of non-ignored targets is unknown. Using that
            number would leak private information.
    """

    total: float
    correct: float
    present: float = 0.0


class ClippedPasses:
    """Computes the sum of per-sample gradients, each clipped to the norm `clip`.

    If all layers with parameters are dense or convolutional, two batched passes suffice: one for
    the norms, and one with each sample scaled by its clip factor. Otherwise each sample needs a
    separate pass.

    Args:
        batch: Expected global batch size, by which the sum is divided. The actual size is not used
            because it depends on which samples are in the dataset.
        through: A wrapper to run the forward pass through, in place of `model`.
    """

    def __init__(
        self, model: Model, loss: Loss, *, clip: float, batch: int, through: Forward | None = None
    ) -> None:
        self.model = model
        self.loss = loss
        self.clip = clip
        self.batch = batch
        self.through = through or model
        together = self.through is model and can_measure(model)
        self._norms = SampleNorms(model) if together else None
        self._sum: Array | None = None

    def run(self, x: Array, targets: Array, count: int, ready: GradientsReady | None) -> PassSums:
        """Write the sum of the clipped gradients, divided by `batch`, to the flat buffer.

        Args:
            x: Inputs of shape (n, ...).
            targets: Targets of shape (n, ...).
            count: Ignored; `batch` is used instead.
            ready: Called when the gradients are final.
        """
        with borrowing:
            sums = self._run_batched(self._norms, x, targets) if self._norms else None
            sums = sums or self._run_per_sample(x, targets)
        if ready is not None:
            ready(0, self.model.parameters.length)
        return sums

    def _run_batched(self, norms: SampleNorms, x: Array, targets: Array) -> PassSums | None:
        """Clip with two batched passes; return None if any per-sample norm is not finite."""
        with norms.measure(len(targets)) as measured:
            outputs, backward = self.model.forward(x, train=True)
            backward(self.loss(outputs, targets, 1).gradient, None)
            squares = self.model.ops.to_host(measured.squares)
        if not np.isfinite(squares).all():
            return None
        factors = np.minimum(1, self.clip / np.maximum(np.sqrt(squares), SMALLEST)) / self.batch
        outputs, backward = self.model.forward(x, train=True)
        result = self.loss(outputs, targets, 1)
        sums = PassSums(result.total, float(result.correct))
        shape = (len(targets), *(1 for _ in result.gradient.shape[1:]))
        scale = self.model.ops.to_device(factors.astype(result.gradient.dtype))
        backward(result.gradient * scale.reshape(shape), None)
        return sums

    def _run_per_sample(self, x: Array, targets: Array) -> PassSums:
        """Clip with a separate pass for each sample."""
        gradients, runtime = self.model.parameters.gradients, self.model.runtime
        if self._sum is None:
            self._sum = self.model.ops.xp.empty_like(gradients)
        self._sum[...] = 0
        first, total, correct = runtime.micro_batch * MAX_SAMPLES, 0.0, 0.0
        for index in range(len(targets)):
            runtime.micro_batch = first + index  # else all samples have the same random masks
            outputs, backward = self.through.forward(x[index : index + 1], train=True)
            result = self.loss(outputs, targets[index : index + 1], 1)
            backward(result.gradient, None)
            total, correct = total + result.total, correct + float(result.correct)
            norm = math.sqrt(squared_norm(self.model.parameters, gradients))
            if math.isfinite(norm):  # a non-finite gradient cannot be clipped: skip the sample
                gradients *= min(1.0, self.clip / max(norm, SMALLEST)) / self.batch
                self._sum += gradients
        gradients[...] = self._sum
        return PassSums(total, correct)
