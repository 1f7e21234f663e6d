"""`mpidl seal`, `unseal`, `rewrap`; and shard, train and predict on sealed files."""

from __future__ import annotations

import re
from pathlib import Path

import numpy as np
import pytest

from mpidl.comm.context import init
from mpidl.data.admission import open_signed
from mpidl.data.storage.hdf5 import open_file
from mpidl.security.sealing import keys as sealing_keys
from mpidl.security.sealing.format import ROOM
from mpidl.storage.sealed import is_sealed
from mpidl.storage.settings import SecurityConfig
from tests.support.commands import CONFIG, Run, series
from tests.support.commands import mpidl as mpidl
from tests.support.security.keys import keys as keys
from tests.unit.security.certified import new_ec, write_key
from tests.unit.security.sealing.identities import make_identity

pytestmark = pytest.mark.ci


def test_a_data_set_is_sealed_opened_and_handed_on(tmp_path: Path, mpidl: Run, keys: Path) -> None:
    np.savez(tmp_path / "raw.npz", **series(80))
    folder, out = tmp_path / "data", tmp_path / "out"
    assert mpidl("shard", tmp_path / "raw.npz", "--label", "y", "--out", folder)[0] == 0
    before = {path.name: path.read_bytes() for path in folder.iterdir()}
    status, found, _ = mpidl("seal", folder, "--for", "alice", "--for", "bob")
    assert status == 0 and len(found["sealed"]) == len(before) and found["unchanged"] == 0
    assert all(is_sealed(path) for path in folder.iterdir())
    assert mpidl("seal", folder, "--for", "alice")[1] == {
        "sealed": [],
        "unchanged": len(before),
        "damaged": [],
    }
    assert len(mpidl("unseal", folder, "--check")[1]["checked"]) == len(before)
    assert mpidl("unseal", folder, "--out", out)[0] == 0
    assert {path.name: path.read_bytes() for path in out.iterdir()} == before
    make_identity(keys, "carol")
    header = (folder / "manifest.json").read_bytes()[:ROOM]
    (folder / "manifest.json.rewrap").write_bytes(header)  # as a killed job leaves it
    status, found, err = mpidl("rewrap", folder, "--remove", "bob", "--add", "carol")
    assert len(found["recipients"]) == len(before)
    assert status == 0 and re.search("bob .*key", err)
    assert set(map(tuple, found["recipients"].values())) == {("alice", "carol")}
    status, _, err = mpidl("rewrap", folder, "--remove", "alice", "--new-key")
    assert status == 0 and "kept" not in err
    assert mpidl("look", folder)[0] == 0
    assert mpidl("look", folder / "shard-00000.h5")[0] == 0


def test_recipients_of_a_folder_change_though_some_files_are_done(
    tmp_path: Path, mpidl: Run, keys: Path
) -> None:
    folder = tmp_path / "files"
    folder.mkdir()
    for name in ("a", "b", "c"):
        (folder / name).write_text(name)
    assert mpidl("seal", folder, "--for", "alice", "--for", "bob")[0] == 0
    (folder / "best").hardlink_to(folder / "c")
    assert mpidl("rewrap", folder / "a", "--remove", "bob")[0] == 0
    before = (folder / "b").read_bytes()
    status, _, err = mpidl("rewrap", folder, "--remove", "bob", "--remove", "bbo")
    assert status == 1 and "bbo" in err and "alice, bob" in err
    assert (folder / "b").read_bytes() == before
    status, found, _ = mpidl("rewrap", folder, "--remove", "bob")
    assert status == 0 and found["recipients"] == {
        str(folder / name): ["alice"] for name in ("a", "b", "best", "c")
    }
    assert mpidl("unseal", folder, "--check")[0] == 0


