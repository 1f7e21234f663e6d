"""A small module with optional faults, and losses, for `mpidl check`."""

import itertools
import os

import numpy as np
import torch
from torch import nn


class Net(nn.Module):
    def __init__(self, outputs: int, norm: bool = False, dropout: float = 0.0, fault: str = ""):
        super().__init__()
        self.conv = nn.Conv2d(1, 4, 3, stride=2)
        self.norm = nn.BatchNorm2d(4) if norm else nn.Identity()
        self.drop = nn.Dropout(dropout)
        self.out = nn.Linear(64, outputs)
        self.register_buffer("scale", torch.ones(()))
        self.fault = fault
        self.calls = itertools.count()

    def forward(self, image):
        x = self.conv(image)
        if not (self.training and self.fault == "depth" and torch.rand([]) > 0.96):
            x = self.norm(x)
        x = self.drop(x.relu().flatten(1))
        if self.training and self.fault == "state":
            self.scale *= 0.99
        if self.training and "unsaved" in self.fault:
            x = x * 0.9 ** next(self.calls)
        if self.training and self.fault == "unseeded":
            x = x + int.from_bytes(os.urandom(6)) / 2**48 * torch.arange(64.0, device=x.device)
        if self.training and "jitter" in self.fault:  # like a sum in an arbitrary order
            x = x * torch.as_tensor(1 + 1e-6 * np.random.default_rng().normal(size=64)).to(x)
        if self.fault == "mixing":
            x = x - 0.01 * x.mean(0)
        if self.fault == "numpy":
            x = x * float(np.random.rand())  # noqa: NPY002
        if not self.training and self.fault == "reload":
            x = x + int.from_bytes(os.urandom(6)) / 2**48 * 1e6
        if not self.training and self.fault == "evaluation":
            x = x * float("nan")
        return self.out(x * self.scale.clone())


class Deep(nn.Sequential):
    """Amplifies rounding errors, and has biases whose gradient is only rounding error."""

    def __init__(self, outputs: int):
        blocks = [(nn.Linear(16, 16), nn.BatchNorm1d(16), nn.ReLU()) for _ in range(12)]
        layers = [layer for block in blocks for layer in block]
        super().__init__(nn.Flatten(), nn.Linear(100, 16), *layers, nn.Linear(16, outputs))


def plain(outputs):
    features = nn.Conv2d(1, 4, 3, stride=2), nn.BatchNorm2d(4), nn.ReLU(), nn.Flatten()
    return nn.Sequential(*features, nn.Linear(64, outputs))


def root_entropy(outputs, targets):
    return nn.functional.cross_entropy(outputs, targets).sqrt()


class Tempered(nn.Module):
    def __init__(self):
        super().__init__()
        self.temperature = nn.Parameter(torch.ones(()))

    def forward(self, outputs, targets):
        weights = torch.arange(1.0, outputs.shape[1] + 1, device=outputs.device)
        return nn.functional.cross_entropy(outputs / self.temperature, targets, weights)
