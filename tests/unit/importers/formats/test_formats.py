"""Every kind of raw data, and what is wrong with it."""

from __future__ import annotations

import gzip
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mpidl.cli.main import make_parser
from mpidl.data.prepare.fields import infer_fields
from mpidl.data.schema.plan_options import read_words
from mpidl.data.storage.hdf5 import h5py
from mpidl.errors import ConfigError, DataError
from mpidl.importers.formats import IMPORTERS, detect_format, open_source
from mpidl.importers.formats.numpy_arrays import read_idx
from mpidl.options import documented
from tests.support.data.formats import EXAMPLES, idx
from tests.support.raising import raises

pytestmark = pytest.mark.ci

OTHERS = ("parquet", "huggingface", "hdf5-table", "netcdf", "zarr", "webdataset", "text")


@pytest.mark.core
def test_each_format_has_an_example() -> None:
    """Of images; what holds no images has tests of its own."""
    assert [name for name in IMPORTERS if name not in OTHERS] == list(EXAMPLES)


@pytest.fixture
def example(tmp_path: Path, name: str) -> tuple[list[Path], np.ndarray, np.ndarray]:
    """The paths of an example, and its arrays."""
    x = np.random.default_rng(0).integers(0, 256, (7, 6, 5), np.uint8)
    y = np.sort(np.arange(7, dtype=np.uint8) % 3)
    return EXAMPLES[name](tmp_path, x, y), x, y


@pytest.mark.parametrize("name", EXAMPLES)
def test_each_format_is_detected_and_read_in_any_range(name: str, example: Any) -> None:
    paths, x, y = example
    assert detect_format(paths[0]) == name
    source = open_source(paths)
    assert source.samples == 7
    for start, stop in ((0, 7), (2, 5), (6, 7), (3, 3)):
        image, label = source.read(start, stop).values()
        np.testing.assert_array_equal(image.reshape(-1, 6, 5), x[start:stop])
        np.testing.assert_array_equal(label, y[start:stop])


