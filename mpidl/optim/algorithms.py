"""Optimizers: SGD, Adam, AdamW, LARS, LAMB and L-BFGS."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import ClassVar

import numpy as np

from mpidl.backend import Array, Ops, StepRate, rate_of
from mpidl.nn.rows import TableRows
from mpidl.optim.optimizer import Optimizer, Parameters, sum_over_tensors
from mpidl.options import Fraction, Rate, Section


class Tensors:
    """Per-tensor norms and scaling on a flat buffer, for layer-wise optimizers.

    Attributes:
        is_matrix: Whether each tensor has more than one axis. Biases and normalization scales do
            not.
    """

    def __init__(self, parameters: Parameters, ops: Ops) -> None:
        slots = list(parameters.slots.values())
        self.reduces = [reduce for reduce in (parameters.reduce, parameters.reduce_parts) if reduce]
        self.ops = ops
        self.slots = ops.slots([(slot.start, slot.stop) for slot in slots])
        self.is_matrix = ops.to_device(np.array([len(slot.spec.shape) > 1 for slot in slots]))
        self._squares = ops.xp.zeros(len(slots), np.float64)

    def norms(self, flat: Array) -> Array:
        """Return the L2 norm of each tensor in `flat` as float64, summed over all shards.

        Args:
            flat: (n,) buffer with the layout of the parameter values.

        Returns:
            (tensors,) float64; over all shards where there are several.
        """
        self.ops.slot_squares(flat, self.slots, self._squares)
        squares = self._squares
        if self.reduces:
            host = np.array(self.ops.to_host(squares))
            for reduce in self.reduces:
                reduce(host)
            squares = self.ops.to_device(host)
        norms: Array = self.ops.xp.sqrt(squares)
        return norms

    def ratios(self, wanted: Array, norms: Array) -> Array:
        """Return wanted / norms for each weight matrix; 1 for other tensors or if either is 0."""
        xp = self.ops.xp
        scaled = xp.logical_and(self.is_matrix, xp.logical_and(wanted > 0, norms > 0))
        ratios: Array = xp.where(scaled, wanted / xp.where(scaled, norms, 1.0), 1.0)
        return ratios

    def scale(self, flat: Array, factors: Array) -> None:
        """Multiply each tensor of `flat` in place by its entry in the float64 array `factors`."""
        self.ops.slot_scale(flat, self.slots, factors)


class PerTensorOptimizer(Optimizer):
    """Base class of layer-wise optimizers, which scale each tensor's update by its norm."""

    per_tensor = True

    def bind(self, parameters: Parameters) -> None:
        """Attach to `parameters`, reset the state and allocate work buffers."""
        super().bind(parameters)
        self.tensors = Tensors(parameters, self.ops)
        self._direction = self.ops.xp.zeros_like(parameters.values)
        self._decay = self.ops.xp.zeros_like(parameters.values)

    def _add_decay(self, direction: Array) -> None:
        """Add weight decay to the update direction, except for one-dimensional parameters."""
        if self.options.weight_decay:
            self._decay[...] = self.parameters.values
            decays = self.tensors.is_matrix * np.float64(self.options.weight_decay)
            self.tensors.scale(self._decay, decays)
            self.ops.add(direction, self._decay, direction, relu=False)


class SGD(Optimizer):
    """Stochastic gradient descent with momentum (Sutskever et al., 2013).

    Example:
        >>> from mpidl.backend import create_ops
        >>> from mpidl.nn import Dense, Model
        >>> model = Model([Dense(1)], (2,), create_ops("numpy"))
        >>> optimizer = SGD(model.parameters, model.ops, momentum=0.9)
        >>> model.parameters.values[:] = 1.0
        >>> model.parameters.gradients[:] = 1.0
        >>> optimizer.step(lr=0.25)
        >>> float(model.parameters.values[0])
        0.75
    """

    class Options(Optimizer.Options, frozen=True):
        """Options of sgd.

        Attributes:
            momentum: Momentum factor.
            nesterov: Use Nesterov momentum.
            weight_decay: L2 penalty, added to the gradients.
        """

        momentum: Fraction = 0.9
        nesterov: bool = False

    options: Options
    buffers = ("momentum",)
    uses_spans = True

    @classmethod
    def is_sparse(cls, options: Section) -> bool:
        """Return whether parameters with a zero gradient stay unchanged (no momentum or decay)."""
        return not cls.dense_option(options)

    @classmethod
    def dense_option(cls, options: Section) -> str:
        return next((name for name in ("momentum", "weight_decay") if getattr(options, name)), "")

    def _fused_rule(self) -> str:
        return "sgd" if type(self) is SGD else ""  # a subclass may have another rule

    def _update(self, lr: StepRate) -> None:
        parameters = self.parameters
        buffers = parameters.values, parameters.gradients, self.state["momentum"]
        for _, views in self._joined_spans(*buffers):
            self.ops.sgd_step(
                *views,
                lr=lr,
                momentum=self.options.momentum,
                weight_decay=self.options.weight_decay,
                nesterov=self.options.nesterov,
            )
        for table in self._table_updates(lr):
            change = TableRows(table.gradient.ids, table.gradient.values * -table.lr)
            change.add_to(table.values, self.ops)


