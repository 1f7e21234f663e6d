"""The planner of `index` and `shard`: splits, trajectories, bad input, notes and `look`."""

import json
from collections import Counter
from pathlib import Path

import numpy as np
import pytest

from mpidl.data import Reader
from mpidl.data.schema.manifest import load_manifest
from mpidl.data.storage import reader as reader_module
from mpidl.data.storage import shard_file
from mpidl.data.storage.hdf5 import h5py
from mpidl.errors import DataError
from mpidl.importers.common.image_decoding import ImageReader
from mpidl.importers.records.binary import ImageList
from tests.support.data.known_layouts import write_layout
from tests.support.data.planned import make_runner, read_dataset, write_arrays

pytestmark = pytest.mark.slow

run = pytest.fixture(make_runner, name="run")
BOTH = pytest.mark.parametrize("command", ["index", "shard"])
DEMOS = {f"d/g{n}/{key}": np.full((6 + n, 2), float(n)) for n in range(4) for key in "xy"}
PATTERNS = "a.h5 --feature d/*/x --label d/*/y"
LISTED = "a.h5 a.csv --label size --feature"
LINK = h5py.ExternalLink("b.h5", "/d/g0")
BAD = {
    "missing array": ({"d/g9/x": np.ones((3, 2))}, "", PATTERNS, "d/g9/y"),
    "unequal lengths": ({"d/g2/y": np.ones((3, 2))}, "", PATTERNS, "d/g2/y"),
    "other dtype": ({"d/g2/y": np.ones((8, 2), "i1")}, "", PATTERNS, "d/g2/y"),
    "no match": ({}, "", "a.h5 --feature e/*/x", "e/*/x"),
    "unpaired": ({"e/g0": np.ones(6)}, "", "a.h5 --feature d/*/x --label e/*", "d/g1/x"),
    "missing member": ({"j": np.ones(3, "f4,f4")}, "", "a.h5 --feature j/pt", "member 'pt'"),
    "short": ({}, "", f"{PATTERNS} --frames 12", "d/g3"),
    "linked group": ({"d/g7": LINK}, "", PATTERNS, "link"),
    "row to nowhere": ({}, "g8,a.h5,0", f"{LISTED} d/{{run}}/x", "line 3"),
    "row to a parent": ({}, "../d/g1,a.h5,0", f"{LISTED} d/{{run}}/x", "line 3"),
    "row to a link": ({"d/g7": LINK}, "g7,a.h5,0", f"{LISTED} d/{{run}}/x", "link"),
    "row to another file": ({}, "g1,b.h5,0", f"{LISTED} {{path}}:d/{{run}}/x", "line 3"),
    "row beyond its array": ({}, "g1,a.h5,7", f"{LISTED} d/{{run}}/x[{{at}}]", "line 3"),
    "missing column": ({}, "g1,a.h5,0", f"{LISTED} d/{{trace}}/x", "'trace'"),
    "unnamed time": ({}, "", "a.h5 --sample-per group --axes x=time,x --frames 2", "'y'"),
}


@pytest.mark.ci("missing array", "row to another file")
@pytest.mark.parametrize("name", BAD)
def test_bad_input_names_its_place(run, name):
    changes, row, options, place = BAD[name]
    write_arrays("a.h5", DEMOS | changes)
    write_arrays("b.h5", DEMOS)
    Path("a.csv").write_text(f"run,path,at,size\ng0,a.h5,0,0.5\n{row},1.5\n")
    for command in ("index", "shard"):
        assert place in run(f"{command} {options} --out data", fails=True)


@pytest.mark.core("shard")
@BOTH
def test_an_array_may_have_the_name_of_a_place(run, command):
    steps = np.arange(36.0).reshape(3, 6, 2)
    write_arrays("a.h5", {"trajectory": steps})
    run(f"{command} a.h5 --axes trajectory=sample,time,channel --frames 3 --out data")
    np.testing.assert_array_equal(read_dataset("data")["trajectory"], steps.reshape(6, 3, 2))


@BOTH
def test_short_trajectories_are_named_and_skipped(run, command):
    write_arrays("a.h5", DEMOS)
    assert "'d/g0'" in run(f"{command} {PATTERNS} --frames 7 --out data")
    assert read_dataset("data")["x"].mean(axis=(1, 2)).tolist() == [1, 2, 2, 3, 3, 3]


@BOTH
@pytest.mark.parametrize("series", ["", "--read file=series"])
def test_a_split_by_file_shares_no_step(run, command, series):
    for n in range(6):
        write_arrays(f"{n}.h5", {"x": np.full((9, 2), float(n)), "y": np.full(9, float(n))})
    files = " ".join(f"{n}.h5" for n in range(6))
    run(f"{command} {files} --frames 3 --ahead 1 {series} --group file --split 0.5,0.5 --out data")
    splits = [read_dataset(f"data/{name}") for name in ("train", "test")]
    train, test = (np.c_[arrays["x"][..., 0], arrays["y"]] for arrays in splits)
    assert not np.intersect1d(train, test).size
    assert not np.ptp([*train, *test], axis=1).any()


