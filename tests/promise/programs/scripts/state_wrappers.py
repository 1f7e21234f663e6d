"""`State.iterate` resumes through a progress bar, a generator and a loader with a state."""

from _common import report
from _loops import Rows, begin, train_step, weights
from torch.utils.data import DataLoader
from tqdm import tqdm

from mpidl.torch import State, use_all_ranks


class Scaled(DataLoader):
    epoch = 1

    def __iter__(self):
        yield from (x / self.epoch for x in super().__iter__())
        self.epoch += 1

    def state_dict(self):
        return {"epoch": self.epoch}

    def load_state_dict(self, state):
        self.epoch = state["epoch"]


def doubled(loader):
    for x in loader:
        yield 2 * x


def attempt(kind, stop):
    model, optimizer = begin()
    loader = DataLoader(Rows(), 4) if kind in ("tqdm", "generator") else Scaled(Rows(), 4)
    if kind != "unshared":
        loader = use_all_ranks(model, optimizer, loader)
    state = State(kind, model=model, optimizer=optimizer, loader=loader, epoch=0, losses=[])
    state.restore()
    while state.epoch < 2:
        wrappers = {"tqdm": tqdm(loader, disable=True), "generator": doubled(loader)}
        for x in state.iterate(wrappers.get(kind, loader)):
            state.losses.append(train_step(model, optimizer, x))
            if len(state.losses) == stop:
                return state.commit().name
        state.epoch += 1
    return state.losses + weights(model)


KINDS = "tqdm", "generator", "subclass", "unshared"
report(**{kind: [attempt(kind, 8), attempt(kind, None)] for kind in KINDS})
