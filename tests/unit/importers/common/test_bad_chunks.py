"""`mpidl shard` and `mpidl index` report unwritten samples, bad chunks and missing filters."""

from __future__ import annotations

import shutil
import subprocess
import sys
import zlib

import numpy as np
import pytest

from mpidl.cli.main import main
from mpidl.data import Reader
from mpidl.data.storage.arrays import blank_rows
from mpidl.data.storage.arrays.unwritten import find_unwritten
from mpidl.data.storage.hdf5 import h5py
from mpidl.data.storage.native import count_lzf_bytes

VALUES = np.random.default_rng(0).random((16, 8, 64), np.float32)
COMMANDS = [
    "index a.h5",
    "shard a.h5",
    "index a.h5 --sample-per file",
    "shard a.h5 --sample-per file",
    "shard a.nc --feature x",
]


@pytest.fixture
def run(tmp_path, monkeypatch, capfd):
    monkeypatch.chdir(tmp_path)

    def call(command):
        status = main([*command.split(), "--out", "set", "--overwrite"])
        return status, " ".join("".join(capfd.readouterr()).split())

    return call


def write(command, box=..., **options):
    options = {"chunks": (4, 4, 64), "compression": "gzip"} | options
    with h5py.File(command.split()[1], "w", libver=options.pop("libver", None)) as file:
        dataset = file.create_dataset("x", VALUES.shape, "f4", **options)
        dataset[box] = VALUES[box]
        for axis, name in enumerate(["time", "lat", "lon"] if ".nc" in command else []):
            file[name] = np.arange(VALUES.shape[axis])
            file[name].make_scale(name)
            dataset.dims[axis].attach_scale(file[name])


@pytest.mark.ci("index a.h5")
@pytest.mark.slow
@pytest.mark.parametrize("command", COMMANDS)
def test_unwritten_samples_are_reported_but_masked_regions_are_not(run, command):
    for box, options, is_reported in [
        (np.s_[:], {}, False),
        (np.s_[:8], {}, True),
        (np.s_[:, :4], {}, True),
        (np.s_[:, :4], {"fillvalue": -1}, False),
        (np.s_[:, :4], {"fillvalue": -1, "compression": None}, False),
    ]:
        command = command.replace(" a", " aa")  # xarray keeps files open
        write(command, box, **options)
        status, output = run(command)
        assert ("never written" in output) == is_reported, output
        assert bool(status) == (box == np.s_[:8] and "per file" not in command), output


@pytest.mark.ci
@pytest.mark.parametrize("libver", ["earliest", "latest"])
def test_the_report_lists_the_unwritten_rows_that_are_used(run, libver):
    write("index a.h5", np.s_[4:12], fillvalue=-1, libver=libver)
    assert "(0:4, 12:16)" in run("index a.h5")[1]
    assert "never written" not in run("index a.h5 --rows 4:12")[1]


def preallocated():
    properties = h5py.h5p.create(h5py.h5p.DATASET_CREATE)
    properties.set_alloc_time(h5py.h5d.ALLOC_TIME_EARLY)  # as parallel HDF5 does
    return properties


@pytest.mark.ci("index a.h5")
@pytest.mark.slow
@pytest.mark.parametrize("command", COMMANDS)
def test_preallocated_samples_are_reported(run, command):
    is_one_sample = "per file" in command
    for options in [{}, {"compression": None}, {"compression": None, "chunks": None}]:
        for rows in (0 if is_one_sample else 11, 16):
            command = command.replace(" a", " aa")
            write(command, np.s_[:rows], dcpl=preallocated(), **options)
            status, output = run(command)
            assert status == 0 and ("may be unwritten" in output) == (rows < 16), output
            assert rows != 11 or "(11:16)" in output


