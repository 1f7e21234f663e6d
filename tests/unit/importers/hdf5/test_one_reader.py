"""All ways of selecting HDF5 arrays have the same rules, and give the values that h5py reads."""

import shutil
from pathlib import Path

import numpy as np
import pytest

from mpidl.cli.main import main
from mpidl.data import Reader
from mpidl.data.schema.plan import ArrayPlan, ReadingPlan
from mpidl.data.storage.hdf5 import h5py
from mpidl.errors import DataError
from mpidl.importers.formats import open_source
from tests.support.raising import raises

pytestmark = pytest.mark.ci


def write(path, arrays, **options):
    with h5py.File(path, "w") as file:
        for name, array in arrays.items():
            file.create_dataset(name, data=array, **(options if np.size(array) > 1 else {}))
    return path


def with_axes(**axes):
    return ReadingPlan(arrays={name: ArrayPlan(tuple(names)) for name, names in axes.items()})


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("layout", ["rows", "inner", "pattern", "group", "file"])
def test_any_range_has_the_values_of_h5py(tmp_path, layout, seed):
    rng = np.random.default_rng(seed)
    dtype = rng.choice(["<f4", ">f8", "i2"])
    groups = ["s2", "s10"] if layout in ("pattern", "group") else ["s"]
    paths = []
    expected = []
    for number in range(3):
        arrays = {}
        for group in groups:
            shape = {"inner": (3, rng.integers(1, 9), 5), "file": (3, 5), "group": (3, 5)}
            size = shape.get(layout, (rng.integers(1, 9), 3, 5))
            arrays[f"{group}/u"] = rng.integers(1, 99, size).astype(dtype)
        paths.append(write(tmp_path / f"{number}.h5", arrays, compression=[None, 1][seed % 2]))
        with h5py.File(paths[-1]) as file:
            for array in (file[name][()] for name in arrays):
                turned = array.swapaxes(0, 1) if layout == "inner" else array
                expected.append(turned.reshape(-1, 3, 5))
    options = {
        "inner": {"plan": with_axes(u=["y", "sample", "x"])},
        "pattern": {"features": ["s*/u"]},
        "group": {"sample_per": "group"},
        "file": {"sample_per": "file"},
    }
    source = open_source(paths, **options.get(layout, {}))
    values = np.concatenate(expected)
    assert source.samples == len(values)
    for start, stop in [(0, len(values)), *np.sort(rng.integers(0, len(values) + 1, (8, 2)))]:
        np.testing.assert_array_equal(source.read(start, stop)["u"], values[start:stop])


@pytest.mark.parametrize(
    "options", [{"features": ["u"]}, {"features": ["s*/u"]}, {"sample_per": "group"}]
)
def test_each_array_has_its_own_scale_but_all_have_one_unit(tmp_path, options):
    stored = np.int16([[2, 4]])
    names = ["s1/u"] if options.get("features") == ["u"] else ["s1/u", "s2/u"]
    paths = [write(tmp_path / f"{n}.h5", dict.fromkeys(names, stored)) for n in range(2)]
    expected = []
    for path in paths:
        with h5py.File(path, "r+") as file:
            for name in names:
                file[name].attrs.update(scale_factor=len(expected) + 0.5, units="K")
                expected += list(stored[0] * (len(expected) + 0.5))
    source = open_source(paths, **options)
    assert source.read(0, source.samples)["u"].ravel().tolist() == expected
    paths[1] = Path(shutil.copy(paths[1], tmp_path / "meters.h5"))
    with h5py.File(paths[1], "r+") as file:
        file[names[-1]].attrs["units"] = "m"
    with raises(DataError, match="meters.h5"):
        open_source(paths, **options)


def test_groups_with_different_scales_cannot_stay_in_place(tmp_path):
    path = write(tmp_path / "a.h5", dict.fromkeys(["s1/u", "s2/u"], np.int16([2, 4])))
    with h5py.File(path, "r+") as file:
        file["s2/u"].attrs["scale_factor"] = 0.5
    with raises(DataError, file=path, column="u"):
        open_source([path], sample_per="group", in_place=True)


