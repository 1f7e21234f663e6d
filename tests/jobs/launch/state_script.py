"""A DDP script with `State`, which it stops and resumes in one process, without starting MPI."""

import signal
import sys

import pytest
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler

from mpidl.errors import CheckpointError
from mpidl.fleet.stopping import Stops, stops
from mpidl.torch import State, resumable


def train(folder, stop_at=None):
    torch.manual_seed(0)
    rows = torch.randn(24, 512)
    net = torch.nn.Sequential(torch.nn.Dropout(0.2), torch.nn.Linear(512, 512))
    model = torch.nn.parallel.DistributedDataParallel(net)
    adam = torch.optim.Adam(model.parameters())
    loader = resumable(DataLoader(rows, 4, sampler=DistributedSampler(rows)))
    torch.manual_seed(dist.get_rank())
    state = State(folder, model=model, adam=adam)
    for epoch in state.loop(range(2), every_steps=2):
        loader.sampler.set_epoch(epoch)
        for index, x in state.enumerate(loader):
            adam.zero_grad()
            model(x).square().mean().backward()
            adam.step()
            if (epoch, index) == stop_at and dist.get_rank() == 1:
                signal.raise_signal(signal.SIGUSR1)
    return state, net[1].weight


dist.init_process_group("gloo")
_, expected = train("whole")
try:
    train("parts", (1, 0))
    raise AssertionError("the loop did not stop")
except SystemExit:
    vars(stops).update(vars(Stops()))
state, actual = train("parts")
assert torch.equal(actual, expected)
bad = State("bad", value=0)
bad.value = object() if dist.get_rank() else 0
with pytest.raises(CheckpointError):
    bad.commit()
unfinished = State("left", weight=actual).loop(range(9), every_steps=1)
next(unfinished)
next(unfinished)
dist.destroy_process_group()
assert state.commit().is_file() and "mpi4py.MPI" not in sys.modules
next(unfinished)  # the process ends during this background write
print("all-equal")
