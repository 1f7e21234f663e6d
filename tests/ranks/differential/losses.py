"""Custom losses of runs."""

import torch
from torch import nn
from torch.nn import functional


class Masked(nn.Module):
    def forward(self, outputs, targets):
        mask = (targets > 0.2) | (torch.arange(2, device=targets.device) == 0)
        return functional.mse_loss(outputs[mask], targets[mask].to(outputs.dtype))


class Pair(nn.Module):
    def forward(self, outputs, targets):
        weights = targets.abs() + 0.1
        return ((outputs - targets).square() * weights).sum(), weights.sum()


class Learned(nn.Module):
    def __init__(self):
        super().__init__()
        self.log_variance = nn.Parameter(torch.zeros(2))

    def forward(self, outputs, targets):
        return ((outputs - targets).square() / self.log_variance.exp() + self.log_variance).mean()


def split_outputs(outputs):
    """Return the mean and the variance in any of `modules.CONTAINERS`."""
    if isinstance(outputs, dict):
        return outputs["mean"], outputs["variance"][:, None]
    variance, mean = outputs if isinstance(outputs, tuple) else outputs.chunk(2, 1)
    return mean, variance


class Likelihood(nn.Module):
    def forward(self, outputs, targets):
        mean, variance = split_outputs(outputs)
        return ((mean - targets).square() / variance + variance.log()).mean()
