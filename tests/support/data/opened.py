"""Generated files for --open, with functions that only open them."""

from __future__ import annotations

import numpy as np

from mpidl.data import Reader

PANDAS_TYPES = (
    *("Int8", "Int64", "UInt16", "Float32", "Float64", "boolean", "string", "ordered", "numbered"),
    *("interval", "period", "duration", "bins", "swapped", "swapped_cells"),
)
PLAIN_READERS = """
import numpy, pandas, xarray

def dataset(path):
    whole = xarray.open_dataset(path)
    if whole.attrs.pop("is_swapped", 0):
        whole["v"] = whole.v.copy(data=whole.v.values.astype(">f8"))
    return whole

def frame(path):
    table = pandas.read_parquet(path)
    for name in table.columns:  # the types that Parquet cannot store
        if name == "bins":
            edges = [int(cell.split()[-1]) - 1 for cell in table[name]]
            table[name] = pandas.cut(edges, [0, 5, 10, 15])
        elif name == "numbered":  # pandas restores only categories of strings
            table[name] = table[name].astype("Int64").astype("category")
        elif name == "swapped":
            table[name] = table[name].to_numpy().astype(table[name].dtype.newbyteorder(">"))
        elif name == "swapped_cells":
            table[name] = [cell.astype(">f4") for cell in table[name]]
    return table

def arrays(path):
    return numpy.load(path)

def dataset_parts(path):
    whole = dataset(path)
    dim = "run" if "run" in whole.dims else "time"
    for rows in (slice(2), slice(0), slice(2, None)):
        yield whole.isel({dim: rows})

def frame_parts(path):
    for rows in (slice(2), slice(0), slice(2, None)):
        yield frame(path)[rows]

def arrays_parts(path):
    for rows in (slice(2), slice(0), slice(2, None)):
        yield {name: array[rows] if array.ndim else array for name, array in arrays(path).items()}
"""


def read_all(folder):
    with Reader(folder) as reader:
        return reader.read([(0, len(reader))])


def _pick(rng, *choices):
    return choices[rng.integers(len(choices))]


def _draw_split(rng, files):
    choices = ["", "--split 0.6,0.4 --seed 3", "--rows 1:", "--shuffle"]
    return _pick(rng, *choices, *["--split 0.5,0.5 --group file"] * (len(files) > 1))


def write_datasets(rng, folder):
    """Write NetCDF files, and return them with the options of `shard`."""
    import xarray

    has_runs, has_gaps, is_packed, is_flipped, has_windows = rng.random(5) < 0.35
    dims = _pick(rng, ("time", "lat", "lon"), ("lev", "time", "lat", "lon"), ("lat", "time"))
    dims = ("run", "time", "lat") if has_runs else dims
    clock = _pick(rng, {"units": "hours since 2001-02-27 00:00:00"}, {"units": "s"})
    clock = _pick(rng, clock, {"units": "days since 1850-01-01", "calendar": "360_day"})
    files = [folder / f"out_{number}.nc" for number in rng.permutation(rng.integers(1, 5))]
    start = 0
    for number, path in enumerate(files):
        sizes = {"run": 3, "time": 9 if has_runs else rng.integers(12, 18), "lat": 5, "lon": 6}
        shape = [sizes.get(dim, 2) for dim in dims]
        u = rng.normal(280, 5, shape).astype(np.float32)
        if has_gaps:
            u.flat[rng.integers(u.size)] = np.nan
        coordinates = {
            "time": ("time", start + 6 * np.arange(sizes["time"]), clock),
            "lat": ("lat", np.linspace(-60, 60, 5), {"units": "degrees_north"}),
        }
        start += 0 if has_runs else 6 * sizes["time"]
        along = dims[0] if has_runs else "time"
        variables = {
            "u": (dims, u, {"units": "K"}),
            "v": (dims, rng.normal(size=shape)),
            "kind": (along, np.arange(sizes[along], dtype=np.int16) % 3),
            "name": (along, [f"é{row % 2}" for row in range(sizes[along])]),
            "area": ("lat", np.arange(5.0)),
        }
        dataset = xarray.Dataset(variables, coordinates)
        dataset.kind.encoding["_FillValue"] = -9
        if is_packed:
            packing = {
                "scale_factor": 0.01 + number / 999,
                "add_offset": 280.0,
                "_FillValue": -32000,
            }
            dataset.u.encoding.update(packing, dtype="int16")
            dataset.u.attrs["valid_range"] = np.int16([-9000, 9000])
        if is_flipped and number == 1:
            dataset = dataset.isel(lat=slice(None, None, -1))
        dataset.attrs["is_swapped"] = int(rng.integers(2))
        dataset.to_netcdf(path, engine="h5netcdf")
    options = _pick(rng, "--label v", "--label kind", "--feature u --feature area --label name")
    if has_windows:
        options = "--feature u --label u --frames 2 --ahead 1"
    options += " --missing mean" * bool(has_gaps) + _pick(rng, "", " --sel lat=60,0,-30")
    return sorted(files), f"{options} {_draw_split(rng, files)}"


