"""Losses of (outputs, targets), and a module for them."""

import torch
from torch import nn
from torch.nn import functional

WEIGHTS = torch.tensor([1.0, 20.0, 0.5])


def net():
    return nn.Sequential(nn.Linear(4, 5), nn.Tanh(), nn.Linear(5, 3))


def weighted(outputs, targets):
    return functional.cross_entropy(outputs, targets, WEIGHTS, label_smoothing=0.1)


def ignoring(outputs, targets):
    return 0.5 * nn.NLLLoss(WEIGHTS, ignore_index=0)(outputs.log_softmax(1), targets)


def selected(outputs, targets):
    return functional.huber_loss(outputs[targets > 0], targets[targets > 0])


def weighted_values(outputs, targets):
    return functional.mse_loss(outputs, targets, weight=targets.abs()) / 2


def summed(outputs, targets):
    first = functional.mse_loss(outputs[:, 0], targets[:, 0], reduction="sum")
    return first + functional.l1_loss(outputs[:, 1], targets[:, 1], reduction="sum")


def sum_per_sample(outputs, targets):
    return functional.mse_loss(outputs, targets, reduction="sum") * (1 / len(outputs))


def pair(outputs, targets):
    mask = targets > 0.8
    return (outputs - targets)[mask].square().sum(), mask.sum()


def masked(outputs, targets):
    return (outputs - targets)[targets > -0.5].square().mean()


def contrastive(outputs, targets):
    return functional.cross_entropy(outputs @ targets.T, torch.arange(len(targets)))


def two_terms(outputs, targets):
    loss = functional.cross_entropy(outputs, targets, WEIGHTS)
    loss += outputs.square().mean()
    return loss


def noisy(outputs, targets):
    return (outputs - targets + torch.randn_like(targets)).square().mean()


class Balanced(nn.Module):
    def __init__(self):
        super().__init__()
        self.log_variance = nn.Parameter(torch.tensor([0.1, 0.0, -0.1]))
        self.unused = nn.Parameter(torch.ones(2))

    def forward(self, outputs, targets):
        terms = (outputs - targets).square() * (-self.log_variance).exp() + self.log_variance
        return terms[targets < 1].sum(), (targets < 1).sum()


balanced = Balanced()
