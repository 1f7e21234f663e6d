"""`State.iterate` with commits by hand, on a plain loader and on a shared one."""

from _common import report
from _loops import Rows, begin, train_step, weights
from torch.utils.data import DataLoader

from mpidl.torch import State, use_all_ranks


def attempt(kind, stop):
    model, optimizer = begin()
    loader = DataLoader(Rows(0.5 if kind == "plain" else 0), 4, shuffle=kind == "plain")
    if kind == "shared":
        loader = use_all_ranks(model, optimizer, loader)
    state = State(kind, model=model, optimizer=optimizer, epoch=0, losses=[])
    state.restore()
    while state.epoch < 2:
        for x in state.iterate(loader):
            state.losses.append(train_step(model, optimizer, x))
            if len(state.losses) == stop:
                return state.commit().name
        state.epoch += 1
    return state.losses + weights(model)


report(**{kind: [attempt(kind, stop) for stop in (2, 9, None)] for kind in ("plain", "shared")})
