"""A shared loader draws an endless sampler as far as the loop needs it."""

from itertools import islice

import numpy as np
import pytest

torch = pytest.importorskip("torch")
from torch.utils.data import DataLoader, RandomSampler  # noqa: E402

import mpidl.torch as hvd  # noqa: E402
from mpidl.torch.batches import loader as sharing  # noqa: E402
from tests.support.pytorch.loops import world  # noqa: E402, F401

pytestmark = [pytest.mark.mpi, pytest.mark.ranks(2, 3)]


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch):
    monkeypatch.setattr(sharing, "LONG", 20)
    monkeypatch.setattr(sharing, "CHUNK", 12)


def make_loader(length, seed=0):
    torch.manual_seed(seed)
    return DataLoader(range(50), 7, sampler=RandomSampler(range(50), True, length))


def gather(batches, count):
    parts = hvd.allgather_object([batch.tolist() for batch in islice(batches, count)])
    return [[index for part in batch for index in part] for batch in zip(*parts, strict=True)]


@pytest.mark.parametrize("length", [90, 10**10, 10**100])
def test_the_batches_are_those_of_pytorch_also_after_a_resume(length):
    expected = [batch.tolist() for batch in islice(make_loader(length), 12)]
    shared = hvd.share_batches(make_loader(length, seed=hvd.rank()))
    batches = iter(shared)
    assert gather(batches, 6) == expected[:6]
    saved = shared.state_dict()
    assert gather(batches, 6) == expected[6:]
    resumed = hvd.share_batches(make_loader(length, seed=9))
    resumed.load_state_dict(saved)
    assert gather(resumed, 6) == expected[6:]


class OwnIterator:
    """Shuffles in `__iter__`, rewinds at its end, and counts its batches by drawing them."""

    def __init__(self, samples, has_length):
        self.samples, self.has_length = samples, has_length
        self.generator = np.random.default_rng(0)

    def __iter__(self):
        self.batches = self.generator.permutation(self.samples).reshape(-1, 6).tolist()
        self.position = 0
        return self

    def __next__(self):
        self.position = (self.position + 1) % (len(self.batches) + 1)
        if not self.position:
            raise StopIteration
        return self.batches[self.position - 1]

    def __len__(self):
        if not self.has_length:
            raise RuntimeError("unknown")
        return len(self.generator.permutation(self.samples)) // 6


@pytest.mark.parametrize("has_length", [False, True])
@pytest.mark.parametrize("samples", [12, 36])
def test_a_sampler_that_is_its_own_iterator_keeps_its_epochs(samples, has_length):
    reference = OwnIterator(samples, has_length)
    loader = DataLoader(range(samples), batch_sampler=OwnIterator(samples, has_length))
    shared = hvd.share_batches(loader)
    for _ in range(3):
        assert gather(shared, 99) == [batch for batch in reference]  # noqa: C416


@pytest.mark.parametrize("batches", [4, 30])
def test_a_long_sampler_without_a_length_stays_whole_and_gets_a_warning(batches, monkeypatch):
    warnings = []
    monkeypatch.setattr(sharing.logger, "warning", warnings.append)
    expected = [list(range(6 * n, 6 * n + 6)) for n in range(batches)]
    shared = hvd.share_batches(DataLoader(range(200), batch_sampler=(batch for batch in expected)))
    assert gather(shared, 99) == expected
    assert len(warnings) == (batches == 30 and hvd.rank() == 0)
