"""Forward, loss and backward of a private micro-batch: the gradient of each sample is clipped."""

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
from mpidl.optim import squared_norm

MEASURED = (Dense, Conv1D, Conv2D, Conv3D)


def can_measure(model: Model) -> bool:
    """Whether all parameters belong to layers whose norms are known here."""
    measured = {layer.name for layer in model.walk() if type(layer) in MEASURED}
    return {name.rpartition(".")[0] for name in model.parameters.slots} <= measured


class MeasuringOps:
    """A backend that adds up squared norms where layers ask for the gradients of weights.

    Args:
        ops: The backend that computes everything else.
    """

    def __init__(self, ops: Ops) -> None:
        self._ops = ops
        self.squares: Array = ops.xp.zeros(0)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._ops, name)

    def dense_backward(
        self, x: Array, w: Array, dy: Array, dw: Array, db: Array | None, dx: Array | None
    ) -> None:
        """As of the backend, without dw and db; rows of a sample are consecutive."""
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
        """As of the backend, for one sample after another."""
        for index in range(len(self.squares)):
            one = slice(index, index + 1)
            self._ops.conv_backward_weights(x[one], dy[one], dw, db, g)
            self._add(index, dw)
            if db is not None:
                self._add(index, db)

    def _add(self, index: int, gradient: Array) -> None:
        self.squares[index : index + 1] += _squares(gradient.reshape(1, -1))


def _squares(rows: Array) -> Array:
    """(n,) float64: squared norms of rows (n, m)."""
    found: Array = (rows * rows).sum(axis=1, dtype=np.float64)
    return found


class SampleNorms:
    """Measures the gradients of single samples in the backward passes of a model.

    Args:
        model: A model for which `can_measure` is true.
    """

    def __init__(self, model: Model) -> None:
        self._layers = [layer for layer in model.walk() if type(layer) in MEASURED]
        self._ops = model.ops
        self._measuring = MeasuringOps(model.ops)

    @contextmanager
    def measure(self, samples: int) -> Iterator[MeasuringOps]:
        """Within: a backward pass leaves (samples,) `squares`, and nothing of use as gradients."""
        self._measuring.squares = self._ops.xp.zeros(samples)
        try:
            self._use(self._measuring)
            yield self._measuring
        finally:
            self._use(self._ops)

    def _use(self, ops: Any) -> None:
        for layer in self._layers:
            layer.ops = ops


MOST_SAMPLES = 1 << 24  # of a micro-batch, to number the masks of random layers
SMALLEST = 1e-30


@dataclass(frozen=True)
class PassSums:
    """Sums over the samples of a micro-batch, as of `mpidl.nn.LossResult`.

    Attributes:
        total: The sum of the samples' losses.
        correct: The number of samples that were classified correctly.
        present: Not known: a factor for what is left out would tell how much that is.
    """

    total: float
    correct: float
    present: float = 0.0


class ClippedPasses:
    """Sums the gradients of single samples, each scaled down to the norm `clip` where it has more.

    Two passes over the whole micro-batch do it where all layers with parameters are dense or
    convolutions: one for the norms, one in which each sample has its factor. Otherwise there is a
    pass for each sample.

    Args:
        model: Its gradients are written to its flat buffer.
        loss: The loss function of the model's outputs.
        clip: The largest norm that the gradient of one sample may have.
        batch: Expected samples of a step over all ranks, which divides the sum: their true number
            may depend on who is among the samples.
        through: What samples pass through, where it is not the model alone.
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
        """Leave the sum of the clipped gradients, divided by `batch`, in the flat buffer.

        Args:
            x: Inputs (n, ...).
            targets: (n, ...).
            count: Not used; `batch` takes its place.
            ready: Called when gradients are final.
        """
        sums = self._run_together(self._norms, x, targets) if self._norms else None
        sums = sums or self._run_apart(x, targets)
        if ready is not None:
            ready(0, self.model.parameters.length)
        return sums

    def _run_together(self, norms: SampleNorms, x: Array, targets: Array) -> PassSums | None:
        """All samples at once; None where a gradient is not finite, which no factor can mend."""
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

    def _run_apart(self, x: Array, targets: Array) -> PassSums:
        """One sample after another."""
        gradients, runtime = self.model.parameters.gradients, self.model.runtime
        if self._sum is None:
            self._sum = self.model.ops.xp.empty_like(gradients)
        self._sum[...] = 0
        first, total, correct = runtime.micro_batch * MOST_SAMPLES, 0.0, 0.0
        for index in range(len(targets)):
            runtime.micro_batch = first + index  # else all samples have the same random masks
            outputs, backward = self.through.forward(x[index : index + 1], train=True)
            result = self.loss(outputs, targets[index : index + 1], 1)
            backward(result.gradient, None)
            total, correct = total + result.total, correct + float(result.correct)
            norm = math.sqrt(squared_norm(self.model.parameters, gradients))
            if math.isfinite(norm):  # else no factor makes it small: the sample does not count
                gradients *= min(1.0, self.clip / max(norm, SMALLEST)) / self.batch
                self._sum += gradients
        gradients[...] = self._sum
        return PassSums(total, correct)
