"""Fixtures for custom PyTorch loops on several ranks."""

from __future__ import annotations

import shutil
import tempfile
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("torch")
import mpidl.torch as hvd


@pytest.fixture(scope="module", autouse=True)
def world() -> Any:
    hvd.init()
    yield
    hvd.shutdown()  # otherwise a later `init(joinable=True)` would have no effect


@pytest.fixture
def shared_folder(context: Any) -> Any:
    made = Path(context.on_root(tempfile.mkdtemp, "making a folder", str))
    yield made
    context.barrier()
    if context.is_root:
        shutil.rmtree(made)
