"""Loaders, their wrappers, and a loop that is resumed within its epochs."""

import json
import random
from itertools import chain, count, islice, pairwise

import pytest

torch = pytest.importorskip("torch")
tqdm = pytest.importorskip("tqdm").tqdm
import mpidl.torch as hvd  # noqa: E402
from mpidl.torch.resume import sources  # noqa: E402
from tests.support.pytorch.datasets import KEPT, Augmented, Counting  # noqa: E402
from tests.support.pytorch.state import seed  # noqa: E402

DataLoader = torch.utils.data.DataLoader


def shuffled(kind=DataLoader, **options):
    return kind(Augmented(), 6, shuffle=True, **options)


def for_training(loader):
    model = torch.nn.Linear(1, 1)
    return hvd.use_all_ranks(model, torch.optim.SGD(model.parameters(), 0.1), loader, quiet=False)


class Scaling(DataLoader):
    """Preprocesses its batches with a state that changes in every batch."""

    seen = 0

    def __iter__(self):
        for batch in super().__iter__():
            self.seen += 1
            yield batch * self.seen

    def state_dict(self):
        return {"seen": self.seen}

    def load_state_dict(self, state):
        self.seen = state["seen"]


class Skipping(Scaling):
    """Keeps its own position."""

    def __iter__(self):
        for batch in islice(DataLoader.__iter__(self), self.seen, None):
            self.seen += 1
            yield batch
        self.seen = 0


class EpochCounter:
    """Saves no position, but changes its state when an epoch begins and ends."""

    def __init__(self):
        self.epoch = 0
        self.position = 0

    def __len__(self):
        return 4

    def __iter__(self):
        self.epoch += 1
        yield from random.Random(self.epoch).sample(range(99), 4)
        self.epoch += 1

    def state_dict(self):
        return vars(self)

    def load_state_dict(self, state):
        vars(self).update(state)


class Positioned(EpochCounter):
    def __iter__(self):
        while self.position < 4:
            self.position += 1
            yield self.epoch, self.position
        self.position = 0
        self.epoch += 1


class Seeding(Positioned):
    """Draws a seed when an iteration begins, as a DataLoader does."""

    def __iter__(self):
        torch.rand(1)
        return super().__iter__()


class BatchCounter(EpochCounter):
    """Has a state that looks like a position, but is none."""

    def __iter__(self):
        for batch in range(4):
            self.position += 1
            yield batch


def each_epoch(wrap):
    return lambda loader: (wrap(loader) for _ in count())


def slices(loader):
    endless = (batch for _ in count() for batch in loader)
    return (islice(endless, 5) for _ in count())


def after_a_look(loader, wrap):
    idle = iter(loader)
    next(idle)
    return (wrap(loader) for _ in count() if idle)


LOADERS = {
    "shared": lambda: for_training(shuffled()),
    "resumable": lambda: hvd.resumable(shuffled(generator=torch.Generator().manual_seed(1))),
    "workers": lambda: hvd.share_batches(shuffled(**KEPT)),
    "stream": lambda: hvd.share_batches(DataLoader(Counting(), 3)),
    "scaling": lambda: hvd.share_batches(shuffled(Scaling)),
}
CUSTOM = {
    "skipping": lambda: hvd.share_batches(shuffled(Skipping)),
    "epoch": EpochCounter,
    "position": Positioned,
    "seeding": Seeding,
}
WRAPPERS = {
    "bare": each_epoch(lambda loader: loader),
    "tqdm": each_epoch(lambda loader: tqdm(loader, disable=True)),
    "enumerate": each_epoch(enumerate),
    "prefetch": each_epoch(lambda loader: pairwise(chain(loader, [None]))),
    "filter": each_epoch(lambda loader: islice(chain(loader, loader), 0, None, 2)),
    "slices": slices,
    "look": lambda loader: after_a_look(loader, chain),
    "eager": lambda loader: after_a_look(loader, iter),
}


def attempt(folder, build, wrapper, stop=None, *, is_given=True):
    """Run 3 epochs, or commit and return after `stop` batches."""
    sources._loaders.clear()  # as in a new process
    seed(0)
    loader = build()
    validation = hvd.share_batches(DataLoader(torch.utils.data.Subset(Augmented(), range(3)), 3))
    epochs = WRAPPERS[wrapper](loader)
    state = hvd.State(folder, epoch=0, seen=[], **({"loader": loader} if is_given else {}))
    state.restore()
    while state.epoch < 3:
        for batch in state.iterate(next(epochs)):
            step = [batch, torch.rand(1), *validation]
            state.seen.append(json.dumps(step, default=torch.Tensor.tolist))
            if len(state.seen) == stop:
                return state.commit()
        state.epoch += 1
    return state.seen


def check_resuming(folder, build, wrapper, stops=(1, 4, 5, 7), **options):
    expected = attempt(folder / "whole", build, wrapper, **options)
    for stop in stops:
        attempt(folder / "parts", build, wrapper, stop, **options)
    assert attempt(folder / "parts", build, wrapper, **options) == expected
