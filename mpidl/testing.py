"""Test utilities for custom layers and losses."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
from numpy.typing import ArrayLike, NDArray

from mpidl.backend import Ops
from mpidl.nn import Layer, Loss, Model

Vector = NDArray[np.float64]
# A name, and its derivative along a direction: from the gradient, and from finite differences
Slopes = Iterator[tuple[str, float, float]]


class GradientError(AssertionError):
    """A gradient does not agree with finite differences."""


def check_gradients(
    layers: Layer | Sequence[Layer] | Loss,
    shape: tuple[int, ...],
    *,
    batch: int = 3,
    ops: Ops | None = None,
    inputs: Any = None,
    step: float = 1e-6,
    rtol: float = 1e-5,
    atol: float = 1e-7,
) -> None:
    """Compare the gradients of layers, or of a loss, with central differences, in float64.

    Checks the derivatives of every parameter tensor and of the input along a random direction and
    with respect to one random element.

    Args:
        layers: One or more layers, or a loss, whose inputs are a model's outputs.
        batch: Number of samples.
        ops: The backend; by default the CPU. A loss uses its own backend.
        inputs: Inputs (n, *shape); by default normal random numbers. Integers have no gradient.
            For a loss, also a tuple (outputs, targets); default targets are classes or in (0, 1).
        step: Finite-difference step. Use a smaller step for deep ReLU networks, which have many
            kinks.
        rtol: Relative tolerance of the derivatives.
        atol: Absolute tolerance of the derivatives.

    Raises:
        GradientError: A gradient is wrong. The message names the tensor.

    Example:
        >>> from mpidl.nn import Dense
        >>> _ = check_gradients(Dense(3), (4,))  # raises GradientError on a mismatch
    """
    from mpidl.backend.numpy_ops import NumpyOps

    rng = np.random.default_rng(0)
    targets = None
    if isinstance(layers, Loss) and isinstance(inputs, tuple):
        inputs, targets = inputs
    x = np.asarray(rng.standard_normal((batch, *shape)) if inputs is None else inputs)
    if isinstance(layers, Loss):
        slopes = _loss_slopes(layers, x.astype(np.float64), targets, rng, step)
    else:
        layers = [layers] if isinstance(layers, Layer) else layers
        model = Model(layers, shape, ops or NumpyOps(), dtype=np.float64, input_gradient=True)
        model.runtime._disable_checks()
        model.runtime.key = 0, 0, 0  # all passes need the same masks
        slopes = _Check(model, x, rng).slopes(step)
    for name, slope, numeric in slopes:
        if not abs(numeric - slope) <= atol + rtol * max(abs(numeric), abs(slope)):
            raise GradientError(
                f"the gradient of {name} is {slope:.10g} along a direction, "
                f"but finite differences give {numeric:.10g}"
            )


def _directions(size: int, rng: np.random.Generator) -> Iterator[Vector]:
    """Yield a random direction, and the unit vector of a random element."""
    single = np.zeros(size)
    single[rng.integers(size)] = 1
    yield from (rng.standard_normal(size), single)


def _loss_slopes(
    loss: Loss, outputs: Vector, targets: ArrayLike | None, rng: np.random.Generator, step: float
) -> Slopes:
    """Yield the slopes of the mean loss, as `LossResult.gradient` and `total` give them."""
    if targets is None and loss.targets == "classes":
        targets = rng.integers(outputs.shape[-1], size=outputs.shape[:-1])
    elif targets is None:
        targets = rng.uniform(size=outputs.shape)
    global_count = 2 * len(outputs)  # as on two ranks, to find a division by the local count

    def compute(values: Vector) -> tuple[float, Vector]:
        ops = loss.ops
        result = loss(ops.to_device(values.copy()), ops.to_device(np.array(targets)), global_count)
        return result.total / global_count, ops.to_host(result.gradient) / loss.gradient_scale

    _, gradient = compute(outputs)
    for direction in _directions(outputs.size, rng):
        move = step * direction.reshape(outputs.shape)
        numeric = (compute(outputs + move)[0] - compute(outputs - move)[0]) / (2 * step)
        yield f"the loss {type(loss).__name__}", float(gradient.reshape(-1) @ direction), numeric


class _Check:
    """A model with random parameters whose loss is a weighted sum of its outputs."""

    def __init__(self, model: Model, x: NDArray[Any], rng: np.random.Generator) -> None:
        self.model = model
        self.ops = model.ops
        self.x = x
        self.rng = rng
        flat = model.parameters
        flat.initialize(0)
        noise = 0.1 * rng.standard_normal(flat.length)  # zero parameters would hide mistakes
        self.start: Vector = self.ops.to_host(flat.values) + noise
        self.weights = rng.standard_normal((len(x), *model.output_shape))

    def part(self, name: str) -> slice:
        """Return the range of a parameter in the flat buffer."""
        slot = self.model.parameters.slots[name]
        return slice(slot.start, slot.stop)

    def slopes(self, step: float) -> Slopes:
        """Yield the slopes of each parameter tensor, and of a floating-point input."""
        dx, gradients = self.gradients()
        names: list[str | None] = [*self.model.parameters.slots]
        for name in names if self.x.dtype.kind != "f" else [*names, None]:
            exact = dx.reshape(-1) if name is None else gradients[self.part(name)]
            for direction in _directions(exact.size, self.rng):
                numeric = self.difference(name, step * direction) / step
                yield name or "the input", float(exact @ direction), numeric

    def gradients(self) -> tuple[Vector, Vector]:
        """Return the input gradient and the flat parameter gradient from the backward pass."""
        ops, flat = self.ops, self.model.parameters
        flat.values[...] = ops.to_device(self.start)
        # a gradient that is not written shows as NaN
        flat.gradients[...] = ops.to_device(np.full(flat.length, np.nan))
        _, backward = self.model.forward(ops.to_device(self.x), train=True)
        gradient = backward(ops.to_device(self.weights.copy()), None)
        dx = np.zeros(self.x.shape) if gradient is None else ops.to_host(gradient)
        return np.array(dx), ops.to_host(flat.gradients).copy()

    def difference(self, name: str | None, move: Vector) -> float:
        """Return the central difference (loss(+move) - loss(-move)) / 2.

        Args:
            name: The parameter to perturb, or None for the input.
            move: The perturbation, (size,).
        """
        losses = []
        for sign in (1, -1):
            values, x = self.start.copy(), self.x
            if name is None:
                x = x + sign * move.reshape(x.shape)
            else:
                values[self.part(name)] += sign * move
            losses.append(self._loss(x, values))
        return (losses[0] - losses[1]) / 2

    def _loss(self, x: NDArray[Any], values: Vector) -> float:
        self.model.parameters.values[...] = self.ops.to_device(values)
        y, _ = self.model.forward(self.ops.to_device(x), train=True)
        return float((self.ops.to_host(y) * self.weights).sum())