def test_a_signed_data_set_is_sealed_and_handed_on(
    tmp_path: Path, mpidl: Run, keys: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Signatures of files as they were sealed end with their recipients, which is said."""
    np.savez(tmp_path / "raw.npz", **series(80))
    data, key = tmp_path / "data", write_key(tmp_path / "k.pem", new_ec())
    assert mpidl("shard", tmp_path / "raw.npz", "--label", "y", "--out", data)[0] == 0
    assert mpidl("sign", data, "--identity", key)[0] == 0
    assert mpidl("seal", data, "--for", "alice", "--out", tmp_path / "out")[0] == 0
    assert mpidl("seal", data, "--for", "alice")[0] == 0
    strict = SecurityConfig(require_signatures=True, trusted=(str(tmp_path / "k.pub"),))
    for folder in (data, tmp_path / "out"):
        open_signed(folder, init(), strict, driver="posix").close()
    assert mpidl("sign", data, "--identity", key)[0] == 0
    status, _, err = mpidl("rewrap", data, "--add", "bob")
    assert status == 0 and f"{data / 'model.sig'}: " in err and "mpidl sign" in err


def test_what_is_asked_for_must_be_possible(tmp_path: Path, mpidl: Run, keys: Path) -> None:
    (tmp_path / "a").write_bytes(b"text")
    for arguments, words in (
        (("seal", tmp_path / "a", "--for", "nobody"), "'nobody'"),
        (("seal", tmp_path / "b", "--for", "alice"), f"{tmp_path / 'b'}:"),
        (("rewrap", tmp_path / "a"), "--add"),
        (("rewrap", tmp_path / "b", "--add", "bob"), f"{tmp_path / 'b'}:"),
    ):
        status, _, err = mpidl(*arguments)
        assert status == 1 and words in err
    assert mpidl("unseal", tmp_path / "a", "--check")[1] == {"checked": [], "not_sealed": 1}
    assert (tmp_path / "a").read_bytes() == b"text"


@pytest.mark.slow
def test_a_run_on_sealed_data_is_the_run_on_plain_data(
    tmp_path: Path, mpidl: Run, keys: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    np.savez(tmp_path / "raw.npz", **series(80))
    values = []
    for name, seal in (("plain", ""), ("sealed", '[security]\nseal_for = ["alice"]')):
        folder = tmp_path / name
        more = ["--seal-for", "alice"] if seal else []
        data = folder / "data"
        given = ("shard", tmp_path / "raw.npz", "--label", "y", "--out", data, *more)
        assert mpidl(*given)[0] == 0
        text = CONFIG.format(folder=folder, model="mlp", options="", epochs=2) + seal
        (folder / "run.toml").write_text(text)
        status, _, err = mpidl("train", folder / "run.toml")
        assert status == 0, err
        status, found, _ = mpidl("predict", folder / "run", data, "--out", folder / "p.h5")
        assert status == 0 and found["samples"] == 80
        written = [folder / "p.h5", *(folder / "run" / "checkpoints").iterdir(), *data.iterdir()]
        assert all(is_sealed(path) == bool(seal) for path in written)
        with open_file(folder / "p.h5") as file:
            values.append(file["probability"][...])
    np.testing.assert_array_equal(*values)
    more = "train.epochs=3", "--resume"
    assert mpidl("train", folder / "run.toml", "--set", *more)[0] == 0
    monkeypatch.setenv("MPIDL_KEYS", str(keys / "bob"))
    sealing_keys.forget()
    for command in (
        ("evaluate", folder / "run", "--data", folder / "data"),
        ("look", folder / "data"),
        ("predict", folder / "run", folder / "data", "--out", folder / "q.h5"),
    ):
        status, _, err = mpidl(*command)
        assert status == 1 and re.search("sealed.*alice", err)


def test_plain_files_in_place_of_sealed_ones_are_refused(
    tmp_path: Path, mpidl: Run, keys: Path
) -> None:
    np.savez(tmp_path / "raw.npz", **series(80))
    for name, more in (("data", []), ("other", ["--seal-for", "alice"])):
        given = ("shard", tmp_path / "raw.npz", "--label", "y", "--out", tmp_path / name, *more)
        assert mpidl(*given)[0] == 0
    config = tmp_path / "run.toml"
    config.write_text(
        CONFIG.format(folder=tmp_path, model="mlp", options="", epochs=1)
        + '[security]\nseal_for = ["alice"]\nrequire_sealed = true'
    )
    status, _, err = mpidl("train", config)
    assert status == 1 and re.search("manifest.json: .*not sealed", err)
    sealed = ("--set", f"data.train={tmp_path / 'other'}")
    assert mpidl("train", config, *sealed)[0] == 0
    checkpoints = tmp_path / "run" / "checkpoints"
    assert mpidl("unseal", checkpoints, "--out", tmp_path / "opened")[0] == 0
    for path in (tmp_path / "opened").iterdir():
        path.replace(checkpoints / path.name)
    for required in ("true", "false"):
        more = ("--set", f"security.require_sealed={required}", "--set", "train.epochs=2")
        status, _, err = mpidl("train", config, *sealed, *more, "--resume")
        assert status == 1 and "not sealed" in err


def test_commands_refuse_plain_files_where_the_site_does(
    tmp_path: Path, mpidl: Run, keys: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    np.savez(tmp_path / "raw.npz", **series(80))
    data, run, out = tmp_path / "data", tmp_path / "run", tmp_path / "p.h5"
    assert mpidl("shard", tmp_path / "raw.npz", "--label", "y", "--out", data)[0] == 0
    (tmp_path / "run.toml").write_text(
        CONFIG.format(folder=tmp_path, model="mlp", options="", epochs=1)
    )
    assert mpidl("train", tmp_path / "run.toml")[0] == 0
    (tmp_path / "site.toml").write_text("[security]\nrequire_sealed = true\n")
    monkeypatch.setenv("MPIDL_SECURITY", str(tmp_path / "site.toml"))
    commands = ("evaluate", run, "--data", data), ("predict", run, data, "--out", out)
    for plain, sealed in (
        (".h5", run / "checkpoints"),
        ("manifest.json", data / "manifest.json"),
        ("shard-00000.h5", data),
    ):
        for command in commands:
            status, _, err = mpidl(*command)
            assert status == 1 and f"{plain}: " in err and "not sealed" in err
        assert mpidl("seal", sealed, "--for", "alice")[0] == 0
    assert [mpidl(*command)[0] for command in commands] == [0, 0]


def test_signing_and_sealing_fail_for_a_damaged_shard(tmp_path, mpidl, keys):
    np.savez(tmp_path / "raw.npz", **series(80))
    folder = tmp_path / "data"
    assert mpidl("shard", tmp_path / "raw.npz", "--label", "y", "--out", folder)[0] == 0
    shard = folder / "shard-00000.h5"
    shard.write_bytes(shard.read_bytes()[:-1] + b"?")
    signer = write_key(tmp_path / "signer.pem", new_ec())
    for command in ("sign", folder, "--identity", signer), ("seal", folder, "--for", "alice"):
        status, _, messages = mpidl(*command)
        assert status == 1 and shard.name in messages
    assert is_sealed(shard)