def _draw_typed_column(rng, kind, rows, has_gaps):
    """Return a column of one of `PANDAS_TYPES`."""
    import pandas

    codes = rng.permutation(len(rows)) % 3
    if kind in ("bins", "swapped_cells"):
        cells = [f"{5 * code} to {5 * code + 5}" for code in codes]
        return cells if kind == "bins" else list(rng.random((len(rows), 3), "f4"))
    if kind == "swapped":
        return (codes * 300).astype("i2" if has_gaps else "f8")
    column = {
        "interval": lambda: pandas.arrays.IntervalArray.from_arrays(codes + 0.5, codes + 1.5),
        "period": lambda: pandas.period_range("2001-01", periods=999, freq="M").array[rows],
        "duration": lambda: pandas.to_timedelta(codes, "h").array.copy(),
        "string": lambda: pandas.array(np.array(["a", "b", "c"])[codes], "string"),
        "ordered": lambda: pandas.Categorical.from_codes(codes, ["low", "mid", "high"], True),
        "numbered": lambda: pandas.Categorical(codes * 10),
        "boolean": lambda: pandas.array(codes > 0, "boolean"),
    }.get(kind, lambda: pandas.array(codes, kind))()
    if has_gaps:
        column[rng.integers(len(rows))] = np.nan if kind == "interval" else None
    return column


def write_frames(rng, folder):
    """Write Parquet files, and return them with the options of `shard`."""
    import pandas

    has_gaps, has_index, has_categories, has_windows = rng.random(4) < 0.35
    files = [folder / f"out_{number}.parquet" for number in range(rng.integers(1, 5))]
    kinds = rng.choice(PANDAS_TYPES, 5, replace=False).tolist()
    zone = _pick(rng, None, "UTC", "Europe/Berlin", "Asia/Kolkata")
    start = 0
    for path in files:
        rows = start + np.arange(rng.integers(15, 40))
        start += len(rows)
        table = pandas.DataFrame({"id": rows, "date": rows.astype("M8[D]"), "kind": rows % 3})
        if zone:
            table["date"] = table["date"].dt.tz_localize("UTC").dt.tz_convert(zone)
        for kind in kinds:
            table[kind] = _draw_typed_column(rng, kind, rows, has_gaps)
        table["soil"] = rng.choice(["clay", "sand", "löss"], len(rows))
        table["is_wet"] = rng.random(len(rows)) < 0.5
        table[["u", "v"]] = rng.normal(size=(len(rows), 2))
        if has_gaps:
            table.loc[:1, "u"] = np.nan
        table = table.astype({"soil": "category"}) if has_categories else table
        (table.set_index("date") if has_index else table).to_parquet(path)
    options = _pick(rng, "--label v", "--label soil", "--label kind --read soil=drop")
    options = "--label v --frames 3 --ahead 1" if has_windows else options
    return files, f"{options} {'--missing mean' * bool(has_gaps)} {_draw_split(rng, files)}"


def write_arrays(rng, folder):
    """Write an archive, and return it with the options of `shard`."""
    count = rng.integers(20, 50)
    shape = _pick(rng, (), (4,), (6, 7), (3, 40, 40))
    x = rng.uniform(0, 200, (count, *shape)).astype(_pick(rng, "f4", "f8", ">f4", "u1"))
    classes = np.sort(np.arange(count) % 3)
    y = _pick(rng, classes, np.array(["a", "bb", "ccc"])[classes], rng.normal(size=(count, 2)))
    x = _pick(rng, x, np.asfortranarray(x))
    np.savez(path := folder / "out.npz", x=x, y=y, id=rng.permutation(count), dt=0.5)
    options = "--feature x" + " --channels-first" * (len(shape) == 3)
    return [path], f"{options} {_pick(rng, '', '--frames 2')} {_draw_split(rng, [path])}"


WRITERS = {"dataset": write_datasets, "frame": write_frames, "arrays": write_arrays}
