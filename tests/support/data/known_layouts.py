"""Writes miniatures of well-known HDF5 datasets: names, dtypes and axes, with random values."""

import csv
from pathlib import Path

import numpy as np

from mpidl.data.storage.hdf5 import h5py

rng = np.random.default_rng(0)


def write(path, arrays, attrs=None, **options):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    with h5py.File(path, "w") as file:
        for name, values in arrays.items():
            file.create_dataset(name, data=values, **(options if np.ndim(values) else {}))
        for name, entries in (attrs or {}).items():
            file[name].attrs.update(entries)


def table(path, header, rows):
    with open(path, "w", newline="") as file:
        csv.writer(file).writerows([header, *rows])


def noise(*shape):
    return rng.normal(size=shape).astype("f4")


def grid(points):
    return np.linspace(0, 1, points, dtype="f4")


def waves(count, steps, *space):
    """Waves that move by one cell per step: (count, steps, *space)."""
    n, t, *xs = np.ix_(rng.uniform(0, 6.3, count), np.arange(steps), *map(np.arange, space))
    return np.sin(n + sum(2 * np.pi * (x - t) / x.size for x in xs)).astype("f4")


def pictures(classes, scale):
    return (
        rng.integers(0, 50, (len(classes), 32, 32, 3)) + scale * classes[:, None, None, None]
    ).astype("u1")


def the_well():
    """Four frames of all fields -> the next frame. One file for each value of a parameter."""
    for split, count in ("train", 8), ("valid", 1):
        for tcool in 0.03, 0.1:
            arrays = {
                f"t0_fields/{name}": waves(count, 21, 24, 32) for name in ("density", "pressure")
            }
            arrays["t1_fields/velocity"] = np.stack([waves(count, 21, 24, 32) for _ in "xy"], -1)
            arrays |= {
                "dimensions/time": grid(21),
                "dimensions/x": grid(24),
                "dimensions/y": grid(32),
            }
            arrays |= {"boundary_conditions/x_periodic/mask": grid(24) % 1 == 0}
            arrays |= {
                "boundary_conditions/y_open/mask": grid(32) % 1 == 0,
                "scalars/tcool": np.float32(tcool),
            }
            write(
                f"well/{split}/layer_tcool_{tcool}.hdf5",
                arrays,
                {"/": {"n_trajectories": count, "tcool": tcool}},
            )


def pdebench():
    """Burgers and diffusion-reaction: ten frames -> the rest. Darcy: nu -> tensor."""
    write(
        "burgers/1D_Burgers.hdf5",
        {"tensor": waves(100, 21, 64), "t-coordinate": grid(22), "x-coordinate": grid(64)},
    )
    nu = np.where(waves(100, 1, 32, 32)[:, 0] > 0, 1, 0.1).astype("f4")
    solution = nu.cumsum(1)[:, None] / 32
    write(
        "darcy/2D_Darcy.hdf5",
        {"nu": nu, "tensor": solution, "x-coordinate": grid(32), "y-coordinate": grid(32)},
    )
    arrays = {}
    for seed in range(20):
        arrays[f"{seed:04}/data"] = np.moveaxis(waves(2, 21, 32, 32), 0, -1)
        arrays |= {
            f"{seed:04}/grid/{axis}": grid(size)
            for axis, size in zip("txy", (21, 32, 32), strict=True)
        }
    write("react/2D_diff-react.h5", arrays, compression="lzf")


def fastmri():
    """A slice of complex k-space -> its image. One file for each scan; widths differ."""
    for scan in range(6):
        slices, width = 5 + scan % 3, 36 + 2 * (scan % 2)
        arrays = {
            "kspace": noise(slices, 64, width) + 1j * noise(slices, 64, width),
            "ismrmrd_header": "<header/>",
        }
        arrays |= {
            f"reconstruction_{kind}": abs(noise(slices, 32, 32)) * 1e-4 for kind in ("esc", "rss")
        }
        write(
            f"fastmri/file100000{scan}.h5",
            arrays,
            {"/": {"max": 1e-4, "patient_id": f"p{scan // 2}"}},
        )


def patch_camelyon():
    """x -> y, in separate files."""
    for split, count in ("train", 128), ("valid", 40):
        y = rng.integers(2, size=count).astype("u1")
        write(f"pcam/split_{split}_x.h5", {"x": pictures(y, 100)})
        write(f"pcam/split_{split}_y.h5", {"y": y.reshape(-1, 1, 1, 1)})


def galaxy10():
    """images -> ans, with a random split. Sorted by class."""
    ans = np.repeat(np.arange(10, dtype="u1"), 20)
    arrays = {name: rng.uniform(0, 90, 200) for name in ("ra", "dec", "redshift", "pxscale")}
    write(
        "galaxy/Galaxy10_DECals.h5",
        arrays | {"images": pictures(ans, 20), "ans": ans},
        compression="gzip",
    )


def stead():
    """A waveform -> its magnitude. One dataset for each trace; labels in a CSV file."""
    rows = [
        (f"S{n % 7}.TA_2006{n:04}_EV", f"ev{n // 3}", round(rng.uniform(1, 5), 1))
        for n in range(60)
    ]
    attrs = {
        f"data/{name}": {"source_id": event, "source_magnitude": size} for name, event, size in rows
    }
    write(
        "stead/merge.hdf5", {f"data/{name}": noise(600, 3) * size for name, _, size in rows}, attrs
    )
    table("stead/merge.csv", ["trace_name", "source_id", "source_magnitude"], rows)