class MomentOptions(Optimizer.Options, frozen=True):
    """Options of optimizers that keep running moments of the gradient.

    Attributes:
        beta1: Decay rate of the running mean of the gradient.
        beta2: Decay rate of the running mean of the squared gradient.
        eps: Term added to the denominator for numerical stability.
        weight_decay: L2 penalty, added to the gradients.
    """

    beta1: Fraction = 0.9
    beta2: Fraction = 0.999
    eps: Rate = 1e-8


class Adam(Optimizer):
    """Adam (Kingma and Ba, 2015).

    Example:
        >>> from mpidl import create_ops
        >>> from mpidl.nn import Dense, Model
        >>> model = Model([Dense(1)], (1,), create_ops())
        >>> optimizer = Adam(model.parameters, model.ops)
        >>> model.parameters.values[0] = 1.0
        >>> model.parameters.gradients[0] = 2.0
        >>> optimizer.step(lr=0.1)
        >>> round(float(model.parameters.values[0]), 4)  # the first step has size lr
        0.9
    """

    Options = MomentOptions
    options: MomentOptions
    buffers = ("first", "second")
    momentum_option = "beta1"
    uses_spans = True
    decoupled: ClassVar[bool] = False  # whether weight decay acts on the values directly

    @property
    def decay_rates(self) -> tuple[float, float]:
        """The decay rates (beta1, beta2)."""
        return self.options.beta1, self.options.beta2

    def _fused_rule(self) -> str:
        return {Adam: "adam", AdamW: "adamw"}.get(type(self), "")  # a subclass may have another

    def _update(self, lr: StepRate) -> None:
        parameters, moments = self.parameters, (self.state["first"], self.state["second"])
        for count, views in self._joined_spans(parameters.values, parameters.gradients, *moments):
            self._update_span(views, lr, count)

    def _update_span(self, views: Sequence[Array], lr: StepRate, count: int) -> None:
        self.ops.adam_step(
            *views,
            lr=lr,
            beta1=self.options.beta1,
            beta2=self.options.beta2,
            eps=self.options.eps,
            weight_decay=self.options.weight_decay,
            step=count,
            decoupled=self.decoupled,
        )


class AdamW(Adam):
    """Adam with decoupled weight decay (Loshchilov and Hutter, 2019).

    Example:
        >>> from mpidl.backend import create_ops
        >>> from mpidl.nn import Dense, Model
        >>> model = Model([Dense(1)], (2,), create_ops("numpy"))
        >>> optimizer = AdamW(model.parameters, model.ops, weight_decay=0.1)
        >>> model.parameters.values[:] = 1.0
        >>> model.parameters.gradients[:] = 1.0
        >>> optimizer.step(lr=0.1)
        >>> round(float(model.parameters.values[0]), 4)
        0.89
    """

    class Options(MomentOptions, frozen=True):
        """Options of adamw.

        Attributes:
            beta1: Decay rate of the running mean of the gradient.
            beta2: Decay rate of the running mean of the squared gradient.
            eps: Term added to the denominator for numerical stability.
            weight_decay: Decoupled weight decay: each step multiplies the weights by 1 - lr *
                weight_decay.
        """

    options: Options
    decoupled = True


class LARS(PerTensorOptimizer):
    """Layer-wise adaptive rate scaling: momentum SGD for large batches (You et al., 2017)."""

    class Options(SGD.Options, frozen=True):
        """Options of lars.

        Attributes:
            momentum: Momentum factor.
            nesterov: Use Nesterov momentum.
            weight_decay: Weight decay, not applied to biases and normalization scales.
            trust: Trust coefficient: each tensor's gradient is rescaled to this fraction of the
                tensor's norm.
        """

        trust: Rate = 0.001

    options: Options
    buffers = ("momentum",)
    uses_spans = True

    def _update(self, lr: StepRate) -> None:
        options, values = self.options, self.parameters.values
        weights = self.tensors.norms(values)
        gradients = self.tensors.norms(self.parameters.gradients)
        size = gradients + options.weight_decay * weights
        ratios = self.tensors.ratios(options.trust * weights, size)
        self._direction[...] = self.parameters.gradients
        self._add_decay(self._direction)
        self.tensors.scale(self._direction, ratios)
        for _, views in self._joined_spans(values, self._direction, self.state["momentum"]):
            self.ops.sgd_step(
                *views,
                lr=lr,
                momentum=options.momentum,
                weight_decay=0.0,
                nesterov=options.nesterov,
            )


