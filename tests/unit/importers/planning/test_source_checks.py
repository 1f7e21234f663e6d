"""An index of mpidl's own shards keeps their checksums, and so do `sign` and `verify`."""

import json
import re
from pathlib import Path

import h5py
import numpy as np
import pytest

from mpidl.cli.main import main
from mpidl.data import Reader, ShardWriter
from mpidl.errors import DataError
from tests.support.data.damage import zero_values
from tests.support.data.simulations import find_selections, read_dataset
from tests.support.raising import raises
from tests.support.security.keys import keys  # noqa: F401
from tests.unit.security.certified import new_ec, write_key

PAIRS = "--feature u --label u --frames 1 --ahead 1"
SHARD = Path("flow/shard-00001.h5")


@pytest.fixture(autouse=True, params=["direct", pytest.param("journal", marks=pytest.mark.ci)])
def flow(request, tmp_path, monkeypatch):
    """Write three shards with the steps 1 to 4, 5 to 8 and 9 to 12."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("mpidl.data.writing.choice.DIRECT_BYTES", 1)
    for time in np.arange(1.0, 13).reshape(3, 4):
        with ShardWriter("flow", append=True, direct=request.param == "direct") as writer:
            writer.describe(axes={"u": "x"}, others="time")
            writer.append(u=np.outer(time, np.ones(2000)), time=time)


def index(arguments):
    return main(f"index {arguments} --out view --overwrite".split())


@pytest.mark.parametrize("eager_bytes", [0, 1 << 20])
@pytest.mark.parametrize(
    "arguments", [f"flow {PAIRS}", "flow --isel x=::2", f"{SHARD} --feature u"]
)
def test_later_damage_raises(arguments, eager_bytes, monkeypatch):
    monkeypatch.setattr("mpidl.data.storage.reader.EAGER_BYTES", eager_bytes)
    assert index(arguments) == 0
    assert read_dataset("view")[1].shards[0].holds_index and not [*Path("view").glob("index-*")]
    zero_values(SHARD, "u")
    with raises(DataError, file=str(SHARD.absolute())):
        read_dataset("view")


def test_a_touched_shard_stays_valid_unless_it_has_changed():
    assert index("flow") == 0
    SHARD.touch()
    with Reader("view", verify=False) as reader:
        assert reader.read([(4, 5)])["u"].min() == 5
    zero_values(SHARD, "u")
    with raises(DataError, match="damaged"):
        Reader("view", verify=False)


@pytest.mark.parametrize("selection", ["", "--isel x=::2"])
@pytest.mark.parametrize("part", ["u", "time", "header"])
def test_the_error_shows_how_to_omit_a_damaged_shard(part, selection, capsys):
    if part == "header":
        SHARD.write_bytes(bytes(512) + SHARD.read_bytes()[512:])
    else:
        zero_values(SHARD, part)
    assert index(f"flow {PAIRS}") != 0
    messages = capsys.readouterr().err
    assert re.search(f"{SHARD}:? does not match", messages)
    assert index(f"flow {PAIRS} {selection} {find_selections(messages)}") == 0
    assert "warning" not in capsys.readouterr().err
    assert read_dataset("view")[0]["u"][:, 0].tolist() == [2, 3, 4, 10, 11, 12]


def test_a_damaged_shard_is_not_copied_as_a_plain_file(capsys):
    line = f"shard {SHARD} --feature u --out copy --overwrite".split()
    assert main(line) == 0
    zero_values(SHARD, "u")
    assert main(line) != 0 and "does not match" in capsys.readouterr().err
    Path("edited.h5").write_bytes(SHARD.read_bytes())
    assert main([line[0], "edited.h5", *line[2:]]) == 0


def test_an_edited_shard_is_accepted_and_protected(capsys, monkeypatch):
    monkeypatch.setattr("mpidl.data.storage.reader.EAGER_BYTES", 0)
    with h5py.File(SHARD, "r+") as file:
        file["u"][0] = -1
        file["new"] = file["time"][:][::-1]
        del file["time"]
        file.move("new", "time")
    assert index(f"flow {PAIRS}") != 0
    assert "--isel sample=:4,8:" in capsys.readouterr().err
    assert index(f"flow {PAIRS} --accept-changes") == 0
    assert read_dataset("view")[0]["u"][2:8, 0].tolist() == [4, 8, 7, 6, -1, 9]
    zero_values(SHARD, "u")
    with raises(DataError, file=str(SHARD.absolute())):
        read_dataset("view")


@pytest.mark.ci
def test_sign_and_verify_report_damage(capsys):
    key = write_key(Path("key.pem").absolute(), new_ec())
    for damaged in [], [str(SHARD)]:
        for line in f"sign flow --identity {key}", "verify flow --trusted key.pub":
            assert main([*line.split(), "--json"]) == bool(damaged)
            out, err = capsys.readouterr()
            assert json.loads(out)["damaged"] == damaged and ("warning" in err) == bool(damaged)
        zero_values(SHARD, "u")


@pytest.mark.ci
def test_sign_and_verify_need_no_key_for_encrypted_shards(keys, monkeypatch):
    key = write_key(Path("key.pem").absolute(), new_ec())
    assert main(["seal", "flow", "--for=alice"]) == index("flow") == 0
    assert main(["unseal", "view", "--out", "plain"]) == 0
    monkeypatch.setattr("mpidl.data.storage.reader.EAGER_BYTES", 0)
    assert read_dataset("view")[0]["u"].max() == 12
    monkeypatch.setattr("mpidl.data.storage.shard_checks.find_shard_damage", None)
    monkeypatch.setattr("mpidl.data.storage.verification.find_shard_damage", None)
    for folder in "flow", "plain":
        assert main(["sign", folder, "--identity", str(key)]) == 0
        assert main(["verify", folder, "--trusted", "key.pub"]) == 0
