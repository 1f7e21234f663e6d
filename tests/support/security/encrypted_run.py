"""The folder of a run with encrypted checkpoints."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from mpidl.security.sealing import keys as sealing_keys
from tests.unit.security.sealing.identities import make_identity


@pytest.fixture
def folder(context: Any, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A folder that all ranks see, with keys of alice."""
    made = Path(context.on_root(tempfile.mkdtemp, "making a folder", str))
    context.on_root(lambda: bool(make_identity(made / "keys", "alice")), "making keys")
    sealing_keys.use(made / "keys")
    monkeypatch.setenv("MPIDL_SITE", str(made / "no site"))
    yield made
    sealing_keys.forget()
    context.barrier()
    context.on_root(lambda: shutil.rmtree(made), "cleaning up")
