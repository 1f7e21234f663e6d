"""Adaptive optimizers that update only the rows of an embedding table that have a gradient."""

from __future__ import annotations

import math

import numpy as np

from mpidl.backend import Array, StepRate
from mpidl.backend.subnormals import find_subnormals, flush_moments
from mpidl.nn.rows import TableRows
from mpidl.optim.algorithms import Adam, MomentOptions
from mpidl.optim.optimizer import DEVICE_CHUNK, HOST_CHUNK, Optimizer
from mpidl.options import NotNegativeNumber, Rate, Section


class Adagrad(Optimizer):
    """Adagrad (Duchi et al., 2011), as in `torch.optim.Adagrad`."""

    class Options(Optimizer.Options, frozen=True):
        """Options of adagrad.

        Attributes:
            lr_decay: Step t, from 0, divides the learning rate by 1 + t * lr_decay.
            initial_accumulator_value: Initial sum of the squared gradients.
            eps: Term added to the denominator for numerical stability.
            weight_decay: L2 penalty, added to the gradients.
        """

        lr_decay: NotNegativeNumber = 0.0
        initial_accumulator_value: NotNegativeNumber = 0.0
        eps: Rate = 1e-10

    options: Options
    buffers = ("squares",)  # without the initial value, so that unused rows need no memory
    momentum_option = ""
    uses_spans = True
    takes_control_array = False

    @classmethod
    def dense_option(cls, options: Section) -> str:
        assert isinstance(options, cls.Options)
        return "weight_decay" if options.weight_decay else ""

    def _update(self, lr: StepRate) -> None:
        parameters = self.parameters
        rate = float(lr)  # type: ignore[arg-type]  # only captured steps pass an array
        chunk = HOST_CHUNK if self.ops.xp is np else DEVICE_CHUNK
        buffers = parameters.values, parameters.gradients, self.state["squares"]
        for count, views in self._joined_spans(*buffers):
            for start in range(0, views[0].size, chunk):
                values, gradient, squares = (view[start : start + chunk] for view in views)
                if self.options.weight_decay:
                    gradient = gradient + values * self.options.weight_decay
                values += self._advance(squares, gradient, rate, count)
        for table in self._table_updates(lr):
            rows = table.gradient
            squares = table.state["squares"][rows.index]
            change = self._advance(squares, rows.values, table.lr, table.count)
            table.state["squares"][rows.index] = squares
            TableRows(rows.ids, np.asarray(change)).add_to(table.values, self.ops)

    def _advance(self, squares: Array, gradient: Array, lr: float, count: int) -> Array:
        """Add the squared gradient to `squares`, and return the change of the parameters."""
        options = self.options
        squares += gradient * gradient
        denominator = self.ops.xp.sqrt(squares + options.initial_accumulator_value)
        denominator += options.eps
        change: Array = gradient / denominator
        change *= -lr / (1 + (count - 1) * options.lr_decay)
        return change


class SparseAdam(Adam):
    """`torch.optim.SparseAdam` for sparse gradients, and Adam for dense gradients.

    The moments of a row decay only in the steps that look it up.
    """

    class Options(MomentOptions, frozen=True):
        """Options of sparse_adam.

        Attributes:
            beta1: Decay rate of the running mean of the gradient.
            beta2: Decay rate of the running mean of the squared gradient.
            eps: Term added to the denominator for numerical stability.
            weight_decay: L2 penalty, added to dense gradients only.
        """

    options: Options
    uses_spans = True

    @classmethod
    def dense_option(cls, options: Section) -> str:
        return ""

    def _update(self, lr: StepRate) -> None:
        super()._update(lr)
        beta1, beta2 = self.decay_rates
        for table in self._table_updates(lr):
            ids = table.gradient.ids
            gradient = table.gradient.values
            if ids is None:
                arrays = table.values, gradient, table.state["first"], table.state["second"]
                self._update_span([array.reshape(-1) for array in arrays], table.lr, table.count)
                continue
            first = table.state["first"][ids]
            first += (gradient - first) * (1 - beta1)
            second = table.state["second"][ids]
            second += (gradient * gradient - second) * (1 - beta2)
            # Unlike in Adam, eps is added before the bias correction.
            change = first / (np.sqrt(second) + self.options.eps)
            change *= -table.lr * math.sqrt(1 - beta2**table.count) / (1 - beta1**table.count)
            TableRows(ids, change).add_to(table.values, self.ops)
            if find_subnormals(first).any() or find_subnormals(second).any():
                weights = table.values[ids]
                flush_moments(weights, first, second, table.lr, self.decay_rates, self.options.eps)
            table.state["first"][ids] = first
            table.state["second"][ids] = second
