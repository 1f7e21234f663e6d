"""A custom optimizer, and subclasses that change the step of built-in optimizers."""

import numpy as np
from _common import fleet_loop, report

from mpidl.optim import SGD, Adam, Optimizer


class Adagrad(Optimizer):
    class Options(Optimizer.Options, frozen=True):
        eps: float = 0.01

    buffers = ("squares",)

    def _update(self, lr):
        gradients = self.parameters.gradients
        self.state["squares"] += gradients**2
        self.parameters.values[:] -= (
            lr * gradients / np.sqrt(self.state["squares"] + self.options.eps)
        )


class WarmAdam(Adam):
    def step(self, lr):
        super().step(lr * (self.count + 1) / 5)


class ClampedSGD(SGD):
    def _update(self, lr):
        np.clip(self.parameters.gradients, -0.05, 0.05, out=self.parameters.gradients)
        super()._update(lr)


report(
    allreduce=[fleet_loop("allreduce", kind) for kind in (Adagrad, WarmAdam, ClampedSGD)],
    zero=fleet_loop("zero", Adagrad),
)
