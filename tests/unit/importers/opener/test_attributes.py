"""A file's attributes change computed values only with a message, whose remedy works."""

import re
from pathlib import Path

import numpy as np
import pytest

from tests.support.data.opened import read_all

xarray = pytest.importorskip("xarray")
KELVIN = np.linspace(270, 300, 61)
HEAD = """import xarray
def read(path):
    dataset = xarray.load_dataset(path, mask_and_scale={decodes})
    with xarray.set_options(keep_attrs=True):  # the default since 2025.11
        x = dataset.x
        {line}
    {remedy}
    return dataset
"""
PACKED = {"dtype": "int16", "scale_factor": 0.02, "_FillValue": -1}
SHIFTED = {"dtype": "int32", "add_offset": 200.0, "scale_factor": 0.5, "_FillValue": -1}
FILLED = {"_FillValue": 0.0}


def shard(shell, encoding, attributes, decodes, line, remedy="", fails=False):
    grid = xarray.Dataset({"x": ("sample", KELVIN, attributes), "y": ("sample", np.sin(KELVIN))})
    grid.to_netcdf("a.nc", engine="h5netcdf", encoding={"x": encoding})
    Path("readers.py").write_text(HEAD.format(decodes=decodes, line=line, remedy=remedy))
    options = "--feature x --label y --missing mean --overwrite --out data"
    return shell(f"shard a.nc --open readers.py:read {options}", fails)


@pytest.mark.parametrize(
    ("encoding", "attributes", "decodes", "line", "shift", "key"),
    [
        (PACKED, {}, False, "dataset['x'] = x * 0.02", 0, "scale_factor"),
        (PACKED, {}, False, "x.values = x.values * 0.02", 0, "scale_factor"),
        (SHIFTED, {}, False, "dataset['x'] = x / 2 + 200", 0, "add_offset"),
        (FILLED, {}, False, "dataset['x'] = x - 273", -273, "_FillValue"),
        ({}, {"valid_min": 260.0}, True, "dataset['x'] = x - 20", -20, "valid_min"),
        ({}, {"valid_range": [0.0, 310.0]}, True, "x.values += 20", 20, "valid_range"),
        (PACKED, {"valid_max": np.int16(20000)}, True, "dataset['x'] = x + 1", 1, "valid_max"),
    ],
)
def test_a_doubtful_attribute_is_named(shell, encoding, attributes, decodes, line, shift, key):
    case = shell, encoding, attributes, decodes, line
    message = shard(*case, fails=shift != 1)  # a range in packed units is ignored
    assert f"the attribute {key} of 'x'" in message
    remedy = "; ".join(re.findall(r"del \S+\]", message))
    assert "warning" not in shard(*case, remedy)
    np.testing.assert_allclose(read_all("data")["x"], KELVIN + shift, atol=1e-4)


def test_packed_values_are_unpacked_as_advised(shell):
    case = shell, PACKED, {}, False, "dataset['x'] = x.astype('f4')"
    remedy = re.search(r"apply it with (\S+)", shard(*case, fails=True))[1]
    assert "warning" not in shard(*case, f"dataset = {remedy}")
    np.testing.assert_allclose(read_all("data")["x"], KELVIN, atol=1e-4)


@pytest.mark.parametrize("decodes", [False, True])
@pytest.mark.parametrize("encoding", [PACKED, SHIFTED, FILLED])
def test_unchanged_values_get_no_warning(shell, encoding, decodes):
    attributes = {"valid_min": np.array(1, encoding.get("dtype", "f8"))}
    assert "warning" not in shard(shell, encoding, attributes, decodes, "pass")
    np.testing.assert_allclose(read_all("data")["x"], KELVIN, atol=1e-4)
