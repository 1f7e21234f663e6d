"""The descriptions and guards of `ShardWriter`, and the commands that take its datasets."""

import errno
import hashlib
import os
import shutil
import sys
from pathlib import Path

import numpy as np
import pytest

import mpidl
from mpidl.base.files import folders
from mpidl.cli.main import main
from mpidl.data import Reader, ShardWriter
from mpidl.data.prepare.writer import SplitWriter, WriteOptions, write_dataset
from mpidl.data.sources.source import Source
from mpidl.data.storage.arrays.hash_tree import hash_blocks
from mpidl.data.writing import ledger, spool
from mpidl.errors import DataError, MpidlError, SecurityError
from mpidl.storage import Operation, open_output, read_bytes, temporary_file, write_output
from mpidl.storage.contents import read_protection
from tests.support.data.simulations import read_dataset
from tests.support.raising import raises
from tests.support.security.keys import keys  # noqa: F401
from tests.unit.security.certified import new_ec, write_key

SET = Path("set")
X = np.arange(12.0).reshape(4, 3)
STATE = np.random.default_rng(0).normal(size=(20, 3, 8, 12)) + np.array([0, 0, 1e3])[:, None, None]
DESCRIPTION = {
    "axes": dict.fromkeys(["before", "after"], ("variable", "y", "x")),
    "coordinates": {
        "variable": ["u", "v", "é"],
        "x": np.arange(12) / 2,
        "area": (("y", "x"), STATE[0, 0]),
    },
    "units": {"after": "Pa", "x": "m"},
    "others": ["run", "time"],
}


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with Operation():
        yield


def write(x=X, **options):
    with ShardWriter(SET, **options) as writer:
        writer.append(x=x)


def write_fields(**changes):
    run, time = np.divmod(np.arange(20), 5)
    with ShardWriter(SET, labels="after", append=True) as writer:
        writer.describe(**DESCRIPTION | changes)
        for rows in (slice(7), slice(7, None)):
            writer.append(before=STATE[rows], after=2 * STATE[rows], run=run[rows], time=time[rows])
            writer.commit()


def fail(*arguments):
    raise OSError(errno.EDQUOT, "Disk quota exceeded")


@pytest.mark.ci
def test_xarray_shows_the_description():
    xarray = pytest.importorskip("xarray")
    write_fields()
    shards = [xarray.load_dataset(path, engine="h5netcdf") for path in sorted(SET.glob("*.h5"))]
    expected = xarray.DataArray(
        2 * STATE, DESCRIPTION["coordinates"], ("sample", "variable", "y", "x")
    )
    xarray.testing.assert_equal(xarray.concat([s.after for s in shards], "sample"), expected)
    assert (shards[0].after.units, shards[0].x.units) == ("Pa", "m")


@pytest.mark.parametrize(
    ("option", "value"),
    [
        ("axes", {"before": ("y", "x")}),
        ("axes", {"before": ("variable", "y", "x"), "after": ("y", "variable_", "z")}),
        ("axes", {"before": ("variable", "y", "x"), "after": ("run", "y", "x")}),
        ("coordinates", {"x": np.arange(6)}),
        ("coordinates", {"x": np.arange(12), "z": [1]}),
        ("units", {"aftre": "K"}),
        ("others", "after"),
    ],
)
def test_an_invalid_description_is_named(option, value):
    with raises(DataError, option=option):
        write_fields(**{option: value})
    assert not any(Path().iterdir())


def test_leading_channels_and_discarded_samples_are_reported(capfd, monkeypatch):
    monkeypatch.setattr(spool, "SHARD_BYTES", 2 * STATE[:7].nbytes)  # some samples are in shards
    with pytest.raises(SystemExit), ShardWriter(SET) as writer:
        writer.append(x=STATE, y=STATE)
        sys.exit(0)
    messages = capfd.readouterr().err
    assert messages.count("describe(axes=") == 1 and " 20 uncommitted" in messages


