"""Size limits of a dataset's descriptions, and the files that its signature covers indirectly."""

import json
import os
import tracemalloc
from pathlib import Path

import h5py
import msgspec
import numpy as np
import pytest

from mpidl.cli.main import main
from mpidl.data.admission import open_signed
from mpidl.data.schema.description import SampleBlocks
from mpidl.data.schema.manifest import load_manifest
from mpidl.data.schema.origins import SampleOrigins
from mpidl.data.schema.sequences import IntSequence, PackedArray
from mpidl.data.storage.described.origins_file import load_origins
from mpidl.errors import DataError, SecurityError
from mpidl.security.signing.files import sign
from mpidl.security.signing.signer import load_signer
from mpidl.storage.settings import SecurityConfig
from tests.support.raising import raises
from tests.unit.security.certified import new_ec, write_key

pytestmark = pytest.mark.ci

DATA = Path("data")


@pytest.fixture(autouse=True)
def _signed_index(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with h5py.File("raw.h5", "w") as file:
        for number in range(6):
            file[f"s{number}/x"] = np.arange(4.0) + number
            file[f"s{number}/y"] = number % 2
    fields = ["--feature=*/x", "--label=*/y"]
    assert main(["index", "raw.h5", *fields, "--checksum", "--out=data"]) == 0
    sign(DATA, load_signer(str(write_key(tmp_path / "k.pem", new_ec()))))


def check_cheap_rejection(name):
    tracemalloc.start()
    try:
        with raises(DataError, file=DATA / name):
            load_origins(DATA, load_manifest(DATA))
        assert tracemalloc.get_traced_memory()[1] < 8 << 20
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(
    ("name", "size"),
    [("manifest.json", 1 << 31), ("origins.bin", 1 << 33), ("origins.bin", 1 << 25)],
)
def test_a_file_that_has_grown_is_not_loaded(name, size):
    os.truncate(DATA / name, size)
    check_cheap_rejection(name)
    (DATA / name).unlink()


def test_claimed_blocks_are_not_expanded():
    tree = json.loads((DATA / "manifest.json").read_text())
    files, rows = (IntSequence(((value, 60_000_000, 0, 1, 0),)) for value in (0, 1))
    blocks = SampleBlocks((tree["shards"][0]["file"],), files, rows)
    tree["table"]["blocks"][0] = msgspec.to_builtins(blocks)
    tree["shards"][0]["bytes"] = 1 << 30
    (DATA / "manifest.json").write_text(json.dumps(tree))
    check_cheap_rejection("manifest.json")
    with pytest.raises(ValueError, match="too many"):
        SampleOrigins(blocks, IntSequence.of(range(6)))
    with raises(DataError, match="at most"):
        PackedArray("|S99999", 1 << 20, b"")


def test_a_signature_covers_the_origins():
    strict = SecurityConfig(require_signatures=True, trusted=("k.pub",))
    open_signed(DATA, None, strict).close()
    (DATA / "origins.bin").write_text("other")
    with raises(DataError, file=DATA / "origins.bin"):
        open_signed(DATA, None, strict)
    (DATA / "origins.bin").unlink()
    with raises(SecurityError, file=DATA / "origins.bin"):
        open_signed(DATA, None, strict)


def test_verify_compares_the_original_files(capsys):
    assert main(["verify", "data", "--trusted=k.pub"]) == 0
    with h5py.File("raw.h5", "r+") as file:
        file["s0/x"][0] = 9
    capsys.readouterr()
    assert main(["verify", "data", "--trusted=k.pub"]) == 1
    assert "raw.h5" in capsys.readouterr().err