@pytest.mark.parametrize("seed", range(6))
def test_the_blocks_of_several_ranks_are_found_exactly(seed, tmp_path):
    rng = np.random.default_rng(seed)
    ranges = [(low + int(rng.integers(20, 90)), low + 101) for low in range(0, 404, 101)]
    axis, fill = seed % 2, [0, np.nan, -1][seed % 3]
    values = rng.uniform(1, 2, (404, [1, 5, 4200][seed // 2])).astype("f4")
    for start, stop in ranges:
        values[start:stop] = fill
    with h5py.File(tmp_path / "a.h5", "w") as file:
        data = values.swapaxes(0, axis)
        dataset = file.create_dataset("x", data=data, fillvalue=fill, dcpl=preallocated())
        assert find_unwritten(dataset, file.filename, axis).ranges == ranges


@pytest.mark.parametrize(
    ("shape", "blank", "options", "is_reported"),
    [
        ((40, 4), (38, 40), {}, True),
        ((40, 7), (39, 40), {}, False),  # too few values
        ((40, 8), (39, 40), {"filled": 0.5}, False),  # sparse data
        ((40, 8), (20, 40), {"filled": 0.5}, False),
        ((40, 8), (10, 30), {}, False),  # a serial program writes in order
        ((40, 8), (0, 40), {}, False),
        ((40, 8), (20, 40), {"chunks": (4, 8)}, False),
        ((40, 8), (10, 18), {"early": True, "filled": 0.5}, True),
        ((40, 8), (10, 17), {"early": True, "filled": 0.5}, False),
        ((40, 8), (10, 11), {"early": True}, True),
        ((40, 8), (0, 2), {"early": True}, True),
        ((40, 8), (0, 1), {"early": True}, False),  # an initial condition
        ((40,), (0, 9), {"early": True}, True),
        ((40,), (8, 16), {"early": True}, True),
        ((40,), (7, 16), {"early": True}, False),  # too few neighbors to rule out labels
        ((40, 2), (36, 40), {}, True),
        ((40, 8), (1, 40), {}, True),
        ((2, 8), (1, 2), {"early": True, "compression": "gzip"}, True),
        ((1, 8), (0, 1), {"early": True}, True),
        ((1, 8), (0, 1), {}, False),
        ((5, 8), (0, 5), {"early": True}, True),
        ((40, 8), (31, 40), {"early": True, "compression": "gzip"}, True),
        ((40, 8), (39, 40), {"early": True, "compression": "gzip", "filled": 0.5}, False),
        ((40, 8), (10, 30), {"early": True, "compression": "gzip"}, False),
        ((40, 8), (1, 2), {"early": True}, True),
        ((40, 8), (39, 40), {"early": True}, True),
        ((40, 8), (0, 39), {"early": True}, True),
        ((3, 8), (0, 2), {"early": True}, True),
        ((2, 8), (0, 1), {"early": True}, False),
        ((1, 7), (0, 0), {"early": True}, False),
        ((4, 3, 5000), (3, 4), {}, True),
        ((4, 3, 5000), (3, 4), {"filled": 0.5}, False),
    ],
)
def test_blank_rows_are_reported_only_if_they_stand_out(
    shape, blank, options, is_reported, tmp_path
):
    options = dict(options)
    values = np.random.default_rng(0).uniform(1, 2, shape)
    values *= np.arange(shape[-1]) >= shape[-1] * (1 - options.pop("filled", 1))
    values[slice(*blank)] = 0
    properties = preallocated() if options.pop("early", False) else None
    with h5py.File(tmp_path / "a.h5", "w") as file:
        file.create_dataset("x", data=values, dcpl=properties, **options)
    with h5py.File(tmp_path / "a.h5") as file:
        assert find_unwritten(file["x"], file.filename).ranges == [blank] * is_reported
        as_one_sample = find_unwritten(file["x"], file.filename, None).describe()
        assert bool(as_one_sample) == (properties is not None and not values.any())


@pytest.mark.parametrize("is_early", [False, True])
def test_ordinary_zeros_are_not_reported(is_early, tmp_path):
    rng = np.random.default_rng(0)
    arrays = {
        "sorted labels": np.repeat([2.0, 1.0, 0.0], 50),
        "labels": rng.integers(0, 2, 150),
        "rare masks": rng.random((150, 20)) < 0.01,
        "a start at rest": np.arange(150.0)[:, None] * np.ones(20),
    }
    with h5py.File(tmp_path / "a.h5", "w") as file:
        for name, data in arrays.items():
            dataset = file.create_dataset(
                name, data=data, dcpl=preallocated() if is_early else None
            )
            assert not find_unwritten(dataset, file.filename).describe()


@pytest.mark.ci("shard a.h5")
@pytest.mark.slow
@pytest.mark.parametrize("command", COMMANDS)
def test_a_chunk_that_expands_too_far(run, command):
    write(command)
    name = command.split()[1]
    with h5py.File(name, "r+") as file:
        file["x"].id.write_direct_chunk((8, 0, 0), zlib.compress(bytes(1 << 20)))
    status, output = run(command)
    assert status and name in output and "declared size" in output


def compressions():
    import hdf5plugin as plugin

    yield from ({"compression": name} for name in ("lzf", "szip") if name in h5py.filters.encode)
    yield {"compression": "lzf", "shuffle": True, "fletcher32": True}
    yield {"compression": "gzip", "scaleoffset": 4}
    yield from (plugin.Blosc(), plugin.LZ4(), plugin.Zstd(), plugin.BZip2(), plugin.Bitshuffle())


def enlarge_chunk(name, corner, **options):
    """Replace a chunk by a valid chunk with 8 times as many rows."""
    with h5py.File(name, "r+") as file, h5py.File("donor.h5", "w") as donor:
        shape = (8 * file["x"].chunks[0], *file["x"].chunks[1:])
        values = np.resize(np.arange(50), shape).astype(file["x"].dtype)
        larger = donor.create_dataset("x", data=values, chunks=shape, **options)
        donor.flush()
        file["x"].id.write_direct_chunk(corner, larger.id.read_direct_chunk((0,) * len(shape))[1])


@pytest.mark.slow
@pytest.mark.parametrize("command", COMMANDS)
def test_chunks_that_hdf5_decodes_must_not_expand_too_far(run, command):
    for options in compressions():
        for is_damaged in (False, True):
            command = command.replace(" a", " aa")  # xarray keeps files open
            name = command.split()[1]
            write(command, np.s_[:, :3], fillvalue=0, **options)
            if is_damaged:
                enlarge_chunk(name, (8, 0, 0), **options)
            status, output = run(command)
            assert bool(status) == is_damaged, (options, output)
            assert not is_damaged or (name in output and "declared size" in output)


@pytest.mark.ci
def test_a_chunk_of_a_table_must_not_expand_too_far(run):
    table = np.rec.fromarrays([VALUES[0, 0], VALUES[0, 1]], names="a,y")
    with h5py.File("a.h5", "w") as file:
        file.create_dataset("x", data=table, chunks=(16,), compression="gzip")
    assert run("shard a.h5")[0] == 0
    shutil.copy("a.h5", "b.h5")
    enlarge_chunk("b.h5", (16,), compression="gzip")
    status, output = run("shard b.h5")
    assert status and "b.h5" in output and "declared size" in output


@pytest.mark.ci
@pytest.mark.parametrize("use_c", [True, False])
def test_the_counted_size_of_lzf_data_is_the_original_size(tmp_path, use_c):
    rng = np.random.default_rng(0)
    with h5py.File(tmp_path / "a.h5", "w") as file:
        for case in range(20):
            values = rng.integers(256, size=99, dtype="u1").repeat(rng.choice([1, 1, 5, 400], 99))
            stored = file.create_dataset(
                str(case), data=values, chunks=values.shape, compression="lzf"
            )
            file.flush()
            data = np.frombuffer(stored.id.read_direct_chunk((0,))[1], np.uint8)
            assert count_lzf_bytes(data, use_c=use_c) == len(values)


@pytest.mark.ci("index a.h5")
@pytest.mark.slow
@pytest.mark.parametrize("command", COMMANDS)
def test_an_unused_array_may_have_an_unknown_filter(run, command):
    write(command)
    with h5py.File(command.split()[1], "r+") as file:
        options = {"compression": 32999, "allow_unknown_filter": True}
        other = file.create_dataset("other", data=VALUES[:, 0], **options)
        if "time" in file:
            other.dims[0].attach_scale(file["time"])
            other.dims[1].attach_scale(file["lon"])
    status, output = run(command.removesuffix(" --feature x") + " --feature x")
    assert status == 0, output


@pytest.mark.ci
def test_a_missing_filter_names_the_package_that_has_it(run, monkeypatch):
    monkeypatch.setitem(sys.modules, "hdf5plugin", None)
    write("index a.h5", compression=32999, allow_unknown_filter=True)
    status, output = run("index a.h5")
    assert status and "hdf5plugin" in output


@pytest.mark.slow
def test_blosc_is_read_through_hdf5plugin(run):
    import hdf5plugin

    write("index a.h5", **hdf5plugin.Blosc())
    command = [sys.executable, "-m", "mpidl", "index", "a.h5", "--out", "set"]
    subprocess.run(command, check=True)  # a process that has not imported the package
    with Reader("set") as reader:
        np.testing.assert_array_equal(reader.read([(0, 16)])["x"], VALUES)


@pytest.mark.parametrize(
    ("shape", "axis", "sizes"),
    [
        ((50, 2, 30), 0, [6, 6, 12, 16, 16, 4]),
        ((2, 14, 40), 2, [6, 6, 12, 4]),
        ((3, 4), None, [6, 6]),
        ((3, 17, 17), 0, [17] * 17),
        ((3, 6), 0, [6]),
    ],
)
def test_a_sample_is_read_once_in_slabs_that_double_up_to_a_limit(
    shape, axis, sizes, tmp_path, monkeypatch
):
    monkeypatch.setattr(blank_rows, "SLAB", 6)
    monkeypatch.setattr(blank_rows, "LARGEST_READ", 16)
    values = np.arange(np.prod(shape)).reshape(shape)
    with h5py.File(tmp_path / "a.h5", "w") as file:
        slabs = [*blank_rows._RowProbe(file.create_dataset("x", data=values), "", axis).read(1)]
    sample = values if axis is None else values.take(1, axis)
    assert [slab.size for slab in slabs] == sizes
    assert sorted(np.concatenate(slabs, axis=None)) == sample.ravel().tolist()


def test_large_samples_and_compressed_columns_are_not_examined(tmp_path, monkeypatch):
    monkeypatch.setattr(blank_rows, "LARGEST_SAMPLE", 12)
    monkeypatch.setattr(blank_rows, "LARGEST_READ", 9)
    for shape, axis, compression, is_examined in [
        ((2, 12), 0, None, True),
        ((2, 13), 0, None, False),
        ((2, 7), None, None, False),
        ((2, 9), 0, "gzip", True),
        ((2, 10), 0, "gzip", False),
        ((3, 3), 1, "gzip", False),
    ]:
        with h5py.File(tmp_path / "a.h5", "w") as file:
            file.create_dataset("x", shape, "f4", compression=compression, dcpl=preallocated())
            file.create_dataset("text", shape, "S1", dcpl=preallocated())
            file.flush()
            assert bool(blank_rows.find_blank_rows(file["x"], file.filename, axis)) == is_examined
            assert not blank_rows.find_blank_rows(file["text"], file.filename, axis)


@pytest.mark.parametrize(
    ("rows", "expected"),
    [
        ("0dd00d0", [(3, 5), (6, 7)]),
        ("00d0dd", [(0, 2), (3, 4)]),
        ("sd0s", [(2, 3)]),
        ("ds0d", []),
        ("00sd", []),
        ("d0ds0d", []),
        ("d" * 300 + "0" * 341, [(300, 641)]),
    ],
    ids=lambda value: str(value)[:9],
)
def test_each_blank_range_needs_a_dense_neighbor_and_few_reads(
    rows, expected, tmp_path, monkeypatch
):
    """Write rows that are blank (0), dense (d) or sparse (s)."""

    def read(probe, row, original=blank_rows._RowProbe.read):
        reads.append(row)
        return original(probe, row)

    reads = []
    monkeypatch.setattr(blank_rows._RowProbe, "read", read)
    values = [1.0 * (np.arange(8) < {"0": 0, "s": 1, "d": 5}[row]) for row in rows]
    with h5py.File(tmp_path / "a.h5", "w") as file:
        dataset = file.create_dataset("x", data=values, dcpl=preallocated())
        assert blank_rows.find_blank_rows(dataset, file.filename, 0) == expected
    assert len(reads) < 80 and np.diff(sorted(reads)).max() <= 1 + len(rows) / blank_rows.PROBES