@pytest.mark.ci
@pytest.mark.parametrize("command", ["shard", "index"])
def test_a_dataset_is_split_by_trajectory(command):
    write_fields()
    split = [command, "set", "--split=0.75,0.25", "--group=run"]
    assert main([*split, "--out=a"]) == 0
    test, manifest = read_dataset("a/test")
    assert any((test["before"] == run).all() for run in np.split(STATE, 4))
    assert (manifest.fields["after"].role, manifest.fields["after"].units) == ("label", "Pa")
    assert manifest.fields["before"].axis_names == ("channel", "y", "x")
    forecast = [
        "--feature=before",
        "--label=before",
        "--frames=2",
        "--ahead=1",
        "--read=run=series",
    ]
    assert main([*split, *forecast, "--sel=x=0:2", "--out=b"]) == 0
    windows = read_dataset("b/test")[0]
    runs = np.split(STATE[..., :5], 4)
    (run,) = [run for run in runs if (windows["before"] == run[2:]).all()]
    assert (windows["before_past"][:, 0] == run[:3]).all()


@pytest.mark.ci
def test_a_run_follows_the_names_and_refuses_a_grown_dataset(capfd):
    xarray = pytest.importorskip("xarray")
    write_fields()
    assert main(["init", "set"]) == 0
    assert main(["train", "run.toml", "--set=train.epochs=1"]) == 0
    assert "y 8, x 12" in "".join(capfd.readouterr())
    assert main(["predict", "runs/set", "set", "--out=p.nc"]) == 0
    predicted = xarray.load_dataset("p.nc")
    assert predicted.value.dims == ("sample", "variable", "y", "x") and predicted.x[1] == 0.5
    assert predicted.source_run[-1] == 3 and abs(predicted.value - 2 * STATE).mean() < 3
    write_fields()
    assert main(["train", "run.toml", "--set=train.epochs=2", "--resume"]) != 0
    assert "model.weights" in capfd.readouterr().err


@pytest.mark.parametrize(
    "step", [(SplitWriter, "_create"), (ledger, "save_manifest"), (folders, "move")]
)
def test_finished_samples_outlast_a_failed_publication(step, monkeypatch):
    monkeypatch.setenv("MPIDL_RETRY_SECONDS", "0")
    with monkeypatch.context() as patch, pytest.raises(MpidlError) as caught:
        patch.setattr(*step, fail)
        write()
    (kept,) = Path().iterdir()
    assert kept.name in str(caught.value)
    if step[0] is ledger:
        assert main(["shard", str(kept / "shard-00000.h5"), "--out=set"]) == 0
        kept = SET
    with ShardWriter(kept, append=True):
        pass
    assert (read_dataset(kept)[0]["x"] == X).all()


def test_pages_that_a_failed_fsync_has_dropped_are_not_committed(monkeypatch):
    monkeypatch.setenv("MPIDL_RETRY_SECONDS", "60")

    def drop_pages(descriptor):
        patch.undo()
        os.pwrite(descriptor, bytes(8), 24)
        fail()

    with (
        monkeypatch.context() as patch,
        raises(DataError, match="does not hold"),
        ShardWriter(SET) as writer,
    ):
        writer.append(x=X)
        writer.commit(step=1)
        writer.append(x=X[:2])
        patch.setattr(os, "fsync", drop_pages)
        writer.commit(step=2)
    with ShardWriter(SET, append=True) as writer:
        assert writer.resume() == {"step": 1}


def test_a_kill_between_two_renames_loses_no_dataset():
    write()
    SET.rename("previous")
    write(2 * X)
    SET.rename("set-0123abcd.partial")
    Path("previous").rename("set-0123abcd.old")
    assert (read_dataset(SET)[0]["x"] == 2 * X).all() and list(Path().iterdir()) == [SET]


def decrypt(*recipients):
    write_output("secret", b"MARKED__" * 12, recipients)
    return np.frombuffer(read_bytes(Path("secret"))).reshape(4, 3)


def list_recipients(path):
    return [recipient.name for recipient in read_protection(path).recipients]


