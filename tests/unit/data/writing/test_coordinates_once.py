"""Large coordinates are stored in a file of their own, which does not change what readers get."""

import h5py
import numpy as np
import pytest

from mpidl.cli.main import main
from mpidl.data import ShardWriter
from mpidl.data.schema import sequences
from mpidl.data.schema.grids_file import COSTLY_BYTES, GRIDS, MAX_REPEATED_VALUES
from mpidl.data.staging.store import describe_original, parse_small
from mpidl.errors import DataError
from mpidl.storage import Operation, is_sealed
from tests.support.data.damage import flip_a_bit
from tests.support.data.simulations import read_dataset
from tests.support.raising import raises
from tests.support.security.keys import keys  # noqa: F401
from tests.unit.security.certified import new_ec, write_key

NODES = MAX_REPEATED_VALUES + 1
MESH = COSTLY_BYTES // 8


def write(folder, commits=True, nodes=NODES, **options):
    positions = np.random.default_rng(0).random(nodes)
    with ShardWriter(folder, **options) as writer:
        coordinates = {"px": ("node", positions), "variable": ["p", "t"]}
        writer.describe(axes={"u": ("node", "variable")}, coordinates=coordinates)
        for step in range(2):
            writer.append_parts(u=np.outer(positions, [step, 2]))
            if commits:
                writer.commit(step=step)
    return writer.manifest


@pytest.mark.parametrize("direct", [False, True])
@pytest.mark.parametrize(("commits", "first"), [(True, True), (False, True), (True, False)])
def test_large_coordinates_are_in_one_file(tmp_path, monkeypatch, commits, first, direct):
    monkeypatch.setattr("mpidl.data.writing.choice.DIRECT_BYTES", 1)
    folder = tmp_path / "once"
    expected = write(tmp_path / "usual", direct=direct)
    write(folder, commits, direct=direct, coordinates_once=first)
    written = write(folder, append=True, direct=direct, coordinates_once=not first)
    arrays, manifest = read_dataset(folder)
    assert manifest.grids == written.grids == expected.grids
    np.testing.assert_array_equal(arrays["u"][2:], read_dataset(tmp_path / "usual")[0]["u"])
    with h5py.File(folder / manifest.shards[-1].file) as file:
        assert "variable" in file and "px" not in file
    assert all((folder / name).stat().st_size < NODES for name in ("manifest.json", "writer.bin"))
    before = (folder / GRIDS).stat().st_mtime_ns
    write(folder, append=True)
    assert (folder / GRIDS).stat().st_mtime_ns == before
    assert parse_small("s3://data", describe_original(str(folder)).small).grids == expected.grids


@pytest.mark.ci
@pytest.mark.parametrize("direct", [False, True])
@pytest.mark.parametrize("commits", [False, True])
def test_by_default_only_the_shards_repeat_a_mesh(tmp_path, monkeypatch, commits, direct):
    xarray = pytest.importorskip("xarray")
    monkeypatch.setattr("mpidl.data.writing.choice.DIRECT_BYTES", 1)
    write(tmp_path / "flow", commits, MESH, direct=direct)
    manifest = write(tmp_path / "flow", nodes=MESH, append=True, direct=direct)
    positions = np.random.default_rng(0).random(MESH)
    for shard in manifest.shards:
        stored = xarray.load_dataset(tmp_path / "flow" / shard.file, engine="h5netcdf")
        assert np.array_equal(stored.u.coords["px"], positions)
    grid = read_dataset(tmp_path / "flow")[1].grids.fields["u"]
    assert np.array_equal(grid.array("px").ravel(), positions)
    for name in "manifest.json", "writer.bin":
        assert (tmp_path / "flow" / name).stat().st_size < NODES


def test_a_shard_waits_until_its_samples_outweigh_its_coordinates(tmp_path, monkeypatch):
    monkeypatch.setattr("mpidl.data.writing.choice.DIRECT_BYTES", 1)
    monkeypatch.setattr("mpidl.data.writing.choice.SMALL_COMMIT_BYTES", 1)
    with ShardWriter(tmp_path / "flow") as writer:
        writer.describe(axes={"u": "node"}, coordinates={"px": ("node", np.arange(1.0 * NODES))})
        for step in range(20):
            writer.append(u=np.full((1, NODES), step, np.float32))
            writer.commit()
    assert [shard.samples for shard in writer.manifest.shards] == [1, 8, 9, 2]


def test_noisy_coordinates_are_not_compressed_but_join_compressed_ones(tmp_path, monkeypatch):
    def count_stored(name):
        manifest = write(tmp_path / name, False, MESH)
        return max(len(coordinate.values.data) for coordinate in manifest.grids.coordinates)

    assert count_stored("a") >= COSTLY_BYTES
    monkeypatch.setattr(sequences, "PROBE_BYTES", COSTLY_BYTES)
    monkeypatch.setattr(sequences, "_SHARED", {})
    assert count_stored("b") < COSTLY_BYTES
    assert main(["shard", f"{tmp_path}/a", f"{tmp_path}/b", f"--out={tmp_path}/both"]) == 0
    assert read_dataset(tmp_path / "both")[1].samples == 4


@pytest.mark.ci
@pytest.mark.parametrize("options", [{"coordinates_once": True}, {"nodes": MESH}])
def test_the_file_is_signed_and_encrypted(tmp_path, keys, monkeypatch, options):
    key = write_key(tmp_path / "key.pem", new_ec())
    settings = f"sign_checkpoints = true\nidentity = '{key}'\ntrusted = ['{tmp_path}/key.pub']"
    (tmp_path / "site.toml").write_text(f"[security]\nrequire_signatures = true\n{settings}")
    monkeypatch.setenv("MPIDL_SECURITY", str(tmp_path / "site.toml"))
    for _ in range(2):
        with Operation(seal_for=["alice"]):
            written = write(tmp_path / "flow", append=True, **options)
    assert is_sealed(tmp_path / "flow" / GRIDS)
    assert main(["verify", str(tmp_path / "flow")]) == 0
    assert read_dataset(tmp_path / "flow")[1].grids == written.grids


@pytest.mark.parametrize("damage", [flip_a_bit, lambda path: path.unlink()])
def test_a_damaged_file_is_named(tmp_path, damage):
    write(tmp_path / "flow", coordinates_once=True)
    damage(tmp_path / "flow" / GRIDS)
    for use in (read_dataset, lambda folder: write(folder, append=True)):
        with raises(DataError, file=str(tmp_path / "flow" / GRIDS)):
            use(tmp_path / "flow")
    write(tmp_path / "flow", overwrite=True)


@pytest.mark.parametrize(
    ("nodes", "once", "note"),
    [(NODES - 1, True, "has no effect"), (NODES, True, ""), (MESH, False, "")],
)
def test_the_notes(tmp_path, capsys, nodes, once, note):
    with Operation():
        write(tmp_path / "flow", nodes=nodes, coordinates_once=once)
    printed = capsys.readouterr().err
    assert note in printed and printed.count("note:") == bool(note)


def test_a_writer_keeps_the_mesh_file_of_its_program(tmp_path):
    write(tmp_path / "data", nodes=3)
    (tmp_path / "data/grids.bin").write_bytes(b"mesh")
    write(tmp_path / "data", nodes=3, append=True)
    assert (tmp_path / "data/grids.bin").read_bytes() == b"mesh"
