"""Changed manifests and shards are reported, and never called intact."""

import hashlib
import json
from contextlib import nullcontext

import numpy as np
import pytest

from mpidl import data
from mpidl.cli.main import main
from mpidl.data.schema.manifest import load_manifest
from mpidl.data.staging.store import describe_original, parse_small
from mpidl.data.storage.hdf5 import h5py
from mpidl.errors import DataError, SecurityError
from mpidl.security.signing import statement
from mpidl.serving.access.token import require_token
from tests.support.security.keys import keys as keys
from tests.unit.security.certified import new_ec, write_key

X = np.random.default_rng(0).normal(size=(200, 4)).astype("float32")
CHANGED = "manifest.json: has changed"


def write(folder, **options):
    with data.ShardWriter(folder, **options) as writer:
        writer.append(x=X, y=X[:, :1])
    return folder


def read(folder, **options):
    with data.Reader(folder, **options) as reader:
        return reader.read([(0, len(reader))])


def edit_manifest(folder):
    path = folder / "manifest.json"
    path.write_text(json.dumps(json.loads(path.read_text())))


def damage_shard(folder):
    (shard,) = folder.glob("*.h5")
    content = bytearray(shard.read_bytes())
    content[content.index(X.tobytes())] ^= 1
    shard.write_bytes(content)
    return str(shard)


@pytest.fixture
def folder(tmp_path):
    return write(tmp_path / "set")


@pytest.fixture
def run(capfd):
    def run(*words, status=0):
        capfd.readouterr()
        assert main([*map(str, words)]) == status
        return capfd.readouterr()

    return run


