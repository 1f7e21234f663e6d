"""A script skips its finished batches itself, and continues after rolling back a bad batch."""

import os
from unittest import mock

from _common import report
from _loops import Rows, begin, train_step, weights
from torch.utils.data import DataLoader

from mpidl.torch import State, use_all_ranks


def attempt(stop):
    model, optimizer = begin()
    loader = use_all_ranks(model, optimizer, DataLoader(Rows(0.5), 4))
    state = State("run", model=model, optimizer=optimizer, loader=loader, done=0)
    state.restore()
    losses = []
    for index, x in enumerate(loader):
        if index < state.done:
            continue
        losses.append(train_step(model, optimizer, x))
        state.done = index + 1
        if index == stop:
            state.commit()
            break
        if index == 3:
            state.restore()
    return losses + weights(model)


with mock.patch.dict(os.environ, MPIDL_COMPAT="0.4.0"):
    report(first=attempt(1), second=attempt(None))
