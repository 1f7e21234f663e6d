"""Modules whose result or success depends on the size of a micro-batch."""

from torch import nn
from torch.nn.functional import mse_loss


class Net(nn.Module):
    def __init__(self, kind: str = "plain"):
        super().__init__()
        first = nn.Linear(3, 4)
        first = nn.utils.parametrizations.spectral_norm(first) if kind == "spectral" else first
        self.body = nn.Sequential(first, nn.BatchNorm1d(4) if kind == "norm" else nn.Tanh())
        self.head = nn.Linear(4, 1)
        self.kind, self.calls = kind, 0

    def forward(self, x):
        hidden = self.body(x)
        if self.kind == "record":
            self.latest = hidden.detach()
        if self.kind == "counter" and self.training:
            self.calls += 1
        return self.head(hidden) / (1 + self.calls)


class Step(Net):
    def training_step(self, batch):
        return mse_loss(self(batch["x"]), batch["label"])