@pytest.mark.parametrize("name", EXAMPLES)
def test_no_format_takes_the_files_of_another_one(
    name: str, example: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    if name != "npz":  # the crash probe starts an interpreter; one format is enough to run it
        monkeypatch.setattr(
            "mpidl.importers.formats.matlab._probe_in_subprocess", lambda path: None
        )
    paths, *_ = example
    for other in EXAMPLES:
        if other != name:
            with pytest.raises(DataError):
                open_source(paths[:1], format=other)


@pytest.mark.core("npz")
@pytest.mark.parametrize("name", ["npz", "matlab"])
def test_each_format_says_how_many_files_it_takes(name: str, example: Any) -> None:
    paths, *_ = example
    with raises(DataError, match=f"format {name}.*2", file=paths[0]):
        open_source([*paths, *paths])


@pytest.mark.parametrize("name", IMPORTERS)
def test_each_format_is_in_the_help(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        make_parser().parse_args(["shard", "--help"])
    shown = " ".join(capsys.readouterr().out.split())
    assert IMPORTERS[name].INPUT in shown


@pytest.mark.parametrize("name", EXAMPLES)
def test_options_are_documented_and_refused_elsewhere(name: str, example: Any) -> None:
    own = IMPORTERS.options(name).keys()
    assert set(own) <= set(documented(IMPORTERS.options(name)))
    for other in IMPORTERS:
        for key in set(IMPORTERS.options(other).keys()) - set(own):
            with raises(DataError, match=other, option=f"--{key.replace('_', '-')}"):
                open_source(example[0], **{key: True})


def test_a_format_can_be_chosen(tmp_path: Path) -> None:
    path = tmp_path / "table.of"
    path.write_text("a,label\n1,0\n2,1\n")
    with raises(DataError, file=path, option="--format") as caught:
        open_source([path])
    assert all(name in caught.value.remedy for name in IMPORTERS)
    assert open_source([path], format="csv").samples == 2
    with pytest.raises(ConfigError, match="cvs") as wrong:
        open_source([path], format="cvs")
    assert "'csv'" in wrong.value.remedy


@pytest.mark.core
@pytest.mark.parametrize("value", ["yes", 3])
def test_options_have_types(tmp_path: Path, value: Any) -> None:
    (tmp_path / "a.csv").write_text("a,label\n1,0\n")
    with raises(ConfigError, match="true.*false", option="--header"):
        open_source([tmp_path / "a.csv"], header=value)


@pytest.mark.core
@pytest.mark.parametrize(
    ("code", "dtype"), [(8, ">u1"), (9, ">i1"), (11, ">i2"), (12, ">i4"), (13, ">f4"), (14, ">f8")]
)
@pytest.mark.parametrize("packed", [True, False])
def test_idx(tmp_path: Path, code: int, dtype: str, packed: bool) -> None:
    array = np.arange(24).reshape(4, 3, 2).astype(dtype)
    path = tmp_path / ("A.IDX.GZ" if packed else "a-ubyte")
    path.write_bytes(gzip.compress(idx(array, code)) if packed else idx(array, code))
    found = read_idx(path)
    np.testing.assert_array_equal(found, array)
    assert found.dtype.isnative


def test_idx_pair(tmp_path: Path) -> None:
    (tmp_path / "x").write_bytes(idx(np.arange(24, dtype=np.uint8).reshape(4, 3, 2), 8))
    (tmp_path / "y").write_bytes(idx(np.arange(4, dtype=np.uint8), 8))
    source = open_source([tmp_path / "x", tmp_path / "y"])
    arrays = source.read(1, 3)
    assert (
        source.samples == 4
        and arrays["image"].shape == (2, 3, 2)
        and list(arrays["label"]) == [1, 2]
    )


def test_npz_npy_hdf5(tmp_path: Path) -> None:
    x, y = np.random.default_rng(0).standard_normal((6, 5)).astype(np.float32), np.arange(6)
    np.savez(tmp_path / "a.npz", x=x, y=y)
    np.save(tmp_path / "x.npy", x)
    np.save(tmp_path / "y.npy", y)
    with h5py.File(tmp_path / "a.h5", "w") as file:
        file["x"], file["y"] = x, y
    for paths in (["a.npz"], ["x.npy", "y.npy"], ["a.h5"]):
        arrays = open_source([tmp_path / path for path in paths]).read(2, 6)
        first, second = arrays.values()
        np.testing.assert_array_equal(first, x[2:])
        np.testing.assert_array_equal(second, y[2:])


def test_csv(tmp_path: Path) -> None:
    path = tmp_path / "iris.csv"
    path.write_text("a,species,b\n1,setosa,2\n3,virginica,4.5\n5,setosa,6\n")
    source = open_source([path], label="species")
    arrays = source.read(0, 3)
    np.testing.assert_array_equal(
        arrays["features"], np.array([[1, 2], [3, 4.5], [5, 6]], np.float32)
    )
    assert list(arrays["label"]) == [0, 1, 0] and source.class_names == ("setosa", "virginica")


def test_folder_of_images(tmp_path: Path) -> None:
    image = pytest.importorskip("PIL.Image")
    for name, value in (("cat", 10), ("dog", 200)):
        (tmp_path / "pets" / name).mkdir(parents=True)
        for number in range(2):
            image.fromarray(np.full((4, 5, 3), value + number, np.uint8)).save(
                tmp_path / "pets" / name / f"{number}.png"
            )
    source = open_source([tmp_path / "pets"])
    arrays = source.read(0, 4)
    assert source.class_names == ("cat", "dog") and list(arrays["label"]) == [0, 0, 1, 1]
    assert arrays["image"].shape == (4, 4, 5, 3) and list(arrays["image"][:, 0, 0, 0]) == [
        10,
        11,
        200,
        201,
    ]


def test_folders_within_a_class_folder_belong_to_the_class(tmp_path: Path) -> None:
    image = pytest.importorskip("PIL.Image")
    for value, name in enumerate(["cat/2020/a.png", "cat/b.bmp", "dog/x/y/c.png"]):
        (tmp_path / "pets" / name).parent.mkdir(parents=True, exist_ok=True)
        image.fromarray(np.full((2, 2), value, np.uint8)).save(tmp_path / "pets" / name)
    arrays = open_source([tmp_path / "pets"]).read(0, 3)
    assert list(arrays["label"]) == [0, 0, 1] and list(arrays["image"][:, 0, 0]) == [0, 1, 2]


@pytest.mark.parametrize("dtype", ["uint16", "int32", "float32"])
def test_deep_images_keep_their_values(tmp_path: Path, dtype: str) -> None:
    image = pytest.importorskip("PIL.Image")
    (tmp_path / "scans/a").mkdir(parents=True)
    pixels = np.array([[0, 1], [300, 65535]], dtype) / np.array(7).astype(dtype)
    image.fromarray(pixels.astype(dtype)).save(tmp_path / "scans/a/0.tif")
    found = open_source([tmp_path / "scans"]).read(0, 1)["image"][0]
    assert found.dtype == dtype and found.dtype.isnative
    np.testing.assert_array_equal(found, pixels.astype(dtype))
    image.fromarray(pixels.astype(np.uint8)).save(tmp_path / "scans/a/1.tif")
    with raises(DataError, match=f"uint8.*{dtype}", file=tmp_path / "scans/a/1.tif") as caught:
        open_source([tmp_path / "scans"]).read(0, 2)
    assert "bits" in caught.value.remedy


def test_an_animation_is_not_one_image(tmp_path: Path) -> None:
    image = pytest.importorskip("PIL.Image")
    (tmp_path / "scans/a").mkdir(parents=True)
    frames = [image.fromarray(np.full((2, 2), value, np.uint8)) for value in range(5)]
    frames[0].save(tmp_path / "scans/a/0.gif", save_all=True, append_images=frames[1:])
    with raises(DataError, match="5 images", file=tmp_path / "scans/a/0.gif"):
        open_source([tmp_path / "scans"])


def test_wrong_sources(tmp_path: Path) -> None:
    (tmp_path / "short.gz").write_bytes(gzip.compress(idx(np.zeros((4, 3), np.uint8), 8)[:-1]))
    (tmp_path / "junk").write_bytes(b"hello")
    (tmp_path / "bad.csv").write_text("a,b\n1,2\n3,four\n")
    (tmp_path / "empty").mkdir()
    np.savez(tmp_path / "uneven.npz", x=np.zeros(3), y=np.zeros(4))
    np.savez(tmp_path / "objects.npz", x=np.array([{}], object))
    for name, words in [
        ("short.gz", "11 bytes"),
        ("junk", "magic number"),
        ("bad.csv", "line 3"),
        ("empty", "class folders"),
        ("uneven.npz", "different numbers"),
        ("objects.npz", "Python objects"),
        ("nothing.npz", "not exist"),
    ]:
        with raises(DataError, match=words, file=tmp_path / name):
            open_source([tmp_path / name])


def test_the_label_column_is_the_label_whatever_its_name(tmp_path: Path) -> None:
    path = tmp_path / "iris.csv"
    path.write_text("a;species\n1;setosa\n3;virginica\n")
    assert open_source([path], label="species").label == "label"
    np.savez(tmp_path / "a.npz", x=np.zeros((3, 2), np.float32), category=np.arange(3))
    assert open_source([tmp_path / "a.npz"], label="category").label == "category"
    with raises(DataError, match="category, x", column="kind", option="--label"):
        open_source([tmp_path / "a.npz"], label="kind")


@pytest.mark.parametrize("shape", [(3, 32, 30), (1, 28, 28), (4, 8, 8)])
def test_channels_first(tmp_path: Path, shape: tuple[int, ...]) -> None:
    x = np.arange(5 * np.prod(shape)).reshape(5, *shape)
    np.savez(tmp_path / "a.npz", x=x, y=np.arange(5))
    paths = [tmp_path / "a.npz"]
    for words in ({}, {"channels": "first"}):  # 1, 3 or 4 channels are known by the sizes
        source = open_source(paths, **words)
        turned = source.read(1, 4)
        np.testing.assert_array_equal(turned["x"], x[1:4].transpose(0, 2, 3, 1))
        np.testing.assert_array_equal(turned["y"], [1, 2, 3])
        assert len(source.notes) == (not words)
        assert source.plan and source.plan.array("x").axes == ("sample", "channel", "y", "x")
    np.testing.assert_array_equal(open_source(paths, channels="last").read(0, 5)["x"], x)


def test_many_channels_first_or_steps(tmp_path: Path) -> None:
    """Twelve bands and twelve months look alike: the user says which they are."""
    x, path = np.arange(3 * 12 * 60 * 50.0).reshape(3, 12, 60, 50), tmp_path / "a.npz"
    np.savez(path, x=x, y=np.arange(3))
    with raises(DataError, match=r"\(12, 60, 50\)", file=path, column="x") as caught:
        open_source([path])
    for word in ("--channels-first", "--channels-last", "--axes x=sample,time,y,x"):
        assert word in caught.value.remedy
    for axes, shape in (("sample,channel,y,x", (60, 50, 12)), ("sample,time,y,x", (12, 60, 50))):
        for said in ([axes], [f"x={axes}"]):
            source = open_source([path], plan=read_words(axes=said))
            assert source.read(0, 1)["x"].shape[1:] == shape and not source.notes
    with raises(DataError, match=r"\b4\b.*\b2\b", file=path, column="x", option="--axes"):
        open_source([path], plan=read_words(axes=["x=time,y"]))
    np.savez(path, x=x)  # without labels these are the steps of trajectories
    assert open_source([path]).read(0, 1)["x"].shape[1:] == (12, 60, 50)


@pytest.mark.parametrize(
    "shape", [(32, 32, 3), (28, 28, 1), (3, 4, 4), (3, 3, 3), (64, 64, 8), (10, 3)]
)
def test_channels_last_are_taken_as_they_are(tmp_path: Path, shape: tuple[int, ...]) -> None:
    np.savez(tmp_path / "a.npz", x=np.zeros((2, *shape)))
    assert open_source([tmp_path / "a.npz"]).read(0, 2)["x"].shape == (2, *shape)


@pytest.mark.core
def test_nothing_to_turn(tmp_path: Path) -> None:
    np.savez(tmp_path / "a.npz", x=np.zeros((2, 9)))
    with raises(DataError, file=tmp_path / "a.npz", option="--channels-first"):
        open_source([tmp_path / "a.npz"], channels="first")


def test_torn_files(tmp_path: Path) -> None:
    np.savez(tmp_path / "a.npz", x=np.zeros(300))
    whole = (tmp_path / "a.npz").read_bytes()
    np.save(tmp_path / "a.npy", np.zeros(300))
    row = (tmp_path / "a.npy").read_bytes()
    for name, content in [
        ("cut.npz", whole[:-40]),
        ("bent.npz", whole[:60] + b"\xff" * 60 + whole[120:]),
        ("empty.npz", b""),
        ("empty.npy", b""),
        ("cut.npy", row[:-40]),
        ("short", b"\0\0\x08\x03\0\0"),
        ("cut.gz", gzip.compress(b"\0\0\x08\x01\0\0\0\x05hello")[:-9]),
    ]:
        (tmp_path / name).write_bytes(content)
        with raises(DataError, file=tmp_path / name):
            open_source([tmp_path / name])


@pytest.mark.parametrize("suffix", ["csv", "parquet", "npz"])
def test_whole_numbers_can_be_amounts(tmp_path: Path, suffix: str) -> None:
    ages, path = np.array([30, -4, 71]), tmp_path / f"people.{suffix}"
    if suffix == "csv":
        path.write_text("a,b,age\n" + "".join(f"1.5,2,{age}\n" for age in ages))
    elif suffix == "npz":
        np.savez(path, a=np.ones((3, 2), np.float32), age=ages)
    else:
        pa = pytest.importorskip("pyarrow")
        table = pa.table({"a": [1.0, 2.0, 3.0], "age": ages})
        pytest.importorskip("pyarrow.parquet").write_table(table, path)
    (values,) = [
        array
        for name, array in open_source([path], "age", real_labels=True).read(0, 3).items()
        if name in ("age", "label")
    ]
    assert values.dtype == np.float64
    np.testing.assert_array_equal(values, ages)
    kinds = {array.dtype.kind for array in open_source([path], "age").read(0, 3).values()}
    assert ("i" in kinds) == (suffix == "npz"), "a table knows amounts by numbers below 0"


def test_words_are_no_amounts(tmp_path: Path) -> None:
    (tmp_path / "x.csv").write_text("a,kind\n1,cat\n2,dog\n")
    with raises(DataError, column="label", option="--real-labels"):
        open_source([tmp_path / "x.csv"], "kind", real_labels=True)


def test_arrays_without_values_or_samples(tmp_path: Path) -> None:
    for name, array, message in (
        ("wide", np.ones((6, 0)), r"\(0,\)"),
        ("single", np.array(3.0), "single number"),
    ):
        np.save(tmp_path / f"{name}.npy", array)
        with pytest.raises(DataError, match=message):
            infer_fields(open_source([tmp_path / f"{name}.npy"]))
