"""The default process group on mpidl's `torch.distributed` backend."""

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
