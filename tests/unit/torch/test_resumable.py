"""A loader from `resumable` continues as the uninterrupted loader does."""

import io
from itertools import islice

import pytest

from mpidl.data.custom.dataset import CustomDataset
from mpidl.errors import ConfigError

torch = pytest.importorskip("torch")
from mpidl.torch import resumable  # noqa: E402
from tests.support.pytorch.datasets import (  # noqa: E402
    KEPT,
    WORKERS,
    Augmented,
    Counting,
    by_index,
    data,
)

pytestmark = pytest.mark.filterwarnings("ignore:.*(worker processes|fork)")


class LazyBatches:
    """Draws each batch from a global generator when it is needed."""

    def __len__(self):
        return 6

    def __iter__(self):
        return (torch.randint(22, (4,)).tolist() for _ in range(6))


class Rotating(data.Sampler):
    """Advances its own state in every epoch."""

    shift = 0

    def __len__(self):
        return 22

    def __iter__(self):
        self.shift += 5
        return iter([(index + self.shift) % 22 for index in range(22)])


class Doubling(data.DataLoader):
    def __iter__(self):
        return (2 * batch for batch in super().__iter__())


def accelerated(**options):
    accelerator = pytest.importorskip("accelerate").Accelerator(cpu=True)
    return accelerator.prepare(data.DataLoader(Augmented(), 4, shuffle=True, **options))


def seeded():
    return torch.Generator().manual_seed(5)


LOADERS = {
    "shuffled": lambda: data.DataLoader(Augmented(), 4, shuffle=True),
    "generator": lambda: data.DataLoader(Augmented(), 4, shuffle=True, generator=seeded()),
    "lazy sampler": lambda: data.DataLoader(Augmented(), batch_sampler=LazyBatches()),
    "stateful sampler": lambda: data.DataLoader(Augmented(), 4, sampler=Rotating()),
    "unbatched": lambda: data.DataLoader(data.Subset(Augmented(), [4, 1, 7, 9]), None, True),
    "subclass": lambda: Doubling(Augmented(), 4, shuffle=True),
    "stream": lambda: data.DataLoader(Counting(), 4),
    "short stream": lambda: data.DataLoader(Counting(), 5, drop_last=True),
    "workers": lambda: data.DataLoader(Augmented(), 4, True, generator=seeded(), **WORKERS),
    "kept workers": lambda: data.DataLoader(Augmented(), 4, shuffle=True, **KEPT),
    "stream workers": lambda: data.DataLoader(Counting(), 4, **KEPT),
    "accelerate": accelerated,
}


def endless(loader):
    while True:
        for batch in loader:
            yield batch.tolist(), torch.rand(1).item()  # as dropout draws between the batches


def through_file(state):
    file = io.BytesIO()
    torch.save(state, file)
    return torch.load(io.BytesIO(file.getvalue()), weights_only=True)


@pytest.mark.core("unbatched", "stream", "generator", "* sampler")
@pytest.mark.ci("subclass")
@pytest.mark.slow
@pytest.mark.parametrize("name", LOADERS)
def test_a_loader_resumes_after_every_batch(name):
    torch.manual_seed(0)
    loader, expected, states = resumable(LOADERS[name]()), [], []
    for step in islice(endless(loader), 14):
        expected.append(step)
        states.append((through_file(loader.state_dict()), torch.get_rng_state()))
    assert len({str(batch) for batch, _ in expected}) == len(expected)
    for done, (state, generator) in enumerate(states[:8], 1):
        torch.manual_seed(done)
        steps = endless(loader := resumable(LOADERS[name]()))
        if done % 2:
            next(steps)  # as a script that prefetches before it restores
        loader.load_state_dict(state)
        torch.set_rng_state(generator)
        assert list(islice(steps, 14 - done)) == expected[done:]


@pytest.mark.parametrize("name", ["shuffled", "generator", "unbatched", "subclass", "stream"])
def test_the_order_is_that_of_pytorch(name):
    def order(wrap):
        torch.manual_seed(0)
        loader = wrap(LOADERS[name]())
        return [batch[..., 2 * (name == "stream")].tolist() for batch in loader]

    assert order(resumable) == order(lambda loader: loader)


@pytest.mark.core("1-options0", "3-options2")
@pytest.mark.ci
@pytest.mark.parametrize(("ranks", "options"), [(1, {}), (2, WORKERS), (3, {})])
def test_samples_are_those_of_the_trainer_on_any_ranks_and_workers(ranks, options):
    expected = CustomDataset(Augmented(), "samples").read(range(22), seed=7, epoch=2)
    batches = []
    for rank in range(ranks):
        sampler = data.DistributedSampler(range(22), ranks, rank, seed=7)
        sampler.set_epoch(2)
        batches += resumable(data.DataLoader(Augmented(), 4, sampler=sampler, **options))
    assert by_index(batches) == by_index([expected])


def test_a_repeated_index_is_augmented_anew():
    (batch,) = resumable(data.DataLoader(Augmented(), 3, sampler=[5, 5, 5]))
    assert len(set(batch[:, 1].tolist())) == 3


def test_resuming_reads_no_earlier_sample():
    first, second = (resumable(data.DataLoader(Augmented(), 4, shuffle=True)) for _ in range(2))
    list(islice(first, 5))
    second.load_state_dict(first.state_dict())
    assert [len(batch) for batch in second] == [2]
    assert second.dataset.reads == 2


@pytest.mark.parametrize(
    ("size", "order", "word"), [(2, [3, 2, 1, 0], "order"), (1, range(4), "again")]
)
def test_a_changed_loader_is_reported(size, order, word, capfd):
    first = resumable(data.DataLoader(range(4), 2))
    next(iter(first))
    second = resumable(data.DataLoader(range(4), size, sampler=order))
    second.load_state_dict(first.state_dict())
    list(second)
    assert word in capfd.readouterr().err


def test_workers_see_the_users_dataset():
    def mark(_):
        data.get_worker_info().dataset.append(7)

    loader = data.DataLoader([], sampler=[0], worker_init_fn=mark, **WORKERS)
    assert [batch.item() for batch in resumable(loader)] == [7]


@pytest.mark.parametrize("loader", [[1, 2], data.DataLoader(data.ChainDataset([]))])
def test_what_cannot_be_resumed_is_rejected(loader):
    with pytest.raises(ConfigError, match="resumable"):
        resumable(loader)
