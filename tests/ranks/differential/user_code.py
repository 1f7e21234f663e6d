"""The datasets, modules and losses of generated jobs. The modules report what they are trained on.

A sample is (identifier, noise, features...), so a trace shows its origin and its random numbers.
"""

import itertools
import os
import random
from importlib import import_module

import numpy as np
import torch
from torch import nn
from torch.nn import functional

from mpidl import step

# With an import statement, each run would hash all tests as code of the user.
data = import_module("tests.ranks.differential.job_data")
CLASSES, FEATURES = data.CLASSES, data.FEATURES

GENERATORS = {
    "none": lambda: lambda: 0.0,
    "global torch": lambda: lambda: torch.rand(()).item(),
    "global numpy": lambda: lambda: np.random.rand(),  # noqa: NPY002
    "Generator": lambda: Transform(np.random.default_rng(0)),
    "RandomState": lambda: Transform(np.random.RandomState(0)),
    "Random": lambda: Transform(random.Random(0)),
    "torch.Generator": lambda: Transform(torch.Generator().manual_seed(0)),
}


class Transform:
    """Owns its generator, as the transforms of MONAI and albumentations do."""

    def __init__(self, generator):
        self.generator = generator

    def __call__(self):
        if isinstance(self.generator, torch.Generator):
            return torch.rand((), generator=self.generator).item()
        return self.generator.random()


class Samples:
    def __init__(self, count: int, is_sorted: bool, generator: str, first: int = 1):
        self.x, self.y = data.make_samples(count, is_sorted, first)
        self.transforms = [GENERATORS[generator]()]

    def __len__(self):
        return len(self.x)

    def __getitem__(self, index):
        return data.add_noise(self.x[index], self.transforms[0]()), self.y[index]


def _errors(outputs, targets):
    return functional.cross_entropy(outputs, targets, reduction="none")


def mean(outputs, targets):
    return _errors(outputs, targets).mean()


def weighted(outputs, targets):
    return functional.cross_entropy(outputs, targets, torch.arange(1.0, CLASSES + 1))


def summed(outputs, targets):
    return _errors(outputs, targets).sum() / 8


def root(outputs, targets):
    return mean(outputs, targets).sqrt()


def contrastive(outputs, targets):
    """Pull together the samples of a class; this needs pairs of samples in one batch."""
    similarities = (outputs @ outputs.T).log_softmax(1)
    return -(similarities * (targets[:, None] == targets)).mean()


LOSSES = {loss.__name__: loss for loss in (mean, weighted, summed, root, contrastive)}
# Losses of custom steps, of the errors of a random selection of the samples
MASKED_LOSSES = {
    "masked pair": lambda errors, mask: (errors[mask].sum(), mask.sum()),
    "masked mean": lambda errors, mask: errors[mask].sum() / mask.sum().clamp(min=1),
    "masked sum": lambda errors, mask: errors.mean() + errors[mask].sum() / 8,
}


class Net(nn.Module):
    """A classifier whose `layer` is "linear", "batch norm", "noise", or a planted fault."""

    def __init__(self, layer: str, seed: int):
        super().__init__()
        with torch.random.fork_rng():
            torch.manual_seed(seed)
            self.stem, self.head = nn.Linear(FEATURES, 6), nn.Linear(6, CLASSES)
        self.norm = nn.BatchNorm1d(6, eps=0.1) if layer == "batch norm" else nn.Identity()
        self.layer = layer
        if layer == "unsaved":
            self.passes = itertools.count()

    def draw(self, x):
        """Return a random number for each sample, and report the pass."""
        drawn = torch.rand(len(x)) if self.training else torch.zeros(len(x))
        data.PASSES.append((self.training, torch.cat([x[:, :2], drawn[:, None]], 1).tolist()))
        return drawn

    def classify(self, x, drawn):
        h = self.norm(self.stem(x[:, 2:]))
        if self.layer == "noise":
            h = h + drawn[:, None]
        elif self.layer == "mixing":
            h = h - h.mean(0) / 2
        elif self.training and self.layer == "unsaved":
            h = h * 0.9 ** next(self.passes)
        elif self.training and self.layer == "unseeded":
            h = h + int.from_bytes(os.urandom(6)) / 2**48
        return self.head(h.tanh())

    def forward(self, x):
        return self.classify(x, self.draw(x))


class Steps(Net):
    def __init__(self, layer: str, seed: int, loss: str):
        super().__init__(layer, seed)
        self.loss = loss

    def training_step(self, batch):
        x, targets = (batch["x"], batch["label"]) if isinstance(batch, dict) else batch
        # A rank without samples runs a placeholder, which is not reported.
        drawn = self.draw(x if len(step.current().samples) else torch.zeros_like(x))
        return compute_loss(self.loss, self.classify(x, drawn), targets, drawn)


class Optimized(Steps):
    def __init__(self, layer: str, seed: int, loss: str, lr: float):
        super().__init__(layer, seed, loss)
        self.lr = lr

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), self.lr, momentum=0.9)
        cosine = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, step.current().total_steps)
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": cosine, "interval": "step"}}


def compute_loss(name, outputs, targets, drawn):
    if name == "gathered":
        return contrastive(*step.gather((outputs, targets)))
    if name in MASKED_LOSSES:
        return MASKED_LOSSES[name](_errors(outputs, targets), drawn < 0.3)
    return LOSSES[name](outputs, targets)
