"""The array module for tests of process groups on a device."""

import pytest

from mpidl.base.accelerator import gpus
from mpidl.base.accelerator.array import tensor_module
from mpidl.comm.device import nccl
from tests.gpu import mock_torch

torch = pytest.importorskip("torch")


@pytest.fixture
def xp(context, monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    monkeypatch.setattr(nccl, "_communicators", {})
    return tensor_module(gpus.select_gpu(context.rank) if mock_torch.mode else torch.device("cpu"))
