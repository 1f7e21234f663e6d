"""Datasets and modules that tests name as user code."""

import os
import random
import signal
from collections import namedtuple

import numpy as np
import torch

Sequences = namedtuple("Sequences", "values owners targets")


class Noisy:
    """Sequences of different lengths, with noise from all three global generators."""

    def __init__(self, size=26, broken=None, fatal=None):
        self.size, self.broken, self.fatal = size, broken, fatal

    def __len__(self):
        return self.size

    def __getitem__(self, index):
        if index == self.broken:
            raise OSError("bad block")
        if index == self.fatal:
            os.kill(os.getpid(), signal.SIGKILL)
        noise = torch.randn(1 + index % 3, 2) + np.random.randn() + random.random()  # noqa: NPY002
        return noise + index / 10, index / 10

    def collate(self, samples):
        values, targets = zip(*samples, strict=True)
        owners = torch.repeat_interleave(torch.tensor([len(rows) for rows in values]))
        return Sequences(torch.cat(values) * torch.rand(()), owners, torch.tensor(targets))


class Pool(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.head = torch.nn.Linear(2, 1)
        self.norm = torch.nn.Identity()

    def training_step(self, batch):
        rows = self.head(self.norm(batch.values))[:, 0]
        sums = rows.new_zeros(len(batch.targets)).index_add(0, batch.owners, rows)
        return ((sums - batch.targets) ** 2).mean()


class Normalized(Pool):
    def __init__(self):
        super().__init__()
        self.norm = torch.nn.BatchNorm1d(2)


class Images:
    """(x, y) with the channels first; the class shifts the first channel."""

    def __init__(self, size=24, noise=0.3, real=False):
        self.size, self.noise, self.real = size, noise, real

    def __len__(self):
        return self.size

    def __getitem__(self, index):
        x = torch.arange(2 * 3 * 4.0).view(2, 3, 4).add(index).sin() + self.noise * torch.randn(
            2, 3, 4
        )
        x[0] += index % 3
        return x, torch.tensor([index % 3.0, 1.0]) if self.real else index % 3


class Flaky(Images):
    def __getitem__(self, index):
        if index == 20:
            raise OSError("bad block")
        return super().__getitem__(index)


class Convolution(torch.nn.Module):
    def __init__(self, outputs):
        super().__init__()
        self.norm = torch.nn.BatchNorm2d(2)
        self.filter = torch.nn.Conv2d(2, outputs, (3, 4))

    def forward(self, x):
        return self.filter(self.norm(x)).flatten(1)


class Mean(torch.nn.Module):
    """Learns the mean of the batch, or of its field "x"."""

    def __init__(self):
        super().__init__()
        self.mean = torch.nn.Parameter(torch.zeros(()))

    def training_step(self, batch):
        values = batch["x"] if isinstance(batch, dict) else batch
        return ((values - self.mean) ** 2).mean()


def scale(samples, factor=1.0):
    return factor * torch.stack([sample["x"] for sample in samples])


class Drift(torch.nn.Module):
    """A custom step whose validation loss rises, and that sets a flag in `train`."""

    def __init__(self):
        super().__init__()
        self.body, self.mode = torch.nn.Linear(1, 1), "inference"

    def train(self, mode=True):
        self.mode = "training" if mode else "inference"
        return super().train(mode)

    def training_step(self, batch):
        return self.body(batch[:, None].float() / 100).mean()

    def validation_step(self, batch):
        return -self.training_step(batch)
