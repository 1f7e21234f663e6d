"""`State.loop` with augmented samples, a scheduler and variables, after a crash in mid-epoch."""

import contextlib

import torch
from _common import report
from _loops import Rows, begin, train_step, weights
from torch.utils.data import DataLoader

from mpidl.torch import State, use_all_ranks


def attempt(crash):
    model, optimizer = begin()
    loader = use_all_ranks(model, optimizer, DataLoader(Rows(0.5), 4, shuffle=True))
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)
    state = State("run", model=model, optimizer=optimizer, scheduler=scheduler)
    losses = []
    for epoch in state.loop(range(3), variables=lambda: losses, every_steps=4):
        for index, x in state.enumerate(loader):
            if (epoch, index) == crash:
                raise InterruptedError
            losses.append(train_step(model, optimizer, x))
        scheduler.step()
    report(losses=losses, weights=weights(model))


with contextlib.suppress(InterruptedError):
    attempt((1, 3))
attempt(None)
