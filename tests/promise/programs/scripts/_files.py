"""Input files, and summaries of the datasets and tables that mpidl writes."""

import csv
import json
import os
from pathlib import Path
from unittest import mock

import numpy as np
from _common import command, context, summarize

import mpidl

PACKING = {"scale_factor": 0.01, "add_offset": 280.0}
PACKED = np.linspace(-2000, 2000, 80).astype("i2").reshape(20, 4)


def as_release(release):
    return mock.patch.dict(os.environ, MPIDL_COMPAT=release)


def normal(*shape):
    return np.random.RandomState(sum(shape)).standard_normal(shape).astype("f4")


def write_hdf5(name, arrays, attributes=None):
    import h5py

    if context.rank == 0:
        with h5py.File(name, "w") as file:
            for key, array in arrays.items():
                file[key] = array
                file[key].attrs.update((attributes or {}).get(key, {}))
    context.barrier()


def read_dataset(folder):
    with mpidl.Reader(folder) as reader:
        arrays = reader.read([(0, len(reader))])
        arrays = {name: np.nan_to_num(array, nan=-99) for name, array in arrays.items()}
        return {
            name: [reader.fields[name].role, str(array.dtype), [*array.shape], *summarize(array)]
            for name, array in arrays.items()
        }


def convert(line):
    command(f"{line} --out converted --overwrite")
    fields = read_dataset("converted")
    context.barrier()
    return fields


def shard_images():
    """Write `data`, in which the label of each of the 23 images is its index."""
    write_hdf5("images.h5", {"x": normal(23, 4, 5, 3), "y": np.arange(23)})
    command("shard images.h5 --feature x --label y --out data")


def read_header(name):
    return next(csv.reader(Path(name).read_text().splitlines()))


def read_jsonl(name):
    """Return the records as lists of pairs, so that the order of the fields is compared."""
    return [[*json.loads(line).items()] for line in Path(name).read_text().splitlines()]
