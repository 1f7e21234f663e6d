"""Data sets that are both sealed and signed."""

from __future__ import annotations

from pathlib import Path

import pytest

from mpidl.comm.context import init
from mpidl.data.admission import open_signed
from mpidl.data.schema.manifest import NAME
from mpidl.errors import SecurityError
from mpidl.security.sealing.files import seal_file
from mpidl.security.sealing.keys import envelope_for
from mpidl.security.signing.files import sign
from mpidl.security.signing.signer import load_signer
from mpidl.storage.reading import read_bytes, unseal_bytes
from mpidl.storage.sealed import require
from mpidl.storage.settings import SecurityConfig
from tests.support.jobs.small_run import blobs, write
from tests.support.raising import raises
from tests.unit.security.certified import new_ec, write_key

pytestmark = pytest.mark.ci


def seal(folder: Path) -> None:
    for path in (*folder.glob("*.h5"), folder / NAME):
        seal_file(path, path, envelope_for(["alice"]))


@pytest.mark.parametrize("sealed_first", [True, False])
def test_signed_before_or_after_it_was_sealed(
    keys: Path, tmp_path: Path, sealed_first: bool
) -> None:
    """But no manifest of another data set, though it is sealed for the same people."""
    signer = load_signer(str(write_key(tmp_path / "k.pem", new_ec())))
    strict = SecurityConfig(require_signatures=True, trusted=(str(tmp_path / "k.pub"),))
    data, other = tmp_path / "data", tmp_path / "other"
    for folder in (data, other):
        write(folder, blobs(30, len(folder.name)), 3)
        if sealed_first:
            seal(folder)
        sign(folder, signer)
        if not sealed_first:
            seal(folder)
    with open_signed(data, init(), strict, driver="posix") as reader:
        assert len(reader.read([(0, 11)])["image"]) == 11
    (data / NAME).write_bytes((other / NAME).read_bytes())
    with raises(SecurityError, match="changed", file=data / NAME):
        open_signed(data, init(), strict, driver="posix")


def test_a_file_is_what_was_read_whoever_replaces_it(keys: Path, tmp_path: Path) -> None:
    """Nothing looks at the path again once its bytes are here."""
    path = tmp_path / "a"
    path.write_bytes(b"secret" * 10_000)
    seal_file(path, path, envelope_for(["alice"]))
    stored = path.read_bytes()
    path.write_bytes(b"plain")
    assert unseal_bytes(stored, path) == b"secret" * 10_000
    require(True)
    with raises(SecurityError, match="not sealed", file=path):
        read_bytes(path)