@pytest.mark.parametrize("stride", [37, pytest.param(1, marks=pytest.mark.slow)])
def test_no_flipped_bit_is_silent(folder, stride):
    path = folder / "manifest.json"
    intact = path.read_bytes()
    for bit in range(0, 8 * len(intact), stride):
        content = bytearray(intact)
        content[bit // 8] ^= 1 << bit % 8
        path.write_bytes(content)
        with pytest.raises(DataError):
            load_manifest(folder)


def test_an_edit_is_an_error_until_it_is_accepted(folder, capfd):
    edit_manifest(folder)
    with pytest.raises(DataError, match=CHANGED):
        read(folder)
    (folder / "manifest.sha256").unlink()
    read(folder)
    assert not capfd.readouterr().err


def test_a_remote_dataset_is_named_by_its_url(folder):
    original = describe_original(str(folder)).small
    changed = original | {"manifest.json": original["manifest.json"] + b" "}
    with pytest.raises(DataError, match=f"s3://bucket/set/{CHANGED}"):
        parse_small("s3://bucket/set", changed)


def test_appending_renews_the_checksum_and_an_outdated_one_is_ignored(folder, capfd):
    checksum = folder / "manifest.sha256"
    before = checksum.read_text()
    write(folder, append=True)
    digest = hashlib.sha256((folder / "manifest.json").read_bytes()).hexdigest()
    assert checksum.read_text().startswith(f"{digest}  manifest.json\n")
    checksum.write_text(before)
    read(folder)
    assert CHANGED not in capfd.readouterr().err


def test_appending_does_not_silently_adopt_a_changed_manifest(folder):
    edit_manifest(folder)
    with pytest.raises(DataError, match=CHANGED):
        write(folder, append=True)


def test_a_users_own_file_of_that_name_is_left_alone(folder, capfd):
    content = f"{'0' * 64}  shard-00000.h5\n"
    (folder / "manifest.sha256").write_text(content)
    read(write(folder, append=True))
    assert (folder / "manifest.sha256").read_text() == content
    assert CHANGED not in capfd.readouterr().err


@pytest.mark.parametrize("option", ["overwrite", "append"])
def test_a_leftover_checksum_does_not_block_the_folder(folder, capfd, option):
    for path in [*folder.glob("*.h5"), *folder.glob("*.json")]:
        path.unlink()
    assert len(read(write(folder, **{option: True}))["x"]) == len(X)
    assert CHANGED not in capfd.readouterr().err


OTHER_CHECKSUM = f"{'0' * 64}  manifest.json\n# 7 samples\n"


@pytest.mark.parametrize(
    ("before", "after", "rejected"),
    [
        ({}, {"set/manifest.sha256": None}, ""),
        ({"set/manifest.sha256": None}, {"set/manifest.sha256": OTHER_CHECKSUM}, ""),
        ({}, {"set/manifest.sha256": OTHER_CHECKSUM}, "has changed"),
        ({}, {"set/manifest.sha256": None, "set/manifest.json": None}, "missing"),
        ({}, {"set/manifest.sha256": None, "set/shard-00000.h5": None}, "missing"),
        ({"set/manifest.sha256": None}, {"set/manifest.sha256": "a text"}, "added"),
        (
            {"set/manifest.sha256": None},
            {"set/manifest.sha256": OTHER_CHECKSUM + " " * 300 + "a text"},
            "added",
        ),
        ({"manifest.sha256": OTHER_CHECKSUM}, {"manifest.sha256": None}, "missing"),
        ({}, {"manifest.sha256": OTHER_CHECKSUM}, "added"),
    ],
    ids=[
        *("omitted", "left over", "changed", "without manifest", "without shard"),
        *("foreign", "padded", "omitted elsewhere", "added elsewhere"),
    ],
)
def test_only_the_checksum_of_a_signed_manifest_is_optional(folder, before, after, rejected):
    root = folder.parent

    def change(files):
        for name, content in files.items():
            if content is None:
                (root / name).unlink()
            else:
                (root / name).write_text(content)

    change(before)
    signed = statement.parse(statement.describe(root, signature=root / "model.sig"), "test")
    change(after)
    with pytest.raises(SecurityError, match=rejected) if rejected else nullcontext():
        statement.compare(root, signed)


def test_a_servers_token_does_not_break_a_signature(folder):
    signed = statement.parse(statement.describe(folder, signature=folder / "model.sig"), "test")
    require_token(folder / "endpoint.json", "")
    statement.compare(folder, signed)
    (folder / "endpoint.json").touch()
    with pytest.raises(SecurityError, match="added"):
        statement.compare(folder, signed)


def test_a_replaced_array_gives_its_new_values(folder, capfd):
    with h5py.File(folder / "shard-00000.h5", "r+") as file:
        del file["y"]
        file["y"] = X[:, :1] + 100
    assert np.array_equal(read(folder, verify=False)["y"], X[:, :1] + 100)
    assert "have changed since they were written" in capfd.readouterr().err


def test_look_compares_a_small_dataset_and_says_if_it_does_not(folder, run, monkeypatch):
    assert "checksums" not in run("look", folder).err
    assert damage_shard(folder) in run("look", folder).err
    monkeypatch.setattr("mpidl.importers.planning.inspection.EAGER_BYTES", 0)
    assert "not compared" in run("look", folder).err


@pytest.mark.parametrize("shared", [False, True])
def test_blocks_are_verified_without_the_sha256_of_the_file(tmp_path, shared):
    hashed = write(tmp_path / "hashed", shared=shared, file_sha256=True)
    folder = write(tmp_path / "set", shared=shared)
    (shard,) = load_manifest(folder).shards
    assert shard.sha256 is None
    digest = hashlib.sha256((folder / shard.file).read_bytes()).hexdigest()
    assert digest == load_manifest(hashed).shards[0].sha256
    assert np.array_equal(read(folder)["x"], X)
    damage_shard(folder)
    with pytest.raises(DataError, match="damaged"):
        read(folder)


@pytest.mark.parametrize("flags", [[], ["--no-file-sha256"], ["--file-sha256"]])
def test_shard_stores_the_sha256_of_a_file_on_request(tmp_path, run, flags):
    np.save(tmp_path / "x.npy", X)
    run("shard", tmp_path / "x.npy", "--out", tmp_path / "set", *flags)
    for shard in load_manifest(tmp_path / "set").shards:
        digest = hashlib.sha256((tmp_path / "set" / shard.file).read_bytes()).hexdigest()
        assert shard.sha256 == (digest if flags == ["--file-sha256"] else None)


class TestArchiving:
    @pytest.fixture(autouse=True)
    def _signing_key(self, keys, tmp_path, monkeypatch):
        monkeypatch.chdir(tmp_path)
        write_key(tmp_path / "key.pem", new_ec())

    def test_signed_commits_keep_the_sha256(self, tmp_path, run, monkeypatch):
        site = tmp_path / "site.toml"
        site.write_text(f"[security]\nsign_checkpoints = true\nidentity = '{tmp_path}/key.pem'\n")
        monkeypatch.setenv("MPIDL_SECURITY", str(site))
        assert load_manifest(write("set")).shards[0].sha256
        assert run("verify", "set", "--trusted", "key.pub").out.startswith("intact")

    @pytest.mark.parametrize("names_files", [False, True])
    def test_seal_reports_a_damaged_shard(self, folder, run, names_files):
        shard = damage_shard(folder)
        paths = sorted(folder.iterdir()) if names_files else [folder]
        output = run("seal", *paths, "--for", "alice", "--json", status=1)
        assert json.loads(output.out)["damaged"] == [shard] and shard in output.err
        assert "not compared" in run("sign", folder, "--identity", "key.pem").err
        assert run("verify", folder, "--trusted", "key.pub").out.startswith("signature intact")

    def test_verify_does_not_call_a_changed_manifest_intact(self, folder, run):
        edit_manifest(folder)
        assert "manifest.json" in run("sign", folder, "--identity", "key.pem", status=1).err
        assert main(["verify", str(folder), "--trusted", "key.pub"]) == 1

    def test_the_checks_survive_encryption(self, tmp_path, run):
        np.save(tmp_path / "x.npy", X)
        sealed, folder = tmp_path / "sealed", tmp_path / "set"
        run("shard", tmp_path / "x.npy", "--out", sealed, "--seal-for", "alice")
        assert all(shard.sha256 is None for shard in load_manifest(sealed).shards)
        assert np.array_equal(*read(sealed).values(), X)
        run("unseal", sealed, "--out", folder)
        run("sign", folder, "--identity", "key.pem")
        assert run("verify", folder, "--trusted", "key.pub").out.startswith("intact")
        edit_manifest(folder)
        with pytest.raises(DataError, match=CHANGED):
            read(folder)