@pytest.mark.parametrize("options", [{}, {"features": ["g/u"]}, {"sample_per": "file"}])
def test_axes_may_name_an_array_by_its_path(tmp_path, options):
    values = np.arange(24.0).reshape(2, 3, 4)
    path = write(tmp_path / "a.h5", {"g/u": values})
    first = "time" if "sample_per" in options else "sample"
    source = open_source([path], plan=with_axes(**{"g/u": [first, "channel", "x"]}), **options)
    actual = source.read(0, source.samples)["u"].reshape(2, 4, 3)
    np.testing.assert_array_equal(actual, values.swapaxes(1, 2))


def test_padding_does_not_change_the_fields(tmp_path):
    paths = [
        write(tmp_path / f"{width}.h5", {"x": np.ones((2, width)), "label": [0, 1]})
        for width in (3, 4)
    ]
    assert list(open_source(paths, features=["x"], pads=True).labels) == ["label"]
    with raises(DataError, file=paths[1], column="x"):
        open_source(paths, features=["x"])


@pytest.mark.parametrize("options", [{"features": ["s*/u"]}, {"sample_per": "group"}])
def test_selected_rows_that_were_never_written_are_refused(tmp_path, options):
    path = write(tmp_path / "a.h5", {"s1/u": np.ones((1, 4)), "s2/u": np.ones((1, 4))})
    with h5py.File(path, "r+") as file:
        file.create_dataset("s3/u", (1, 4), "f8")
    assert not open_source([path], rows=(0, 2), **options).notes
    with raises(DataError, match="never written"):
        open_source([path], rows=(1, 3), **options)


def test_contiguous_arrays_are_read_without_opening_hdf5_again(tmp_path, monkeypatch):
    paths = [write(tmp_path / f"{n}.h5", {"x": np.full((2, 3), n + 1.0)}) for n in range(12)]
    source = open_source(paths)
    monkeypatch.setattr(h5py, "File", None)
    assert source.read(0, 24)["x"][::2, 0].tolist() == list(range(1, 13))


def test_a_replaced_file_is_located_again(tmp_path):
    paths = [write(tmp_path / f"{n}.h5", {"x": np.ones((2, 3))}) for n in range(2)]
    source = open_source(paths)
    write(paths[1], {"before": np.zeros(100), "x": np.full((2, 3), 2.0)})
    assert source.read(2, 4)["x"].tolist() == [[2, 2, 2]] * 2


def write_packed_samples(folder):
    """Return files of different lengths and scales, and their unpacked values."""
    paths = [write(folder / f"{n}.h5", {"u": np.arange(1, 3 + n, dtype="i2")}) for n in range(3)]
    for number, path in enumerate(paths):
        with h5py.File(path, "r+") as file:
            file["u"].attrs["scale_factor"] = np.float32(number + 0.5)
    return paths, [(np.arange(1, 3 + n) * (n + 0.5)).tolist() for n in range(3)]


def test_separate_samples_are_unpacked_in_place(tmp_path):
    paths, expected = write_packed_samples(tmp_path)
    assert not main(["index", *map(str, paths), "--sample-per", "file", "--out", f"{tmp_path}/set"])
    with Reader(tmp_path / "set") as reader:
        assert [row.tolist() for row in reader.read([(0, 3)])["u"]] == expected


@pytest.mark.parametrize("in_place", [False, True])
def test_a_model_of_packed_samples_gets_packed_numbers(tmp_path, in_place):
    paths, _ = write_packed_samples(tmp_path)
    options = {"sample_per": "file", "known": {"u": {"scale_factor": 0.5}}, "in_place": in_place}
    assert open_source(paths[:1], **options).read(0, 1)["u"].tolist() == [[1, 2]]
    with raises(DataError, match="scale_factor", file=paths[1]):
        open_source(paths, **options)


def test_a_label_beside_named_features_is_unpacked(tmp_path):
    path = write(tmp_path / "a.h5", {"x": np.ones((2, 3)), "target": np.int16([1, 3])})
    with h5py.File(path, "r+") as file:
        file["target"].attrs["scale_factor"] = 0.5
    assert open_source([path], features=["x"]).read(0, 2)["target"].tolist() == [0.5, 1.5]
