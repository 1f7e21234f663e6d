"""Which release reads which file, and what the present one does with others."""

from __future__ import annotations

import hashlib
import json
from pathlib import Path

import msgspec
import numpy as np
import pytest

from mpidl import checkpoint
from mpidl.checkpoint.stores import node_memory
from mpidl.cli.main import main
from mpidl.cluster.records import Submission, load_records, save_script
from mpidl.collectives.dispatch import TABLE_VERSION, load_table
from mpidl.comm.fault import flight
from mpidl.data.loading.sampler import sample_numbers
from mpidl.data.schema import manifest
from mpidl.data.storage.described.origins_file import load_origins, with_origins
from mpidl.data.writing.records import RECORD_VERSION
from mpidl.errors import DataError
from mpidl.inference.results.journal import JOURNAL_VERSION
from mpidl.migrations import STEPS
from mpidl.migrations.opening import FORMATS
from mpidl.migrations.parameters_1 import rename
from mpidl.migrations.recovery.first_release import PhiloxSampler
from mpidl.migrations.stamps import STAMP_VERSION
from mpidl.security.sealing.format import MAGIC
from tests.support.raising import raises


def test_each_released_version_leads_to_the_present_one() -> None:
    current = {
        "data set": manifest.VERSION,
        "checkpoint": checkpoint.VERSION,
        "sealed file": int(MAGIC[-1:]),
        "tuning table": TABLE_VERSION,
        "node snapshot": int(node_memory.MAGIC[-1:]),
        "journal": JOURNAL_VERSION,
        "launch record": STAMP_VERSION,
        "sample origins": STAMP_VERSION,
        "file event": STAMP_VERSION,
        "job record": STAMP_VERSION,
        "writer record": RECORD_VERSION,
        "run outcome": STAMP_VERSION,
        "flight record": int(flight.MAGIC[-1:]),
        "flight file": int(flight.NODE_MAGIC[-1:]),
    }
    assert current.keys() == FORMATS.keys() - {"loop state", "rank state"}
    for kind, version in current.items():
        versions = list(FORMATS[kind].versions)
        assert versions[-1] == version and versions == sorted(versions)
        if kind == "data set":
            del versions[versions.index(manifest.FIRST_UNMIGRATED) : -1]  # read without a migration
        elif kind in ("writer record", "node snapshot"):
            del versions[:-1]
        assert [(kind, one) for one in versions[:-1]] == [key for key in STEPS if key[0] == kind]


def test_the_formats_of_pytorch_loops_are_listed() -> None:
    pytest.importorskip("torch")
    from mpidl.torch.resume.files import VERSION
    from mpidl.torch.trainers.checkpoints import RANK_STATE_VERSION

    assert max(FORMATS["loop state"].versions) == VERSION
    assert max(FORMATS["rank state"].versions) == RANK_STATE_VERSION


def test_the_next_version_of_manifests_names_its_release() -> None:
    """0.2.0 refuses manifests with names that it does not know: version 3 cannot get one."""
    assert manifest.VERSION == 3 or "release" in manifest.Manifest.__struct_fields__


@pytest.mark.parametrize(
    ("head", "what", "remedy"),
    [
        ({"version": 99, "release": "9.9.0"}, "mpidl 9.9.0", "mpidl 9.9"),
        ({"version": 99}, "newer", "install"),
        ({"version": 2}, "no release", "again"),
        ({"version": "3"}, "version '3'", "again"),
        ({}, "version None", "again"),
    ],
)
def test_other_versions_are_named(head: dict[str, object], what: str, remedy: str) -> None:
    raw = json.dumps({"format": manifest.FORMAT} | head).encode()
    with pytest.raises(DataError) as caught:
        manifest.parse_manifest(raw, Path("a"))
    assert what in caught.value.what and remedy in caught.value.remedy


def test_a_tuning_table_of_a_later_release_is_left_aside(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "tune.json"
    path.write_text('{"version": 9, "release": "0.9.0", "all_reduce": {}}')
    assert load_table(path) == {}
    err = capsys.readouterr().err
    assert all(term in err for term in (str(path), "version 9", "mpidl 0.9.0"))


@pytest.mark.parametrize("stamp", [None, {"format": 2, "version": "9.0.0"}])
def test_origins_without_a_version_open_and_newer_ones_do_not(stamp, tmp_path):
    np.savez(tmp_path / "a.npz", x=np.ones((4, 2)))
    assert main(["shard", f"{tmp_path}/a.npz", "--out", f"{tmp_path}/data"]) == 0
    path = tmp_path / "data/origins.bin"
    content = msgspec.msgpack.decode(path.read_bytes())
    assert content.pop("mpidl")["format"] == 1
    path.write_bytes(msgspec.msgpack.encode(content | ({"mpidl": stamp} if stamp else {})))
    digest = hashlib.sha256(path.read_bytes()).hexdigest()
    stored = with_origins(manifest.load_manifest(path.parent), digest)
    if stamp is None:
        assert load_origins(path.parent, stored).numbers.length == 4
    else:
        with raises(DataError, file=path, match="mpidl 9"):
            load_origins(path.parent, stored)


def test_job_records_without_a_version_open_and_newer_ones_are_named(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("MPIDL_JOBS", str(tmp_path))
    save_script(Submission("a", "slurm", "a.py", (), 0, ".", f"{tmp_path}/a.sh", 0.0), "")
    content = json.loads((tmp_path / "a.json").read_text())
    assert content.pop("mpidl")["format"] == 1
    (tmp_path / "b.json").write_text(json.dumps(content | {"name": "b"}))
    (tmp_path / "c.json").write_text(json.dumps({"mpidl": {"format": 2, "version": "9.0.0"}}))
    assert [record.name for record in load_records()] == ["b", "a"]
    assert "mpidl 9" in capsys.readouterr().err


def test_parameters_have_the_names_of_their_layers() -> None:
    names = {
        "res1.body.conv2.weight": "residual1.body.conv2d2.weight",
        "seq1.res1.body.spectral1.weight": "sequential1.residual1.body.spectral_conv1.weight",
        "recompute1.res1.attention1.qkv.weight": (
            "recompute1.residual1.self_attention1.qkv.weight"
        ),
        "conv1d1.weight": "conv1d1.weight",
        "embedding1.positions": "embedding1.positions",
        "positions1.weight": "positional_embedding1.weight",
        "conv2d1.weight": "conv2d1.weight",
        "residual1.body.dense1.bias": "residual1.body.dense1.bias",
    }
    assert {name: rename(name) for name in names} == names
    assert all(rename(name) == name for name in names.values())


@pytest.mark.parametrize("ranks", [1, 2])
def test_the_order_of_samples_is_that_of_0_1_0(ranks: int) -> None:
    """The first steps of an epoch as that release drew them."""
    drawn = {
        None: [[2, 21, 36, 44], [1, 15, 29, 38], [9, 18, 30, 48]],
        3: [[11, 21, 34, 38], [4, 13, 29, 43], [5, 12, 30, 44]],
    }
    for window, steps in drawn.items():
        found: list[list[int]] = [[] for _ in range(3)]
        for rank in range(ranks):
            sampler = PhiloxSampler(50, 4, rank, ranks, seed=7, window=window)
            rows = [
                sample_numbers(one.pieces, np.asarray(step)).tolist()
                for one in sampler.windows(2, 2)
                for step in one.rows
            ]
            found = [before + more for before, more in zip(found, rows, strict=False)]
        assert found == steps
