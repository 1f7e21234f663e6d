"""Fixtures that initialize `torch.distributed` with the mpidl backend and with gloo."""

import os
from unittest import mock

import pytest


@pytest.fixture(scope="module")
def world():
    """Initialize the default group as a script does, and restore the process afterward."""
    c10d = pytest.importorskip("torch.distributed")
    import mpidl.torch as hvd

    with mock.patch.dict(os.environ, GLOO_SOCKET_IFNAME="lo"):
        c10d.init_process_group("mpidl")
        yield c10d.group.WORLD
        c10d.barrier()
        c10d.destroy_process_group()
        hvd.shutdown()


@pytest.fixture(scope="module")
def gloo(world):
    """Return a gloo group of all ranks, the reference for every result."""
    import torch.distributed as c10d

    return c10d.new_group(backend="gloo")
