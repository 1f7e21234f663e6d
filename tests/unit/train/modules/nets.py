"""Modules with several inputs."""

import torch
from torch import nn


class Mixed(nn.Module):
    def __init__(self):
        super().__init__()
        self.embed, self.read = nn.Embedding(7, 2), nn.Linear(3, 2)
        self.look = nn.Conv2d(2, 2, 2)

    def forward(self, ids, mask, valid, weight, counts, picture):
        self.seen = {name: value for name, value in locals().items() if name != "self"}
        tokens = self.embed(ids % 7) * (mask * weight)[..., None]
        tokens = tokens.masked_fill(~valid[..., None], 0).sum(1)
        return tokens + self.read(counts) + self.look(picture).mean((2, 3))


class Stateless(Mixed):
    def __setattr__(self, name, value):
        if name != "seen":
            super().__setattr__(name, value)


class Convertible(nn.Module):
    def __init__(self):
        super().__init__()
        self.embed, self.head = nn.Embedding(10, 2), nn.Linear(15, 2)

    def forward(self, atoms, mask, counts):
        return self.head(torch.cat([self.embed(atoms).flatten(1), mask, counts], 1))


class Masked(nn.Module):
    def __init__(self):
        super().__init__()
        self.head = nn.Linear(4, 2)

    def forward(self, weight, mask):
        return self.head(weight * mask)


class Flattening(nn.Module):
    """A CNN for RGB images of 6 x 6 pixels. `view` needs contiguous activations."""

    def __init__(self, method: str = "view", width: int = 64):
        super().__init__()
        self.method = method
        self.conv = nn.Conv2d(3, 4, 3)
        self.head = nn.Linear(width, 2)

    def forward(self, x):
        x = self.conv(x).tanh()
        return self.head(getattr(x, self.method)(x.size(0), -1))


def pixelwise():
    return nn.Conv2d(3, 3, 1)


def viewing_loss(outputs, targets):
    return (outputs.view(-1) - targets.view(-1)).square().mean()
