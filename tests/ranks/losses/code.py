"""The modules and losses that the runs of this folder name in their settings."""

import os

import torch
from torch import nn

from mpidl import step
from tests.support.generated_losses import generate_losses

GENERATED = generate_losses()


def network(index: int) -> nn.Sequential:
    return GENERATED[index].make_module()


def generated(outputs, targets, index: int):
    if GENERATED[index].targets == "padded":  # a dataset stores no negative class
        targets = targets.masked_fill(targets == outputs.shape[1], -100)
    return GENERATED[index].function(outputs, targets)


class Step(nn.Module):
    """Adds the penalty on the weights, which a loss of (outputs, targets) cannot see."""

    def __init__(self, index: int, gathers: bool = False):
        super().__init__()
        self.net, self.index, self.gathers = network(index), index, gathers

    def training_step(self, batch):
        pair = self.net(batch["x"]), batch["label"]
        loss = generated(*(step.gather(pair) if self.gathers else pair), self.index)
        return GENERATED[self.index].add_penalty(loss, self.net)


class Net(nn.Module):
    def __init__(self, kind: str = "plain"):
        super().__init__()
        torch.manual_seed(0)
        self.kind = kind
        self.first, self.last = nn.Linear(3, 4), nn.Linear(4, 2)
        self.norm = nn.BatchNorm1d(4) if kind == "batch norm" else nn.Identity()
        if kind == "counter":
            self.register_buffer("calls", torch.tensor(0))

    def forward(self, x):
        if self.kind == "failing" and x.max() > 50:
            raise ValueError("an outlier")
        if self.kind == "actnorm" and self.training:
            self.first.bias.data -= self.first(x).detach().mean(0)
        if self.kind == "counter":
            self.calls += self.training
        return self.last(self.norm(self.first(x)).tanh())


def rmse(outputs, targets):
    return (outputs - targets).square().mean().sqrt()


def rare_mask(outputs, targets):
    return (outputs - targets).square()[targets < 50].mean()


def rare_weights(outputs, targets):
    weights = 1 + 20 * (targets > 50)
    return (weights * (outputs - targets).abs()).sum() / weights.sum()


def late_penalty(outputs, targets):
    return (outputs - targets).abs().mean() + (targets.max() - 50).relu() * outputs.mean() / 100


class Tempered(nn.Module):
    def __init__(self):
        super().__init__()
        self.scale = nn.Parameter(torch.tensor(0.5))

    def forward(self, outputs, targets):
        return nn.functional.cross_entropy(
            self.scale * outputs @ targets.T, torch.arange(len(outputs))
        )


class Noisy(nn.Module):
    """Records what it draws for each sample, and for the whole batch."""

    def __init__(self, folder: str):
        super().__init__()
        self.folder = folder
        self.line = nn.Linear(3, 2)
        self.of_samples = torch.Generator().manual_seed(0)
        self.of_batches = torch.Generator().manual_seed(0)

    def forward(self, x):
        noise = torch.rand(len(x), generator=self.of_samples, dtype=torch.float64)
        branch = torch.rand((), generator=self.of_batches)
        if len(x) == 7:  # a micro-batch of the run, and no trial
            with open(f"{self.folder}/{os.getpid()}.txt", "a") as file:
                print(branch.item(), *noise.tolist(), file=file)
        return self.line(x) + noise[:, None].float() + branch


class NoisyStep(Noisy):
    def training_step(self, batch):
        return (self(batch["x"]) - batch["label"]).square().mean()
