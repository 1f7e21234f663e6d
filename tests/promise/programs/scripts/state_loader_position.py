"""Without `State.iterate`, a loader continues after a restart, and is rewound by a rollback."""

from _common import report
from _loops import Rows, begin, train_step, weights
from torch.utils.data import DataLoader

from mpidl.torch import State, resumable, use_all_ranks


def attempt(kind, stop):
    model, optimizer = begin()
    loader = DataLoader(Rows(0.5), 4, shuffle=True)
    loader = use_all_ranks(model, optimizer, loader) if kind == "shared" else resumable(loader)
    state = State(kind, model=model, optimizer=optimizer, loader=loader)
    state.restore()
    losses = []
    for x in loader:
        losses.append(train_step(model, optimizer, x))
        if len(losses) == stop:
            state.commit()
            break
        if len(losses) == 3:
            state.restore()
    return losses + weights(model)


report(**{kind: [attempt(kind, 2), attempt(kind, None)] for kind in ("shared", "resumable")})
