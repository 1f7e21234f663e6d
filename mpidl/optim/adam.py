"""Adam and AdamW."""

from __future__ import annotations

from typing import ClassVar

from mpidl.backend import StepRate
from mpidl.former import provide_former_names
from mpidl.optim.optimizer import Optimizer
from mpidl.options import Fraction, Rate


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


provide_former_names(__name__)
