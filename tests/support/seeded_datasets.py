"""Datasets that generate, split, drop or change their samples, which tests name as user code."""

import os
import random
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import torch
from torch.utils.data import ConcatDataset, Dataset, TensorDataset, default_collate, random_split

from mpidl import step


class Regression(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.head = torch.nn.Linear(4, 1)

    def training_step(self, batch):
        return ((self.head(batch[0])[:, 0] - batch[1]) ** 2).mean()


class Table(Dataset):
    """Fixed samples, to which `sample` may add something."""

    def __init__(self, size=24, first=0):
        self.x = torch.arange(4.0 * first, 4 * (first + size)).view(size, 4).sin()

    def __len__(self):
        return len(self.x)

    def __getitem__(self, index):
        return self.sample(self.x[index], index), self.x[index, 0]

    def sample(self, x, index):
        return x


class Simulated(Table):
    def __getitem__(self, index):
        return torch.randn(4), torch.tensor(index % 2.0), index


class Augmented(Table):
    def sample(self, x, index):
        return x + torch.randn(4)


class FewValued(Table):
    def __getitem__(self, index):
        return torch.arange(4.0) + index % 3, torch.tensor(1.0)


class Gridded(Table):
    """The largest array is the same in all samples."""

    def __getitem__(self, index):
        return *super().__getitem__(index), torch.linspace(0, 1, 50), f"{Path.cwd()}/{index}.png"


def generate(size=24):
    x = torch.stack([torch.rand(size) for _ in range(4)], 1)
    return TensorDataset(x, x.sum(1))


def part(number=0):
    return random_split(generate(48), [24, 12, 12])[number]


def masked_part(number=0):
    x = Table(60).x
    x = x[(torch.rand(len(x)) < 0.6) != bool(number)]
    return TensorDataset(x, x[:, 0])


class Jitter:
    """Owns generators as MONAI and albumentations do, and creates one on first use."""

    shared = np.random.RandomState()

    def __init__(self):
        self.python, self.lazy = random.Random(), None
        self.twins = [np.random.default_rng(3), np.random.default_rng(3)]

    def __call__(self, x):
        self.lazy = self.lazy or np.random.default_rng()
        image, mask = (twin.random() for twin in self.twins)
        assert image == mask
        draws = self.shared.rand(), self.python.random(), self.lazy.random(), image
        return x + torch.tensor(draws, dtype=x.dtype)


class Transformed(Table):
    def __init__(self, size=24, first=0):
        super().__init__(size, first)
        self.transforms = [Jitter()]

    def sample(self, x, index):
        return self.transforms[0](x)


def nested():
    return random_split(ConcatDataset([Transformed(15), Transformed(15, 15)]), [24, 6])[0]


class Curriculum(Table):
    epoch = None

    def set_epoch(self, epoch):
        self.epoch, self.order = epoch, torch.randperm(len(self.x))

    def __getitem__(self, index):
        assert self.epoch == step.current().epoch
        return self.x[self.order[index]], torch.tensor(float(self.epoch))


def curriculum_part():
    return random_split(Curriculum(30), [24, 6])[0]


class Counting(Table):
    reads = 0

    def sample(self, x, index):
        self.reads += 1
        return x + self.reads


class PerProcess(Table):
    def sample(self, x, index):
        return x + os.getpid() % 1000


class External(Table):
    """Its samples depend on an environment variable instead of its code or arguments."""

    def sample(self, x, index):
        return x * float(os.environ.get("SCALE", "1"))


class Threaded(Transformed):
    """A forked worker inherits the pool without its thread."""

    def __init__(self):
        super().__init__()
        self.pool = ThreadPoolExecutor(1)
        self.pool.submit(time.sleep, 0).result()

    def sample(self, x, index):
        return super().sample(self.pool.submit(x.clone).result(), index)


class Damaged(Table):
    def __getitem__(self, index):
        return None if index % 8 in (0, 1, 2) else super().__getitem__(index)


def skip_damaged(samples):
    return default_collate([sample for sample in samples if sample is not None])
