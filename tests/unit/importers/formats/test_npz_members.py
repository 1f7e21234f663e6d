"""The members of an .npz archive are read as NumPy reads them, and their checksums are verified."""

import numpy as np
import pytest

from mpidl.errors import DataError
from mpidl.importers.formats import open_source
from tests.support.raising import raises


@pytest.mark.parametrize("dtype", ["f4", ">f8", "u1", "?"])
@pytest.mark.parametrize("order", ["C", "F"])
@pytest.mark.parametrize("save", [np.savez, np.savez_compressed])
def test_members_equal_what_was_saved(tmp_path, monkeypatch, rng, save, order, dtype):
    x, y = rng.integers(0, 2, (50, 3, 7)).astype(dtype, order=order), rng.random(50)
    save(tmp_path / "a.npz", x=x, y=y)
    if save is np.savez:  # it needs no second read
        monkeypatch.delattr(np.lib.npyio.NpzFile, "__getitem__")
    arrays = open_source([tmp_path / "a.npz"]).read(0, 50)
    np.testing.assert_array_equal(arrays["x"], x)
    np.testing.assert_array_equal(arrays["y"], y)


@pytest.mark.parametrize("place", ["header", "values"])
def test_a_changed_bit_is_an_error(tmp_path, rng, place):
    path, x = tmp_path / "a.npz", rng.random((50, 4))
    np.savez(path, x=x, y=x[:, 0])
    data = bytearray(path.read_bytes())
    if place == "header":
        data[data.index(b"<f8")] ^= 2  # to ">f8"
    else:
        data[data.index(x[20].tobytes())] ^= 2
    path.write_bytes(data)
    with raises(DataError, match="CRC", file=path):
        open_source([path])
