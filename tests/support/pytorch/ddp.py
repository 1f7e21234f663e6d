"""A small network and a training loop for tests of process groups."""

import pytest

torch = pytest.importorskip("torch")
from torch import nn  # noqa: E402

STEPS = 10


def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 7))


def batch(step, replica):
    return torch.randn(4, 8, generator=torch.Generator().manual_seed(100 * step + replica))


def train(model, replica, steps=STEPS):
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9, foreach=False)
    for step in range(steps):
        optimizer.zero_grad()
        model(batch(step, replica)).square().mean().backward()
        optimizer.step()
    return model


def weights(model):
    return [p.full_tensor() if hasattr(p, "full_tensor") else p for p in model.parameters()]
