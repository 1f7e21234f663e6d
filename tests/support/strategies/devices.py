"""Mock GPUs, and the transports between them."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from tests.ranks.gpus import fresh_gpus

ROUTES = {
    "nccl": {"MPIDL_NCCL": "1"},
    "aware": {"MPIDL_NCCL": "0", "MPIDL_GPU_AWARE": "1"},
    "host": {"MPIDL_NCCL": "0", "MPIDL_GPU_AWARE": "0"},
}


@pytest.fixture(autouse=True)
def _devices(context: Any) -> Iterator[None]:
    with fresh_gpus("devices=8,seed=7"):
        yield
