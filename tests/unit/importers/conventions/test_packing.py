"""What stored numbers stand for: each rule of the CF conventions, in each command's way to read."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mpidl.comm.context import Context
from mpidl.data.loading.validate import check_values
from mpidl.data.schema.packing import Packing
from mpidl.data.schema.plan_options import read_words
from mpidl.data.storage.hdf5 import h5py
from mpidl.data.storage.reader import Reader
from mpidl.errors import ConfigError
from mpidl.importers.formats import open_source
from mpidl.importers.planning.index import IndexOptions, index_files
from mpidl.importers.planning.inspection import open_parts, scan
from tests.support.raising import raises

pytestmark = pytest.mark.ci

NAN = np.nan
UNWRITTEN = 9.969209968386869e36  # what the NetCDF library writes where nobody has written
# rule -> dtype, attributes, stored numbers, values
RULES: dict[str, tuple[str, dict[str, Any], list[float], list[float]]] = {
    "_FillValue": ("f4", {"_FillValue": np.float32(1e20)}, [1, 1e20, 3], [1, NAN, 3]),
    "missing_value": ("f4", {"missing_value": np.float32(-99)}, [1, -99, 3], [1, NAN, 3]),
    "several missing values": ("f4", {"missing_value": [-8.0, -9.0]}, [1, -8, -9], [1, NAN, NAN]),
    "both": ("f8", {"_FillValue": -1.0, "missing_value": -2.0}, [-1, -2, 3], [NAN, NAN, 3]),
    "a missing value in words": ("f4", {"missing_value": "-999."}, [1, -999, 3], [1, NAN, 3]),
    "valid_range": ("f4", {"valid_range": [0.0, 1.0]}, [0.5, 2.54, -1], [0.5, NAN, NAN]),
    "valid_min": ("f4", {"valid_min": np.float32(0.1)}, [0.1, 0, 2], [0.1, NAN, 2]),
    "valid_max": ("i2", {"valid_max": np.int16(100)}, [1, 251, 100], [1, NAN, 100]),
    "a default fill value": ("f4", {}, [1, UNWRITTEN, 3], [1, NAN, 3]),
    "scale_factor, add_offset": (
        "i2",
        {"scale_factor": 0.5, "add_offset": 10.0, "_FillValue": np.int16(-1)},
        [4, -1, 0],
        [12, NAN, 10],
    ),
    "a packed valid_range": (
        "i2",
        {"scale_factor": 0.5, "valid_range": np.array([0, 8], np.int16)},
        [4, 9, 8],
        [2, NAN, 4],
    ),
    "a valid_range of values": (
        "i2",
        {"scale_factor": -0.5, "valid_range": [-4.0, 0.0]},
        [4, 9, -1],
        [-2, NAN, NAN],
    ),
    "_Unsigned": (
        "i1",
        {"_Unsigned": "true", "_FillValue": np.int8(-1)},
        [1, -1, -2],
        [1, NAN, 254],
    ),
}


@pytest.mark.core
@pytest.mark.parametrize("rule", RULES)
def test_each_rule(rule: str) -> None:
    dtype, attributes, stored, values = RULES[rule]
    packing = Packing.of(dtype, attributes)
    np.testing.assert_allclose(packing.decode(np.array(stored, dtype)), values, rtol=1e-6)


@pytest.fixture
def every_rule(tmp_path: Path) -> Path:
    """A NetCDF file with a variable for each rule."""
    with h5py.File(tmp_path / "all.nc", "w") as file:
        file["time"] = np.arange(3.0)
        file["time"].make_scale("time")
        for number, (dtype, attributes, stored, _) in enumerate(RULES.values()):
            item = file.create_dataset(f"v{number}", data=np.array(stored, dtype))
            item.dims[0].attach_scale(file["time"])
            item.attrs.update(attributes)
    return tmp_path / "all.nc"


@pytest.mark.slow
def test_files_are_copied_and_shown_by_these_rules(every_rule: Path) -> None:
    source = open_source([every_rule])
    (part,) = (part for part in open_parts([every_rule]) if part.samples == 3)
    shown, _ = scan(part, 0)
    for number, (rule, (*_, values)) in enumerate(RULES.items()):
        found = source.read(0, 3)[f"v{number}"]
        np.testing.assert_allclose(found, values, rtol=1e-6, err_msg=rule)
        assert shown[f"v{number}"]["nan"] == np.isnan(values).sum(), rule
        assert shown[f"v{number}"]["mean"] == pytest.approx(np.nanmean(values)), rule


@pytest.mark.parametrize("unpack", [True, False])
def test_files_in_place_are_read_by_these_rules(
    every_rule: Path, context: Context, unpack: bool
) -> None:
    """Means replace the same missing values, whether or not the values stay packed."""
    names = [f"v{number}" for number in range(len(RULES))]
    options = IndexOptions(features=names, missing=True, unpack=unpack)
    index_files([every_rule], every_rule.parent / "set", options, context)
    with Reader(every_rule.parent / "set") as reader:
        arrays = reader.read([(0, 3)])
        check_values(reader, arrays, [(0, 3)])
        for name, (rule, (dtype, attributes, stored, values)) in zip(
            names, RULES.items(), strict=True
        ):
            numbers = Packing.of(dtype, attributes).signed(np.array(stored, dtype))
            if unpack and "scale_factor" in attributes:
                numbers = np.array(values)
            good = ~np.isnan(values)
            np.testing.assert_array_equal(arrays[name][good], numbers[good], err_msg=rule)
            mean = numbers[good].astype(np.float64).mean()
            near = 0.51 if numbers.dtype.kind in "iu" else 1e-6 * abs(mean)
            assert np.abs(arrays[name][~good] - mean).max() <= near, rule


def test_a_user_names_missing_values(tmp_path: Path) -> None:
    with h5py.File(tmp_path / "a.nc", "w") as file:
        file["time"] = np.arange(3.0)
        file["time"].make_scale("time")
        for name in "uv":
            file[name] = np.array([1, -999, 5], np.float32)
            file[name].dims[0].attach_scale(file["time"])
    plan = read_words(missing=["u=-999"])
    found = open_source([tmp_path / "a.nc"], plan=plan).read(0, 3)
    assert np.isnan(found["u"]).tolist() == [False, True, False] and found["v"][1] == -999
    found = open_source([tmp_path / "a.nc"], plan=read_words(missing=["-999", "5"])).read(0, 3)
    assert np.isnan(found["v"]).tolist() == [False, True, True]
    with raises(ConfigError, match="'n/a'", option="--missing-value"):
        open_source([tmp_path / "a.nc"], plan=read_words(missing=["u=n/a"]))


@pytest.mark.core
def test_unwritten_whole_numbers_need_a_file_that_says_so() -> None:
    """-32767 is a sound in one file, and nothing in another."""
    stored = np.array([1, -32767], np.int16)
    assert not Packing.of("i2", {}).marks.find(stored).any()
    packing = Packing.of("i2", {}, unwritten=np.int16(-32767))
    assert packing.marks.find(stored).tolist() == [False, True]
    assert packing.decode(stored).dtype == np.int16, "an amount that lacks nothing stays whole"
    assert not Packing.of("u1", {}, unwritten=np.uint8(255)).marks.values


@pytest.mark.parametrize("suffix", [".npy", ".npz", ".h5", ".nc"])
def test_missing_values_of_any_arrays(tmp_path: Path, suffix: str) -> None:
    x, path = np.array([[1, -999], [3, 4], [5, 6]], np.float32), tmp_path / f"a{suffix}"
    if suffix == ".npy":
        np.save(path, x)
    elif suffix == ".npz":
        np.savez(path, x=x)
    else:
        with h5py.File(path, "w") as file:
            file["x"], file["time"], file["part"] = x, np.arange(3.0), np.arange(2.0)
            for axis, name in enumerate(("time", "part")):
                file[name].make_scale(name)
                file["x"].dims[axis].attach_scale(file[name])
    source = open_source([path], plan=read_words(missing=["-999"]), missing=True)
    (found,) = (one for one in source.read(0, 3).values() if one.ndim == 2)
    assert np.isnan(found).sum() == 1 and np.isnan(found[0, 1])


def test_files_in_place_have_what_a_user_calls_missing(tmp_path: Path, context: Context) -> None:
    with h5py.File(tmp_path / "a.h5", "w") as file:
        file["x"] = np.array([[1, -999], [3, 4], [5, 6]], np.float32)
    options = IndexOptions(plan=read_words(missing=["x=-999"]), missing=True)
    found = index_files([tmp_path / "a.h5"], tmp_path / "set", options, context)
    assert found.manifest.fields["x"].fill == -999
    assert found.manifest.fields["x"].statistics.channel_means == (3, 5)  # type: ignore[union-attr]
