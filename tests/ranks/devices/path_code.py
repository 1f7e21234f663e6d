"""Modules for the tests of the dry run and of PyTorch's fast paths."""

import torch
from torch import nn

from mpidl import init

INPUTS = 3 * 8 * 8


class Deep(nn.Sequential):
    def __init__(self, depth: int = 6, width: int = 16, frozen_layers: int = 0):
        hidden = [layer for _ in range(depth) for layer in (nn.Linear(width, width), nn.Tanh())]
        super().__init__(nn.Flatten(), nn.Linear(INPUTS, width), *hidden, nn.Linear(width, 3))
        for layer in hidden[: 2 * frozen_layers]:
            layer.requires_grad_(False)


class Stepping(Deep):
    def training_step(self, batch):
        return nn.functional.cross_entropy(self(batch[0]), batch[1])


class Demanding(nn.Module):
    """Runs only on one sample in bfloat16, and on the GPU if there is one."""

    def __init__(self):
        super().__init__()
        self.first = nn.Linear(INPUTS, 8)
        self.rest = nn.Sequential(nn.BatchNorm1d(8), nn.Linear(8, 3))

    def forward(self, x):
        hidden = self.first(x.flatten(1))
        assert hidden.dtype == torch.bfloat16 and hidden.is_cuda == torch.cuda.is_available()
        assert len(x) == 1 or not self.training
        return self.rest(hidden)


class HalfOnly(Deep):
    def forward(self, x):
        logits = super().forward(x)
        assert logits.dtype == torch.bfloat16
        return logits


class ChangingCasts(Deep):
    """Modifies one cast of a weight, keeps another across steps, and uses a part of a third."""

    kept = None

    def forward(self, x):
        x = x.flatten(1) @ self[1].weight.T
        x = x @ self[2].weight.bfloat16().mul_(2)
        if self.kept is None:
            self.kept = self[4].weight.detach().bfloat16()
        x = self[4](x)
        x = torch.utils.checkpoint.checkpoint(self[6], x, use_reentrant=False)
        return x @ self.kept @ self[8].weight[2:9].bfloat16()[1:4].T


class Recurrent(nn.Module):
    def __init__(self):
        super().__init__()
        self.rnn = nn.RNN(96, 8, 2, batch_first=True)

    def forward(self, x):
        self.rnn.flatten_parameters()
        return self.rnn(x.reshape(-1, 2, 96))[0][:, -1, :3]


class Branching(nn.Module):
    """Each rank uses its own layer between two batch norms."""

    def __init__(self):
        super().__init__()
        self.first = nn.Sequential(nn.Flatten(), nn.Linear(INPUTS, 16), nn.BatchNorm1d(16))
        self.last = nn.Sequential(nn.BatchNorm1d(16), nn.Linear(16, 3))
        self.branches = nn.ModuleList(nn.Linear(16, 16) for _ in range(2))

    def forward(self, x):
        return self.last(self.branches[init().rank % 2](self.first(x)))
