"""The samples of generated jobs, and tests of their order against PyTorch's own shuffling."""

from collections import Counter
from itertools import islice

import torch
from torch.utils.data import BatchSampler, RandomSampler

CLASSES, FEATURES = 3, 3
FIRST_HELD_OUT = 1001  # the identifier of the first validation sample
SHUFFLES = 200
DEVIATIONS = 6  # by which a statistic may exceed its mean over PyTorch's shuffles
COINCIDENCES = 2  # of float32 random numbers
# What the modules report. It is here because mpidl imports the user's file under a name of its own.
PASSES = []


def make_samples(count, is_sorted, first=1):
    """Return rows of (identifier, 0, features...), and their classes."""
    generator = torch.Generator().manual_seed(first)
    y = torch.arange(count) * CLASSES // count
    y = y if is_sorted else y[torch.randperm(count, generator=generator)]
    features = torch.eye(CLASSES, FEATURES)[y] + torch.randn(count, FEATURES, generator=generator)
    identifiers = torch.arange(first, first + count)[:, None]
    return torch.cat([identifiers, torch.zeros(count, 1), features], 1), y


def add_noise(x, noise):
    return x + torch.as_tensor(noise, dtype=x.dtype)[..., None] * (torch.arange(x.shape[-1]) > 0)


def find_order_fault(epochs, y):
    """Describe how the order of a run differs from a shuffling DataLoader's, or return "".

    Args:
        epochs: For each epoch its settings and its steps; a step is a list of micro-batches.
        y: The class of each sample, as a list.
    """
    for number, ((batch, drop_last), steps) in enumerate(epochs, 1):
        batches = [[row for rows in step for row in rows] for step in steps]
        sizes = [len(rows) for rows in BatchSampler(range(len(y)), batch, drop_last)]
        if [len(rows) for rows in batches] != sizes[: len(batches)]:
            return f"epoch {number} has batches of {[*map(len, batches)]}, expected {sizes}"
        if len({row for rows in batches for row in rows}) < sum(map(len, batches)):
            return f"epoch {number} repeats a sample"
    parts = [[rows for step in steps for rows in step] for _, steps in epochs]
    generator = torch.Generator().manual_seed(0)

    def shuffled():
        orders = (iter(RandomSampler(y, generator=generator)) for _ in parts)
        return [
            [[*islice(order, len(rows))] for rows in epoch]
            for order, epoch in zip(orders, parts, strict=True)
        ]

    expected = torch.tensor([_count_pairs(shuffled(), y) for _ in range(SHUFFLES)])
    deviation = (_count_pairs(parts, y) - expected.mean()) / expected.std().clamp(min=2)
    if abs(deviation) > DEVIATIONS:
        return f"the class mix of micro-batches is off by {deviation:.0f} standard deviations"
    if len(parts) > 1 and parts[0] == parts[1]:
        return "two epochs have the same order"
    return ""


def _count_pairs(epochs, y):
    """Return the number of pairs of samples that share a micro-batch and a class."""
    groups = ([y[row] for row in rows] for parts in epochs for rows in parts)
    return sum(n * (n - 1) / 2 for group in groups for n in Counter(group).values())


def find_repeated_noise(training, validation):
    """Describe how the noise of the reads differs from independent draws, or return ""."""
    if len(set(training)) < len(training) - COINCIDENCES:
        return f"{len(training)} training reads have only {len(set(training))} different draws"
    if len(shared := set(training) & set(validation)) > COINCIDENCES:
        return f"training and validation reads share {len(shared)} draws"
    return ""
