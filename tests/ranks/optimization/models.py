"""Modules for the tests of parameter groups, EMA and `configure_optimizers`."""

import torch
from torch import nn


class Net(nn.Module):
    """A regression model; with `late`, its first layer is unfrozen by the first training pass."""

    def __init__(self, late: bool = False):
        super().__init__()
        generator = torch.Generator().manual_seed(5)
        self.body = nn.Sequential(nn.Linear(3, 7), nn.Tanh(), nn.Linear(7, 5), nn.Tanh())
        self.head = nn.Linear(5, 1)
        self.unused = nn.Linear(2, 2)
        for parameter in self.parameters():
            parameter.data = torch.randn(parameter.shape, generator=generator) / 2
        self.body[0].requires_grad_(not late)

    def forward(self, x):
        if self.training:
            self.body[0].requires_grad_()
        return self.head(self.body(x))
