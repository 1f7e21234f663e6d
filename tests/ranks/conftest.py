"""What all tests under mpirun share."""

from collections.abc import Iterator

import pytest

from mpidl.comm import launcher
from tests.gpu import mock_torch
from tests.jobs.pool import drawing


@pytest.fixture(autouse=True, scope="session")
def _without_curves() -> Iterator[None]:
    with drawing(curves=False):
        yield


@pytest.fixture(autouse=True)
def _on_emulated_device(request: pytest.FixtureRequest) -> Iterator[None]:
    """Put the tensors of a test marked `default_device` on the emulated GPU, if it is installed."""
    if mock_torch.mode and request.node.get_closest_marker("host_only"):
        pytest.skip("does not apply to GPUs")
    if mock_torch.mode and "sparse" in request.node.nodeid:
        pytest.skip("the emulated GPU has no sparse tensors")
    if not (mock_torch.mode and request.node.get_closest_marker("default_device")):
        yield
        return
    import torch

    with torch.device("cuda", launcher.rank() % mock_torch.DEVICES) as device:
        torch.cuda.set_device(device)
        yield


@pytest.fixture
def fresh_context(context):
    """A context that is freed: a group with connected GPUs would warn later tests on the CPU."""
    selected = context.select(0)
    yield selected
    selected.comm.Free()
