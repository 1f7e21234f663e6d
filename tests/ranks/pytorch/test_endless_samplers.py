"""A shared loader draws an endless sampler as far as the loop needs it."""

from itertools import islice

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


@pytest.mark.parametrize("batches", [4, 30])
def test_a_long_sampler_without_a_length_stays_whole_and_gets_a_warning(batches, monkeypatch):
    warnings = []
    monkeypatch.setattr(sharing.logger, "warning", warnings.append)
    expected = [list(range(6 * n, 6 * n + 6)) for n in range(batches)]
    shared = hvd.share_batches(DataLoader(range(200), batch_sampler=(batch for batch in expected)))
    assert gather(shared, 99) == expected
    assert len(warnings) == (batches == 30 and hvd.rank() == 0)
