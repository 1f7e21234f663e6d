"""`--read NAME=drop` either removes an array, or is an error."""

import json
import struct
import tarfile
from pathlib import Path

import numpy as np
import pytest

from mpidl.assembly.history.leaks import list_leaks
from mpidl.data import Reader
from mpidl.data.schema.manifest import load_manifest
from tests.support.data.planned import write_arrays

X, EXTRA = np.random.default_rng(0).normal(size=(2, 200, 3))
ARRAYS = {"x": X, "extra": EXTRA, "y": 2 * X[:, 1]}


def shard_with_and_without_typo(shell, command):
    assert "has no array 'typo'" in shell(f"{command} --read typo=drop --out data", fails=True)
    shell(f"{command} --out data")


def write_source(name, shell):
    if name == "a.npz":
        np.savez(name, **ARRAYS)
    elif name == "parts.npz":
        np.savez(name, **{f"{n}_{part}": ARRAYS[n] for n in ARRAYS for part in ("train", "test")})
    elif name == "a.mat":
        pytest.importorskip("scipy.io").savemat(name, ARRAYS, oned_as="column")
    elif name == "a.h5":
        write_arrays(name, ARRAYS)
    elif name == "groups.h5":
        write_arrays(name, {f"g{i}/{n}": ARRAYS[n][i] for n in ARRAYS for i in range(5)})
    elif name == "stored":
        write_source("a.npz", shell)
        shell("shard a.npz --out stored")
    elif name == "rows.py:ROWS":
        Path("rows.py").write_text("ROWS = [dict(x=[i], extra=[i], y=i / 3) for i in range(5)]")
    else:
        variables = {n: (("sample", "column")[: a.ndim], a) for n, a in ARRAYS.items()}
        dataset = pytest.importorskip("xarray").Dataset(variables)
        if name == "a.zarr":
            pytest.importorskip("zarr")
            dataset.to_zarr(name, zarr_format=2)
        else:
            dataset.to_netcdf(name, engine="h5netcdf", group="g" if name == "group.nc" else None)


@pytest.mark.parametrize(
    "source",
    [
        "a.npz",
        "parts.npz --part train",
        "a.mat",
        "a.h5",
        "groups.h5 --sample-per group",
        "stored",
        "rows.py:ROWS",
        "a.nc",
        "group.nc",
        pytest.param("a.zarr", marks=pytest.mark.slow),
    ],
)
def test_only_a_misspelled_name_is_an_error(shell, source):
    write_source(source.split()[0], shell)
    shard_with_and_without_typo(shell, f"shard {source} --read extra=drop")
    assert set(load_manifest("data").fields) == {"x", "y"}


@pytest.mark.parametrize("source", ["a.idx", "a.txt --window 4", "images", "a.tar"])
def test_a_format_with_fixed_fields_reports_the_name(shell, source):
    Path("a.idx").write_bytes(struct.pack(">3I", 0x802, 4, 2) + bytes(range(8)))
    Path("a.txt").write_text("a few windows of text")
    with tarfile.open("a.tar", "w") as archive:
        for label in "01":
            Path("images", label).mkdir(parents=True)
            pytest.importorskip("PIL.Image").new("L", (4, 4)).save(f"images/{label}/a.png")
            archive.add(f"images/{label}/a.png", f"{label}.png")
            Path("label").write_text(label)
            archive.add("label", f"{label}.cls")
    shard_with_and_without_typo(shell, f"shard {source}")


@pytest.mark.parametrize("source", ["a.parquet", "a.jsonl"])
def test_a_corpus_in_a_column_reports_only_a_misspelled_name(shell, source):
    row = {"text": "a few windows of text", "year": 1999}
    table = pytest.importorskip("pyarrow").Table.from_pylist([row])
    pytest.importorskip("pyarrow.parquet").write_table(table, "a.parquet")
    Path("a.jsonl").write_text(json.dumps(row))
    shard_with_and_without_typo(shell, f"shard {source} --format text --window 4 --read year=drop")


@pytest.mark.parametrize(
    "options",
    [
        "--feature */x --read extra=drop",
        "--feature */x --read */x/extra=drop",
        "list.csv --feature {run}/x --read extra=drop --read run=drop",
    ],
)
def test_only_a_misspelled_member_is_an_error(shell, options):
    records = np.rec.fromarrays(X.T, names="a,b,extra")
    write_arrays("a.h5", {"first/x": records, "second/x": records})
    Path("list.csv").write_text("run,y\nfirst,0.5\nsecond,1.5\n")
    shard_with_and_without_typo(shell, f"shard a.h5 {options}")
    assert load_manifest("data").fields["x"].shape[-1] == 2


COUNTING = """
import dataclasses

@dataclasses.dataclass
class Unset:
    cache: object = dataclasses.field(init=False)

class Plain:
    reads = 0
    extras = {}

    def __len__(self):
        return 4

    def __getitem__(self, index):
        self.reads += 1
        return {"x": [self.reads], **self.extras}

class Extended(Plain):
    extras = {"unset": Unset(), "empty": {}, "none": None}
"""


def test_the_check_reads_no_further_sample_and_no_dropped_value(shell):
    Path("rows.py").write_text(COUNTING)
    shell("shard rows.py:Plain --out plain")
    drops = "--read unset=drop --read empty=drop --read none=drop"
    assert "no effect" not in shell(f"shard rows.py:Extended {drops} --out extended")
    with Reader("plain") as plain, Reader("extended") as extended:
        np.testing.assert_equal(extended.read([(0, 4)]), plain.read([(0, 4)]))


def test_a_leaking_column_of_an_array_cannot_be_dropped_by_name(shell):
    np.save("x.npy", X)
    np.save("y.npy", ARRAYS["y"])
    assert "has no array" in shell("shard x.npy y.npy --read features[1]=drop --out data", True)
    shell("shard x.npy y.npy --out data")
    (leak,) = list_leaks(Path("data"), {})
    assert "features[1]" in leak.what
    assert "--read" not in leak.remedy
