"""Writes and checks HDF5 files with one group per sample."""

import numpy as np

from mpidl.data import Reader
from mpidl.data.storage.hdf5 import h5py


def molecule(index):
    rng = np.random.default_rng(index)
    return {
        "positions": rng.normal(size=(index % 4, 3)),
        "edges": rng.integers(9, size=(2, index % 3)),
        "pbc": rng.random(3) < 0.5,
        "properties/energy": np.float64(index),
        "weights/energy": np.float32(1),
    }


def write_files(folder, make, count):
    folder.mkdir(exist_ok=True)
    for index in range(count):
        with h5py.File(folder / f"{index}.h5", "w") as file:
            file.update(make(index))
    return [folder / f"{index}.h5" for index in range(count)]


def write_groups(folder, make, count):
    """Write two files of `count` groups each, below a common group."""

    def groups(number):
        indices = range(number * count, (number + 1) * count)
        return {f"batch/config_{i}/{k}": v for i in indices for k, v in make(i).items()}

    return write_files(folder, groups, 2)


def assert_stored(folder, make, indices):
    with Reader(folder) as reader:
        assert len(reader) == len(indices)
        place = np.arange(len(indices))[::-1].copy()
        arrays = reader.read([(0, len(reader))], place=place)
    for path in make(0):
        name = path.replace("/", ".") if "energy" in path else path.rpartition("/")[2]
        for sample, index in zip(
            reader.fields[name].decode(arrays[name])[::-1], indices, strict=True
        ):
            np.testing.assert_array_equal(sample, make(index)[path], strict=True)
