"""Keys for tests of encrypted files."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from mpidl.security.sealing import keys as sealing_keys
from mpidl.storage.sealed import require
from tests.unit.security.sealing.identities import make_identity


@pytest.fixture
def keys(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """The folder of alice and bob, whose keys this process has."""
    folder = tmp_path / "keys"
    make_identity(folder, "alice")
    make_identity(folder, "bob")
    monkeypatch.setenv("MPIDL_KEYS", str(folder))
    monkeypatch.setenv("MPIDL_SITE", str(tmp_path / "no site"))
    sealing_keys.forget()
    yield folder
    sealing_keys.forget()
    require(False)