@BOTH
def test_a_folder_stands_for_its_files_in_natural_order(run, command):
    Path("episodes").mkdir()
    Path("episodes/README.txt").write_text("three episodes")
    for n in (10, 2, 1):
        write_arrays(f"episodes/episode_{n}.hdf5", {"x": np.full((2, 3), float(n))})
    run(f"{command} episodes --out data")
    assert read_dataset("data")["x"][:, 0].tolist() == [1, 1, 2, 2, 10, 10]


@BOTH
def test_rows_may_continue_in_the_next_file(run, command):
    u = np.arange(16.0).reshape(2, 8, 1)
    write_arrays("a.h5", {"u": u[:, :4]})
    write_arrays("b.h5", {"u": u[:, 4:]})
    run(f"{command} a.h5 b.h5 --axes sample,time,x --frames 8 --read row=series --out data")
    np.testing.assert_array_equal(read_dataset("data")["u"], u)


@BOTH
def test_a_table_gives_arrays_labels_and_splits(run, command):
    write_arrays("a.h5", {f"t/{n:03}": np.full(3, n, "f4") for n in range(5)})
    rows = ["name;size;split", "003;3,5;train", "001;1,5;dev", "000;0,5;Train", "004;4,5;"]
    Path("a.csv").write_text("\ufeff" + "\r\n".join(rows))
    run(f"{command} a.csv a.h5 --feature t/{{name}} --label size --out data")
    for name, numbers in {"train": [3, 0], "validation": [1]}.items():
        arrays = read_dataset(f"data/{name}")
        assert arrays["t"][:, 0].tolist() == (arrays["size"] - 0.5).tolist() == numbers


@BOTH
def test_rows_share_scalars_and_may_differ_in_shape(run, command):
    arrays = {f"m{n}/x": np.ones((2, n, 3)) for n in (1, 2)} | {"m1/c": 0.5, "m2/c": 1.5}
    write_arrays("a.h5", arrays | {f"m{n}/z": np.arange(n) for n in (1, 2)})
    run(f"{command} a.h5 --feature */x --feature */z --axes z=channel --label */c --out data")
    data = read_dataset("data")
    assert [sample.shape for sample in data["x"]] == [(1, 3), (1, 3), (2, 3), (2, 3)]
    assert [sample.tolist() for sample in data["z"]] == [[0], [0], [0, 1], [0, 1]]
    assert data["c"].tolist() == [0.5, 0.5, 1.5, 1.5]


def test_a_compound_feature_lacks_its_label(run):
    write_arrays("a.h5", {"j": np.rec.fromarrays(np.arange(12).reshape(4, 3), names="k,a,b,n")})
    run("index a.h5 --feature j --label j/k --read j/n=id --out data")
    assert read_dataset("data")["j"].tolist() == [[3, 6], [4, 7], [5, 8]]


def test_index_converts_only_what_an_option_names(run):
    x = np.arange(4 * 3 * 5 * 6, dtype="f4").reshape(4, 3, 5, 6)
    write_arrays("a.h5", {"x": x, "y": np.eye(4)})
    assert "--channels-first" in run("index a.h5 --out kept")
    np.testing.assert_equal(read_dataset("kept"), {"x": x, "y": np.eye(4)})
    run("shard a.h5 --out copy")
    run("index a.h5 --channels-first --read y=class --out named")
    run("index a.h5 --like copy --out matched")
    for folder in ("named", "matched"):
        np.testing.assert_equal(read_dataset(folder), read_dataset("copy"))


@pytest.mark.parametrize("options", ["", "--axes sample,time,x --frames 2 --stride 1"])
def test_the_description_does_not_grow_with_the_rows(run, options):
    sizes = []
    for rows in (100, 10_000):
        write_arrays("a.h5", {"u": np.zeros((rows, 6, 2), "f4"), "id": np.arange(rows)})
        run(f"index a.h5 {options} --out data --overwrite")
        sizes.append(sum(path.stat().st_size for path in Path("data").iterdir()))
    assert sizes[1] < sizes[0] + 50


def test_a_reader_visits_only_the_groups_that_it_reads(run, monkeypatch):
    write_arrays("a.h5", {f"g{n}/x": np.full((2, 2), float(n)) for n in range(9)})
    run("index a.h5 --feature */x --out data")
    visited = []
    describe = shard_file.describe_array
    monkeypatch.setattr(shard_file, "MAX_OBJECTS", 2)
    monkeypatch.setattr(
        shard_file, "describe_array", lambda array, read: visited.append(1) or describe(array, read)
    )
    with Reader("data") as reader:
        for _ in range(2):
            assert reader.read([(1, 9)])["x"][:, 0].tolist() == [0, 1, 1, 2, 2, 3, 3, 4]
    assert len(visited) == 5


