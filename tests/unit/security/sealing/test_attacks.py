"""What an attentive reader of the storage, or a fast one, could have made use of."""

from __future__ import annotations

import errno
import os
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mpidl.data.storage import hdf5
from mpidl.errors import SecurityError
from mpidl.security.sealing.files import seal_file
from mpidl.security.sealing.format import ROOM, SEGMENT, TAG
from mpidl.security.sealing.keys import envelope_for
from mpidl.security.sealing.writer import SealedWriter
from mpidl.storage.reading import read_bytes
from mpidl.storage.sealed import require
from tests.support.raising import raises

pytestmark = pytest.mark.ci


def test_a_write_that_failed_does_not_use_up_a_nonce_twice(
    keys: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The disk is full for a moment; what is written there next is something else.

    Under one nonce, the difference of both ciphertexts would be that of the plaintexts.
    """
    writer = SealedWriter(tmp_path / "a", envelope_for(["alice"]))
    writer.start()
    random = np.random.default_rng(0)
    first, second = (random.bytes(4 * SEGMENT) for _ in range(2))
    pwrite = os.pwrite

    def full(handle: int, data: Any, offset: int) -> int:
        pwrite(handle, data, offset)  # it reached the disk all the same
        raise OSError(errno.ENOSPC, "full")

    monkeypatch.setattr(os, "pwrite", full)
    with pytest.raises(OSError, match="full"):
        writer.write(first, 0)
    monkeypatch.setattr(os, "pwrite", pwrite)
    place = slice(ROOM + SEGMENT + TAG, ROOM + 2 * SEGMENT + TAG)
    before = np.frombuffer((tmp_path / "a").read_bytes()[place], np.uint8)
    assert before.size == SEGMENT
    writer.write(second, 0)
    writer.finish()
    writer.close()
    after = np.frombuffer((tmp_path / "a").read_bytes()[place], np.uint8)
    plain = [np.frombuffer(text[SEGMENT : 2 * SEGMENT], np.uint8) for text in (first, second)]
    assert not np.array_equal(before ^ after, plain[0] ^ plain[1])
    assert read_bytes(tmp_path / "a") == second


def test_a_file_is_judged_once_it_is_open(
    keys: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Somebody puts a plain file in place of the sealed one just before it is opened."""
    path = tmp_path / "a.h5"
    with hdf5.open_file(path, "w") as file:
        file["x"] = np.arange(3)
    plain = path.read_bytes()
    seal_file(path, path, envelope_for(["alice"]))
    require(True)
    with hdf5.open_file(path) as file:
        assert file["x"][2] == 2
    opened = hdf5.h5py.File

    def late(name: Any, *args: Any, **options: Any) -> Any:
        path.write_bytes(plain)
        return opened(name, *args, **options)

    monkeypatch.setattr(hdf5.h5py, "File", late)
    with raises(SecurityError, match="not sealed", file=path):
        hdf5.open_file(path)


def test_what_cannot_be_reduced_in_secret_is_refused() -> None:
    from mpidl.comm import mpi
    from mpidl.security.channel.comm import SecureComm

    ranks = object.__new__(SecureComm)
    with raises(SecurityError, match="Allreduce", setting="security.channel"):
        ranks.Allreduce(np.ones(1), np.ones(1), mpi.load().PROD)
