"""Hashes of samples, and the samples that a collate function drops."""

from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from mpidl.data.custom.dataset import collate_samples
from mpidl.data.custom.dropping import open_batch
from mpidl.data.custom.hashes import count_differences, hash_sample, spread_indices

torch = pytest.importorskip("torch")
stack = torch.utils.data.default_collate


@dataclass
class Record:
    value: object


def differ(first, second):
    return bool(count_differences([hash_sample(first)], [hash_sample(second)]))


@pytest.mark.parametrize(
    "wrap",
    [
        lambda x: (x, 1),
        lambda x: {"a": {"b": torch.tensor(x).bfloat16()}},
        lambda x: [{"crop": x}, {"crop": x[:1]}],
        lambda x: {"ragged": [x, x[:1]], "none": None},
        lambda x: Record(1j * x),
        lambda x: SimpleNamespace(x=torch.tensor(x, requires_grad=True)),
        lambda x: (f"text {x}", np.full(2, np.nan)),
        lambda x: Path(f"{x[0]}.png"),
    ],
)
def test_a_change_anywhere_in_a_sample_changes_its_hash(wrap):
    x = np.arange(1.0, 5.0)
    assert not differ(wrap(x), wrap(x.copy()))
    assert all(differ(wrap(x), wrap(other)) for other in (x[::-1].copy(), 2 * x, -x))


@pytest.mark.ci
def test_rounding_never_changes_a_hash():
    generator = np.random.default_rng(0)
    for _ in range(300):
        x = generator.normal(size=20) * 10.0 ** generator.integers(-20, 20)
        assert not differ(x, x * (1 + 1e-6 * generator.normal(size=20)))


def test_compared_samples_are_in_range():
    for length in (*range(1, 40), 3_000_000_000):
        indices = spread_indices(length)
        assert (indices[0], indices[-1]) == (0, length - 1) and len(indices) <= 16


def kept(samples):
    return [sample for sample in samples if sample[1] != 2]


@pytest.mark.parametrize(
    ("collate", "drops"),
    [
        (lambda samples: stack(kept(samples)), True),
        (lambda samples: dict(enumerate(stack(kept(samples)))) if kept(samples) else None, True),
        (lambda samples: tuple(zip(*kept(samples), strict=True)), True),
        (kept, True),
        (lambda samples: tuple(zip(*samples, strict=True)), False),
        (lambda samples: stack(samples)[0].T, False),  # time first
        (lambda samples: stack(samples)[0].reshape(1, -1), False),  # packed
        (lambda samples: stack(samples)[0].view(-1, 2, 3), False),  # pairs
    ],
)
def test_only_dropped_samples_are_marked(collate, drops):
    samples, indices = [(torch.ones(3), label) for label in range(6)], list(range(10, 16))
    _, present = open_batch(collate_samples(collate, samples, indices, "samples"), indices)
    assert list(present) == [index for index in indices if not (drops and index == 12)]