def test_checksums_cover_all_splits(run, monkeypatch):
    monkeypatch.setattr(reader_module, "EAGER_BYTES", 0)
    write_arrays("a.h5", DEMOS)
    run(f"index {PATTERNS} --checksum --split 0.5,0.5 --out data")
    assert len(read_dataset("data/test")["x"]) == 6 + 7  # two whole groups
    path = Path("a.h5")
    path.write_bytes(path.read_bytes().replace(np.float64(3).tobytes(), bytes(8)))
    for name in ("train", "test"):
        with pytest.raises(DataError):
            read_dataset(f"data/{name}")


def test_an_inconsistent_description_is_rejected(run):
    write_arrays("a.h5", DEMOS)
    run(f"index {PATTERNS} --out data")
    path = Path("data/manifest.json")
    valid = path.read_text()
    for edit in (
        lambda table: table["numbers"].update(runs=[[1, 30, 1, 1, 0]]),
        lambda table: table["blocks"][0].update(paths=[str(Path("b.h5").absolute())]),
        lambda table: table["blocks"][0]["groups"].update(data="AAAA"),
        lambda table: table["slices"].pop("y"),
        lambda table: table["slices"]["x"].update(blocks=3),
        lambda table: table["slices"]["x"].update(sample_axis=5),
        lambda table: table["slices"]["x"].update(members=["a"]),
    ):
        tree = json.loads(valid)
        edit(tree["table"])
        path.write_text(json.dumps(tree))
        path.with_suffix(".sha256").unlink(missing_ok=True)
        with pytest.raises(DataError):
            read_dataset("data")


@pytest.mark.parametrize(
    "option",
    [
        "--read file=series",
        "--pad 0",
        "--rename a=b",
        "--frames 2 --ahead 1",
        "--read x=class",
        "--split-names a,b",
        "--seed 3",
        "--channels-last",
    ],
)
def test_an_option_without_effect_is_reported(run, option):
    write_arrays("a.h5", {"x": np.ones((4, 2))})
    is_harmless = option in ("--pad 0", "--channels-last")  # the data already have that form
    for command in ("index", "shard"):
        output = run(f"{command} a.h5 {option} --out {command}", fails=not is_harmless)
        assert "no effect" in output


@pytest.mark.parametrize("option", ["--read v=id", "--axes v=y,x", "--read v=drop"])
def test_an_option_for_an_absent_array_is_refused(run, option):
    write_arrays("a.h5", {"x": np.ones((4, 2))})
    for command in ("index", "shard"):
        assert "has no array 'v'" in run(f"{command} a.h5 {option} --out {command}", fails=True)


def test_a_grid_coordinate_is_no_label(run):
    write_layout("pdebench")
    for options in ("", "--feature data"):
        run(f"index react/2D_diff-react.h5 --sample-per group {options} --out data --overwrite")
        assert [n for n, f in load_manifest("data").fields.items() if f.role != "other"] == ["data"]


@BOTH
def test_bit_fields_are_numbers(run, command):
    with h5py.File("a.h5", "w") as file:
        h5py.h5d.create(file.id, b"x", h5py.h5t.STD_B16BE, h5py.h5s.create_simple((2, 2)))
        file["x"][...] = np.array([[1, 2], [3, 400]], ">u2")
    run(f"{command} a.h5 --out data")
    assert read_dataset("data")["x"].tolist() == [[1, 2], [3, 400]]


@pytest.mark.parametrize(
    ("writer", "pattern", "expected"),
    [
        ("the_well", "well/train/*", "t1_fields/velocity"),
        ("pdebench", "react/*", "--sample-per group"),
        ("robomimic", "robo/*", "data/*/actions"),
        ("atlas_jets", "atlas/*", "--label jets/"),
        ("stead", "stead/*", "{trace_name}"),
        ("fastmri", "fastmri/*", "kspace"),
    ],
)
def test_look_prints_a_command_that_works(run, writer, pattern, expected):
    write_layout(writer)
    output = run(f"look {' '.join(map(str, sorted(Path().glob(pattern))))} --json")
    result = json.JSONDecoder().raw_decode(output)[0]
    # All arrays are scanned, but the layout lists each repeated one once.
    assert expected in result["index"] and len(result["layout"]) < 12
    run(result["index"].removeprefix("mpidl"))


def test_nested_images_are_decoded_once_and_keep_their_class(run, monkeypatch):
    image = pytest.importorskip("PIL.Image")
    names = [f"{name}/images/{n}.png" for name in ("cat", "dog") for n in range(15)]
    for name in names:
        Path("photos", name).parent.mkdir(parents=True, exist_ok=True)
        image.new("RGB", (4, 4)).save(f"photos/{name}")
    reads = Counter()
    read = ImageReader.read
    monkeypatch.setattr(ImageReader, "read", lambda self, p: reads.update([p]) or read(self, p))
    run("shard photos --split 0.6,0.2,0.2 --out data")
    assert list(reads.values()) == [1] * 30
    records = ImageList([name.encode() for name in names], True).open(Path("photos")).entries(0, 0)
    labels = {record.fields["label"] for _, _, record in records}
    assert labels == set(load_manifest("data/test").fields["label"].class_names)
