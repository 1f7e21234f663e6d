"""Fixtures that initialize `torch.distributed` with the mpidl backend and with gloo."""

import pytest

from tests.support.pytorch.process_group import world  # noqa: F401


@pytest.fixture(scope="module")
def gloo(world):
    """Return a gloo group of all ranks, the reference for every result."""
    import torch.distributed as c10d

    return c10d.new_group(backend="gloo")