def has_plaintext():
    return any(b"MARKED" in path.read_bytes() for path in Path().rglob("*") if path.is_file())


def test_later_inputs_narrow_the_recipients(keys, monkeypatch):
    monkeypatch.setattr(spool, "SHARD_BYTES", X.nbytes)
    with ShardWriter(SET) as writer:
        writer.append(x=np.zeros((5, 3)))
        writer.append(x=X[:1])
        for recipients in (["alice", "bob"], ["bob"]):
            writer.append(x=decrypt(*recipients)[:3])
            assert not has_plaintext()
    assert all(list_recipients(path) == ["bob"] for path in SET.iterdir())
    assert (read_dataset(SET)[0]["x"][5:7] == [X[0], decrypt("bob")[0]]).all()


@pytest.mark.parametrize("is_plain", [False, True])
def test_a_stricter_input_after_a_commit_keeps_the_commits(is_plain, keys):
    with raises(SecurityError), ShardWriter(SET) as writer:
        for rows in (4, 1):
            writer.append(x=(X if is_plain else decrypt("alice", "bob"))[:rows])
            writer.commit()
        writer.append(x=decrypt("bob"))
    with raises(SecurityError):
        write(append=True)
    assert read_dataset(SET)[1].samples == 5 and not has_plaintext()


def test_other_outputs_follow_later_inputs(keys):
    with open_output("out") as file, temporary_file() as spooled:
        for target in (file, spooled):
            target.write(b"head")
            target.flush()
        for target in (file, spooled):
            decrypt("bob").tofile(target)
        assert not has_plaintext() and "memfd" in str(
            Path(f"/proc/self/fd/{spooled.fileno()}").readlink()
        )
    assert read_bytes(Path("out")) == b"head" + b"MARKED__" * 12
    assert list_recipients(Path("out")) == ["bob"]


def test_a_source_that_decrypts_late_is_not_stored_in_plaintext(keys):
    source = Source(4, lambda start, stop: {"x": (decrypt("bob") if start else X)[start:stop]})
    with raises(SecurityError):
        write_dataset(source, SET, WriteOptions(2), mpidl.init(), print)
    assert not has_plaintext()


@pytest.mark.parametrize("is_sealed", [False, True])
def test_the_site_requires_signatures(is_sealed, keys, monkeypatch):
    write()
    key = write_key(Path("key.pem").absolute(), new_ec())
    settings = f"require_signatures = true\nsign_checkpoints = true\nidentity = '{key}'\n"
    settings += f"trusted = ['{key.with_suffix('.pub')}']\n"
    settings += "require_sealed = true\nseal_for = ['bob']" * is_sealed
    Path("site.toml").write_text(f"[security]\n{settings}")
    monkeypatch.setenv("MPIDL_SECURITY", "site.toml")
    for options in ({}, {"verify": False}, {"signed": True}):
        with raises(SecurityError):
            Reader(SET, **options)
    with ShardWriter(SET, overwrite=True) as writer:
        for rows in (4, 1):
            writer.append(x=X[:rows])
            writer.commit()
        assert read_dataset(SET)[1].samples == 4
        for copy in ("killed", "changed"):
            shutil.copytree(SET, copy)
    with ShardWriter("killed", append=True):
        pass
    assert read_dataset("killed")[1].samples == 5 and main(["verify", "killed"]) == 0
    record = Path("changed/.writing/commit.bin")
    commit = ledger.load_writer_record(record, ledger.CommitRecord)
    with monkeypatch.context() as patch:
        patch.delenv("MPIDL_SECURITY")
        ledger.save_writer_record(record, commit, None)
    with raises(SecurityError), ShardWriter("changed", append=True):
        pass


@pytest.mark.parametrize("size", [156_000, 312_000])
def test_the_kernel_gives_the_digests_of_hashlib(size):
    data = np.random.default_rng(0).integers(256, size=size, dtype=np.uint8)[1:]
    blocks = np.split(data, range(4096, len(data), 4096))
    assert hash_blocks(data) == b"".join(hashlib.sha256(block).digest() for block in blocks)
