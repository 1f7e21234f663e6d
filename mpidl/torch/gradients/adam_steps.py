"""Lets `sync.recipe` measure and lengthen the steps of `torch.optim.Adam` and `AdamW`.

The noise in a gradient shortens Adam's step, and a rank that trains asynchronously has noisier
gradients than the global batch. The recipe estimates the noise from Adam's moments, and raises the
learning rate for one step to compensate. `mpidl.sync.step_length` has the formulas.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

import numpy as np
import torch
from numpy.typing import NDArray

from mpidl.sync.step_length import noise_fraction, sample_stride

ADAMS = torch.optim.Adam, torch.optim.AdamW
_STATE = {"step", "exp_avg", "exp_avg_sq"}


@dataclass(frozen=True)
class TorchAdamSteps:
    """The `AdamSteps` of a PyTorch optimizer."""

    adam: torch.optim.Optimizer

    def estimate_noise(self) -> float:
        """Return the mean noise fraction of the parameter groups, weighted by their sizes."""
        fractions = []
        sizes = []
        for group in self.adam.param_groups:
            states = [self.adam.state.get(tensor, {}) for tensor in group["params"]]
            # A subclass may keep another state.
            states = [state for state in states if state.keys() >= _STATE]
            if size := sum(state["exp_avg"].numel() for state in states):
                beta1, beta2 = map(float, group["betas"])
                steps = int(states[0]["step"])
                first = _sample([state["exp_avg"] for state in states], size)
                second = _sample([state["exp_avg_sq"] for state in states], size)
                fractions.append(noise_fraction(first, second / (1 - beta2**steps), beta1, steps))
                sizes.append(size)
        return float(np.average(fractions, weights=sizes)) if sizes else 0.0

    @contextmanager
    def lengthen(self, factor: float) -> Iterator[None]:
        groups = self.adam.param_groups
        originals = [{name: group[name] for name in ("lr", "weight_decay")} for group in groups]
        for group in groups:
            group["lr"] = group["lr"] * factor
            # Decoupled weight decay is multiplied by the learning rate, and must stay as it is.
            if isinstance(self.adam, torch.optim.AdamW) or group.get("decoupled_weight_decay"):
                group["weight_decay"] = group["weight_decay"] / factor
        try:
            yield
        finally:
            for group, original in zip(groups, originals, strict=True):
                group.update(original)


def _sample(moments: list[torch.Tensor], size: int) -> NDArray[np.float64]:
    """Return evenly spaced elements of tensors with `size` elements in total."""
    stride = sample_stride(size)
    parts = []
    offset = 0
    for moment in moments:
        real = torch.view_as_real(moment) if moment.is_complex() else moment
        parts.append(real.reshape(-1)[offset::stride].float())
        offset = (offset - real.numel()) % stride
    return np.asarray(torch.cat(parts).cpu(), np.float64)