class LAMB(PerTensorOptimizer):
    """AdamW with a per-tensor trust ratio, for large batches (You et al., 2020)."""

    class Options(MomentOptions, frozen=True):
        """Options of lamb.

        Attributes:
            beta1: Decay rate of the running mean of the gradient.
            beta2: Decay rate of the running mean of the squared gradient.
            eps: Term added to the denominator for numerical stability.
            weight_decay: Weight decay, not applied to biases and normalization scales.
        """

        eps: Rate = 1e-6

    options: Options
    buffers = ("first", "second")
    momentum_option = "beta1"
    uses_spans = True

    @property
    def decay_rates(self) -> tuple[float, float]:
        """The decay rates (beta1, beta2)."""
        return self.options.beta1, self.options.beta2

    def _update(self, lr: StepRate) -> None:
        options, values, direction = self.options, self.parameters.values, self._direction
        moments = self.state["first"], self.state["second"]
        for count, views in self._joined_spans(
            values, self.parameters.gradients, *moments, direction
        ):
            self.ops.adam_direction(
                *views,
                lr=lr,
                weight_decay=0.0,
                step=count,
                beta1=options.beta1,
                beta2=options.beta2,
                eps=options.eps,
            )
        self._add_decay(direction)
        weights, steps = self.tensors.norms(values), self.tensors.norms(direction)
        self.tensors.scale(direction, self.tensors.ratios(weights, steps) * rate_of(lr))
        for _, (part, step) in self._joined_spans(values, direction):
            self.ops.descend(part, step, lr)


PAIRS = 10  # history size: pairs of (step, gradient change)
SMALLEST = 1e-10  # pairs with a smaller curvature are discarded


class LBFGS(Optimizer):
    """Limited-memory BFGS without line search (Liu and Nocedal, 1989).

    Intended for full-batch training: set `train.global_batch` to the number of samples, and start
    with a learning rate of 1.
    """

    class Options(Optimizer.Options, frozen=True):
        """Options of lbfgs.

        Attributes:
            weight_decay: L2 penalty, added to the gradients.
            trust: Trust region: maximum norm of a step, as a fraction of the norm of all
                parameters.
        """

        trust: Rate = 0.03

    options: Options
    reads_sums = True
    uses_spans = True  # as in torch.optim.LBFGS, a missing gradient counts as zero
    momentum_option = ""
    buffers = (
        "last_gradient",
        "last_step",
        *(f"step_{pair}" for pair in range(PAIRS)),
        *(f"change_{pair}" for pair in range(PAIRS)),
    )

    def _update(self, lr: StepRate) -> None:
        xp, values = self.ops.xp, self.parameters.values
        gradient = self.parameters.gradients + self.options.weight_decay * values
        for part in self._skipped_slices():
            gradient[part] = 0
        if self.count > 1:
            self._remember(gradient)
            step = lr * self._direction(gradient)
        else:
            size = self._sum(xp.abs(gradient), xp.sign(gradient) ** 2)
            step = lr * (gradient * -min(1.0, 1.0 / size if size else 1.0))
        size = math.sqrt(self._sum(step, step))
        limit = self.options.trust * math.sqrt(self._sum(values, values))
        if size > limit > 0:
            step *= limit / size
        self.state["last_gradient"][...] = gradient
        self.state["last_step"][...] = step
        values += self.state["last_step"]

    def _remember(self, gradient: Array) -> None:
        """Replace the oldest history pair with the last step and gradient change."""
        pair = (self.count - 2) % PAIRS
        step, change = self.state[f"step_{pair}"], self.state[f"change_{pair}"]
        step[...] = self.state["last_step"]
        change[...] = gradient - self.state["last_gradient"]
        if self._sum(step, change) <= SMALLEST:
            step[...] = change[...] = 0

    def _direction(self, gradient: Array) -> Array:
        """Return the descent direction, computed by the L-BFGS two-loop recursion."""
        newest = range(self.count - 2, max(self.count - 2 - PAIRS, -1), -1)
        pairs = []
        for pair in (number % PAIRS for number in newest):
            step, change = self.state[f"step_{pair}"], self.state[f"change_{pair}"]
            if curvature := self._sum(step, change):
                pairs.append((step, change, curvature))
        direction: Array = gradient * -1.0
        alphas: list[float] = []
        for step, change, curvature in pairs:
            alphas.append(self._sum(step, direction) / curvature)
            direction -= alphas[-1] * change
        if pairs:
            _, change, curvature = pairs[0]
            direction *= curvature / self._sum(change, change)
        for (step, change, curvature), alpha in zip(reversed(pairs), reversed(alphas), strict=True):
            direction += (alpha - self._sum(change, direction) / curvature) * step
        return direction

    def _sum(self, a: Array, b: Array) -> float:
        """Return the dot product of two buffers, summed over all shards."""
        parameters, products = self.parameters, a * b
        ranges = [(0, products.size)]
        if parameters.reduce_parts is not None:
            ranges = [(slot.start, slot.stop) for slot in parameters.slots.values()]
        each = np.array([float(products[i:j].sum(dtype=np.float64)) for i, j in ranges])
        return sum_over_tensors(parameters, each)
