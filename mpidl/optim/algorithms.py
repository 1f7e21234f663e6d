"""L-BFGS: steps along the curvature that the last gradients have shown."""

from __future__ import annotations

import math
from typing import ClassVar

import numpy as np

from mpidl.backend import Array, Ops, StepRate, rate_of
from mpidl.former import provide_former_names
from mpidl.optim.optimizer import Optimizer, Parameters, sum_over_tensors
from mpidl.options import Fraction, Rate, Section


class Tensors:
    """Norms and factors of single tensors.

    Args:
        parameters: The flat buffer or a shard.

    Attributes:
        is_matrix: (tensors,) whether each has more than one axis; biases and scales of norms do
            not.
    """

    def __init__(self, parameters: Parameters, ops: Ops) -> None:
        slots = list(parameters.slots.values())
        self.reduces = [one for one in (parameters.reduce, parameters.reduce_parts) if one]
        self.ops = ops
        self.slots = ops.slots([(slot.start, slot.stop) for slot in slots])
        self.is_matrix = ops.to_device(np.array([len(slot.spec.shape) > 1 for slot in slots]))
        self._squares = ops.xp.zeros(len(slots), np.float64)

    def norms(self, flat: Array) -> Array:
        """The Euclidean norm of each tensor.

        Args:
            flat: (n,) like the values.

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
        """wanted / norms for matrices, where neither is 0; else 1."""
        xp = self.ops.xp
        scaled = xp.logical_and(self.is_matrix, xp.logical_and(wanted > 0, norms > 0))
        ratios: Array = xp.where(scaled, wanted / xp.where(scaled, norms, 1.0), 1.0)
        return ratios

    def scale(self, flat: Array, factors: Array) -> None:
        """Multiply each tensor by its factor.

        Args:
            flat: (n,) like the values, in place.
            factors: (tensors,) float64.
        """
        self.ops.slot_scale(flat, self.slots, factors)


class PerTensorOptimizer(Optimizer):
    """Base of the rules that scale the step of each tensor to the size of that tensor."""

    per_tensor = True

    def bind(self, parameters: Parameters) -> None:
        """Also the ranges of the tensors, and two buffers for the direction of a step."""
        super().bind(parameters)
        self.tensors = Tensors(parameters, self.ops)
        self._direction = self.ops.xp.zeros_like(parameters.values)
        self._decay = self.ops.xp.zeros_like(parameters.values)

    def _add_decay(self, direction: Array) -> None:
        """Add weight decay of matrices to the direction; vectors do not decay."""
        if self.options.weight_decay:
            self._decay[...] = self.parameters.values
            decays = self.tensors.is_matrix * np.float64(self.options.weight_decay)
            self.tensors.scale(self._decay, decays)
            self.ops.add(direction, self._decay, direction, relu=False)


class SGD(Optimizer):
    """One fused pass over the flat buffer a step (Sutskever et al., 2013)."""

    class Options(Optimizer.Options, frozen=True):
        """Options of sgd.

        Attributes:
            momentum: Share of the last step that the next one keeps.
            nesterov: Look ahead along the momentum (Nesterov's variant).
            weight_decay: L2 penalty, added to the gradients.
        """

        momentum: Fraction = 0.9
        nesterov: bool = False

    options: Options
    buffers = ("momentum",)
    uses_spans = True

    @classmethod
    def is_sparse(cls, options: Section) -> bool:
        """Whether elements without a gradient keep their values: without momentum and decay."""
        assert isinstance(options, cls.Options)
        return not options.momentum and not options.weight_decay

    def _update(self, lr: StepRate) -> None:
        parameters = self.parameters
        buffers = parameters.values, parameters.gradients, self.state["momentum"]
        for _, views in self.spans(*buffers):
            self.ops.sgd_step(
                *views,
                lr=lr,
                momentum=self.options.momentum,
                weight_decay=self.options.weight_decay,
                nesterov=self.options.nesterov,
            )


class MomentOptions(Optimizer.Options, frozen=True):
    """Options of rules with running moments of the gradient.

    Attributes:
        beta1: Decay of the first moment.
        beta2: Decay of the second moment.
        eps: Added to the root of the second moment.
        weight_decay: L2 penalty, added to the gradients.
    """

    beta1: Fraction = 0.9
    beta2: Fraction = 0.999
    eps: Rate = 1e-8


class Adam(Optimizer):
    """Adam (Kingma and Ba, 2015)."""

    Options = MomentOptions
    options: MomentOptions
    buffers = ("first", "second")
    momentum_option = "beta1"
    uses_spans = True
    decoupled: ClassVar[bool] = False  # whether weight decay acts on the values directly

    @property
    def decay_rates(self) -> tuple[float, float]:
        """Of both moments."""
        return self.options.beta1, self.options.beta2

    def _update(self, lr: StepRate) -> None:
        parameters, moments = self.parameters, (self.state["first"], self.state["second"])
        for count, views in self.spans(parameters.values, parameters.gradients, *moments):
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
    """Adam with decoupled weight decay (Loshchilov and Hutter, 2019)."""

    class Options(MomentOptions, frozen=True):
        """Options of adamw.

        Attributes:
            beta1: Decay of the first moment.
            beta2: Decay of the second moment.
            eps: Added to the root of the second moment.
            weight_decay: Share of the values that a step at rate 1 takes away.
        """

    options: Options
    decoupled = True


class LARS(PerTensorOptimizer):
    """Each tensor's gradient is scaled to `trust` of the tensor's norm (You et al., 2017)."""

    class Options(SGD.Options, frozen=True):
        """Options of lars.

        Attributes:
            momentum: Share of the last step that the next one keeps.
            nesterov: Look ahead along the momentum (Nesterov's variant).
            weight_decay: Decay of matrices; biases and scales of norms do not decay.
            trust: Norm of a step at rate 1, as a share of the norm of its tensor.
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
        for _, views in self.spans(values, self._direction, self.state["momentum"]):
            self.ops.sgd_step(
                *views,
                lr=lr,
                momentum=options.momentum,
                weight_decay=0.0,
                nesterov=options.nesterov,
            )


class LAMB(PerTensorOptimizer):
    """AdamW in which each tensor's step is scaled to the tensor's norm (You et al., 2020)."""

    class Options(MomentOptions, frozen=True):
        """Options of lamb.

        Attributes:
            beta1: Decay of the first moment.
            beta2: Decay of the second moment.
            eps: Added to the root of the second moment.
            weight_decay: Decay of matrices; biases and scales of norms do not decay.
        """

        eps: Rate = 1e-6

    options: Options
    buffers = ("first", "second")
    momentum_option = "beta1"
    uses_spans = True

    @property
    def decay_rates(self) -> tuple[float, float]:
        """Of both moments."""
        return self.options.beta1, self.options.beta2

    def _update(self, lr: StepRate) -> None:
        options, values, direction = self.options, self.parameters.values, self._direction
        moments = self.state["first"], self.state["second"]
        for count, views in self.spans(values, self.parameters.gradients, *moments, direction):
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
        for _, (part, step) in self.spans(values, direction):
            self.ops.descend(part, step, lr)


PAIRS = 10  # past steps and changes of the gradient
SMALLEST = 1e-10  # curvature along a step, below which it says nothing


class LBFGS(Optimizer):
    """Limited-memory BFGS without line search (Liu and Nocedal, 1989).

    For losses with little noise: let `train.global_batch` be the number of samples, and begin with
    a rate of 1.
    """

    class Options(Optimizer.Options, frozen=True):
        """Options of lbfgs.

        Attributes:
            weight_decay: L2 penalty, added to the gradients.
            trust: Largest norm of a step, as a share of the norm of all parameters: where the
                curvature changes, a step that trusts it would leave what has been learned.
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
        """Keep the last step and what it changed, in place of the oldest; zeros if no use."""
        pair = (self.count - 2) % PAIRS
        step, change = self.state[f"step_{pair}"], self.state[f"change_{pair}"]
        step[...] = self.state["last_step"]
        change[...] = gradient - self.state["last_gradient"]
        if self._sum(step, change) <= SMALLEST:
            step[...] = change[...] = 0

    def _direction(self, gradient: Array) -> Array:
        """Minus the gradient, times the inverse curvature: the loops of the two."""
        newest = range(self.count - 2, max(self.count - 2 - PAIRS, -1), -1)
        pairs = []
        for pair in (number % PAIRS for number in newest):
            step, change = self.state[f"step_{pair}"], self.state[f"change_{pair}"]
            if curvature := self._sum(step, change):
                pairs.append((step, change, curvature))
        direction: Array = gradient * -1.0
        shares: list[float] = []
        for step, change, curvature in pairs:
            shares.append(self._sum(step, direction) / curvature)
            direction -= shares[-1] * change
        if pairs:
            _, change, curvature = pairs[0]
            direction *= curvature / self._sum(change, change)
        for (step, change, curvature), share in zip(reversed(pairs), reversed(shares), strict=True):
            direction += (share - self._sum(change, direction) / curvature) * step
        return direction

    def _sum(self, a: Array, b: Array) -> float:
        """The inner product of two buffers, over all shards and parts of tensors."""
        parameters, products = self.parameters, a * b
        ranges = [(0, products.size)]
        if parameters.reduce_parts is not None:
            ranges = [(slot.start, slot.stop) for slot in parameters.slots.values()]
        each = np.array([float(products[i:j].sum(dtype=np.float64)) for i, j in ranges])
        return sum_over_tensors(parameters, each)


provide_former_names(__name__)
