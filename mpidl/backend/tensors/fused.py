"""Runs PyTorch's fused optimizers on views of the flat buffers, with one call for each group."""

from __future__ import annotations

import math
import sys
from collections.abc import Sequence

import torch
from torch import Tensor

from mpidl.backend.contract.optim import FusedGroup
from mpidl.backend.kernels import codes
from mpidl.backend.tensors.kernels import views_of
from mpidl.base.patches.devices import fused_optimizer

LONGEST = 1 << 30  # elements of a view; older kernels have 32-bit offsets
_CONTROL = codes("CONTROL")


class FusedStep:
    """One step of a fused optimizer. Unless it is skipped, it scales the gradients in place.

    Args:
        rule: "sgd", "adam" or "adamw".
        buffers: The values, the gradients and the optimizer's state; (n,) float32 each.
        lr: A learning rate or a control array; see `StepRate`.
        gate: If `lr` is a number, a control array whose skip flag applies.
    """

    def __init__(
        self, rule: str, buffers: Sequence[Tensor], lr: float | Tensor, gate: Tensor | None
    ) -> None:
        self._rule = rule
        self._buffers = buffers
        self._lr: float | Tensor = lr
        self._control = lr if isinstance(lr, Tensor) else None
        self._counts: dict[int, Tensor] = {}
        self._scaling: dict[str, Tensor] = {}
        if self._control is not None:
            scalars = self._control.float().unbind()
            self._lr = scalars[_CONTROL["rate"]]
            self._scaling["grad_scale"] = scalars[_CONTROL["factor"]].reciprocal()
            self._scaling["found_inf"] = torch.rsub(scalars[_CONTROL["apply"]], 1)
        elif gate is not None:
            self._scaling["found_inf"] = 1 - gate[_CONTROL["apply"]].float()

    def update(self, group: FusedGroup) -> None:
        """Update the parameters of one group."""
        ranges = [
            (low, min(low + LONGEST, stop))
            for start, stop in group.ranges
            for low in range(start, stop, LONGEST)
        ]
        if not ranges:
            return
        lists = [views_of(buffer, ranges) for buffer in self._buffers]
        options = group.options
        if self._rule == "sgd":
            # With a momentum of 0, the kernel rejects the momentum buffer, which checkpoints hold.
            momentum = max(options.momentum, sys.float_info.min)
            arguments = {"momentum": momentum, "nesterov": options.nesterov}
            arguments |= {"dampening": 0.0, "is_first_step": False}
        else:
            if group.count not in self._counts:
                self._counts[group.count] = self._count_updates(group)
            lists += [[], [self._counts[group.count]] * len(ranges)]
            arguments = {"beta1": options.beta1, "beta2": options.beta2, "eps": options.eps}
            arguments["amsgrad"] = False
        fused_optimizer(self._rule)(
            *lists,
            lr=self._lr if group.lr_factor == 1 else self._lr * group.lr_factor,
            weight_decay=options.weight_decay,
            maximize=False,
            **arguments,
            **self._scaling,
        )

    def _count_updates(self, group: FusedGroup) -> Tensor:
        """Return Adam's step count as a float32 scalar on the device.

        The host does not yet know which steps the device has skipped, so the count is derived from
        a bias correction, 1 - beta ** count. It becomes infinite when it no longer matters.
        """
        beta, correction = max((group.options.beta1, "fix1"), (group.options.beta2, "fix2"))
        if self._control is None or not beta:
            return self._buffers[0].new_full((), group.count)
        return (torch.log1p(-self._control[_CONTROL[correction]]) / math.log(beta)).float()