def radioml():
    """X -> one-hot Y. Sorted by class, then by Z."""
    y, z = np.repeat(np.arange(6), 40), np.tile(np.repeat([-20, 0, 10, 30], 10), 6)
    x = noise(240, 128, 2) + y[:, None, None].astype("f4")
    write("radio/GOLD_XYZ.hdf5", {"X": x, "Y": np.eye(6, dtype="i8")[y], "Z": z[:, None]})


def ani1x():
    """A conformation -> energy and forces. One group for each formula."""
    arrays = {}
    for carbons in range(1, 9):
        name, atoms, count = f"C{carbons}H4", carbons + 4, int(rng.integers(14, 40))
        arrays[f"{name}/atomic_numbers"] = np.array([6] * carbons + [1] * 4, "u1")
        arrays[f"{name}/coordinates"], arrays[f"{name}/wb97x_dz.forces"] = noise(2, count, atoms, 3)
        arrays[f"{name}/wb97x_dz.energy"] = -38.0 * carbons + rng.normal(size=count) / 100
        arrays[f"{name}/ccsd(t)_cbs.energy"] = np.where(
            rng.random(count) < 0.1, -38.0 * carbons, np.nan
        )
    write("ani/ani1x-release.h5", arrays)


def atlas_jets():
    """Some columns of jets and tracks -> the flavor. Absent tracks are NaN."""
    jets = np.zeros(
        200,
        [("pt", "f4"), ("eta", "f4"), ("eventNumber", "i8"), ("HadronConeExclTruthLabelID", "i4")],
    )
    jets["pt"], jets["eta"], jets["eventNumber"] = (
        abs(noise(200)) * 1e5,
        noise(200),
        7_000_000 + np.arange(200) // 4,
    )
    jets["HadronConeExclTruthLabelID"] = rng.choice([0, 4, 5, 15], 200)
    tracks = np.zeros(
        (200, 40), [("d0", "f2"), ("dphi", "f4"), ("numberOfPixelHits", "u1"), ("valid", "?")]
    )
    tracks["valid"] = np.arange(40) < rng.integers(1, 20, (200, 1))
    for name in "d0", "dphi":
        tracks[name] = np.where(tracks["valid"], noise(200, 40), np.nan)
    write("atlas/ttbar.h5", {"jets": jets, "tracks": tracks}, compression="lzf")


def calo_challenge():
    """Showers given their energy (generative), or the energy of a shower."""
    for part in 1, 2:
        energy = 10 ** rng.uniform(3, 6, (128, 1))
        showers = energy * rng.exponential(size=(128, 368)) * (rng.random((128, 368)) < 0.3) / 120
        write(
            f"calo/dataset_2_{part}.hdf5",
            {"incident_energies": energy, "showers": showers},
            compression="gzip",
        )


def sevir():
    """13 frames -> the next 12. Time is the last axis."""
    vil = np.moveaxis(waves(40, 49, 64, 64) * 100 + 100, 1, -1).astype("u1")
    write(
        "sevir/SEVIR_VIL.h5",
        {"id": np.array([f"S{830000 + 7 * n}" for n in range(40)], "S10"), "vil": vil},
    )


def climatenet():
    """Four of the variables -> LABELS, which has no time axis. One file per step."""
    import xarray

    for split, count in ("train", 16), ("test", 4):
        Path("climate", split).mkdir(parents=True, exist_ok=True)
        for n in range(count):
            fields = {
                name: (("time", "lat", "lon"), noise(1, 32, 48))
                for name in ("TMQ", "U850", "V850", "PSL", "TS")
            }
            fields["LABELS"] = ("lat", "lon"), np.digitize(fields["TMQ"][1][0], [1, 1.5])
            name = f"data-1996-06-{n + 1:02}-01-1"
            coordinates = {
                "time": [name],
                "lat": np.linspace(-90, 90, 32),
                "lon": np.arange(48) * 7.5,
            }
            xarray.Dataset(fields, coordinates).to_netcdf(
                f"climate/{split}/{name}_0.nc", engine="h5netcdf"
            )


def robomimic():
    """The observations of a step -> its action. One group for each demonstration."""
    names = [f"demo_{n}" for n in range(12)]
    arrays = {"mask/train": np.array(names[2:], "S"), "mask/valid": np.array(names[:2], "S")}
    for name in names:
        steps = int(rng.integers(40, 60))
        arrays |= {
            f"data/{name}/{key}": rng.normal(size=(steps, size))
            for key, size in (("actions", 7), ("states", 32))
        }
        arrays |= {
            f"data/{name}/rewards": np.zeros(steps),
            f"data/{name}/dones": np.zeros(steps, int),
        }
        for key, size in ("object", 10), ("robot0_eef_pos", 3):
            path = rng.normal(size=(steps + 1, size))
            arrays |= {f"data/{name}/obs/{key}": path[:-1], f"data/{name}/next_obs/{key}": path[1:]}
    write("robo/low_dim.hdf5", arrays)


def so2sat():
    """sen1 and sen2 -> label, which is one-hot in float64."""
    for split, count in ("training", 136), ("validation", 34):
        y = rng.permutation(count) % 17
        arrays = {
            name: rng.normal(y[:, None, None, None], 1, (count, 32, 32, c))
            for name, c in (("sen1", 8), ("sen2", 10))
        }
        write(f"so2sat/{split}.h5", arrays | {"label": np.eye(17)[y]})


def write_layout(name):
    """Write one layout into the working directory, with the same values in any order of tests."""
    rng.bit_generator.state = np.random.default_rng(0).bit_generator.state
    globals()[name]()
