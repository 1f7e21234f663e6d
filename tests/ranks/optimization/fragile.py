"""Modules whose result or success depends on the size of a micro-batch."""

from itertools import count

import torch
from torch import nn
from torch.nn.functional import mse_loss

from mpidl import step

NORMALIZED = "norm", "large norm", "restless"


class Net(nn.Module):
    def __init__(self, kind: str = "plain"):
        super().__init__()
        first = nn.Linear(3, 4)
        first = nn.utils.parametrizations.spectral_norm(first) if kind == "spectral" else first
        self.body = nn.Sequential(first, nn.BatchNorm1d(4) if kind in NORMALIZED else nn.Tanh())
        self.head = nn.Linear(4, 1)
        self.kind, self.calls = kind, 0
        self.shifts = count() if kind == "restless" else None

    def forward(self, x):
        if self.kind.startswith("large") and self.training and len(x) > 2:
            raise torch.cuda.OutOfMemoryError
        hidden = self.body(x)
        if self.kind == "restless" and self.training:
            self.head.bias.data.mul_(0.9)
            self.head.weight.register_hook(lambda gradient: gradient * 0.9)
            hidden = hidden + next(self.shifts) / 10
        if self.kind == "squeeze" and not self.training:
            hidden = hidden.squeeze()[:, :]
        if self.kind == "record":
            self.latest = hidden.detach()
        if self.kind == "counter" and self.training:
            self.calls += 1
        return self.head(hidden) / (1 + self.calls)


class Step(Net):
    def training_step(self, batch):
        return mse_loss(self(batch["x"]), batch["label"])


class Validated(Step):
    """Changes its state in validation, and can fail in the second evaluation of a run."""

    def __init__(self, fails: bool = False):
        super().__init__()
        self.fails = fails
        self.register_buffer("seen", torch.zeros(()))

    def validation_step(self, batch):
        self.seen += 1
        self.calls += 1
        now = step.current()
        if self.fails and now.epoch == 1 and 20 in now.samples:
            raise KeyError("late")
        return self.training_step(batch)
