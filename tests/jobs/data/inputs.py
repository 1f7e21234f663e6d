"""Seeded input files for every importer.

Each writer takes a directory, a number of samples and a generator, and returns the command-line
arguments that read the files.
"""

import io
import tarfile
from functools import partial

import numpy as np
import pytest

from mpidl.data.storage.hdf5 import h5py
from tests.support.data import columnar
from tests.support.data.formats import EXAMPLES

SPECIES = np.array(["elm", "fir", "oak"])


def class_numbers(samples):
    """Return ascending labels, so that most ranks see only some of the classes."""
    return np.arange(samples) * 3 // samples


def table(samples, rng, *, numbered=False):
    """Return a DataFrame with a key, numbers, categories, dates and a class label."""
    pandas = pytest.importorskip("pandas")
    rows, label = np.arange(samples), class_numbers(samples)
    return pandas.DataFrame(
        {
            "id": 2**60 + rows if numbered else [f"plant {row}" for row in rows],
            "height": (label + rng.normal(size=samples)).round(3),
            "leaves": rng.integers(0, 50, samples),
            "soil": np.where(rows < 0.8 * samples, "clay", 'sand,\n"wet"'),
            "potted": rows % 2 == 0,
            "seen": [f"2024-01-{row % 28 + 1:02d}" for row in rows],
            "species": label if numbered else SPECIES[label],
        }
    )


def write_csv(folder, samples, rng, *, name="a.csv", numbered=False, **options):
    table(samples, rng, numbered=numbered).to_csv(folder / name, index=False, **options)
    return [folder / name, "--label", "species"]


def write_regression(folder, samples, rng):
    """Write a table with an integer target and with gaps in its last rows only."""
    frame = table(samples, rng).assign(species=rng.integers(-500, 500, samples))
    frame.loc[max(1, samples - 5) :, "height"] = np.nan
    frame.to_csv(folder / "a.csv", index=False)
    return [folder / "a.csv", "--label", "species", "--real-labels"]


def write_mixed_tables(folder, samples, rng):
    frame = table(samples + 1, rng)
    frame[: samples // 2 + 1].to_csv(folder / "a.csv", index=False, sep=";", decimal=",")
    frame[samples // 2 + 1 :].to_parquet(folder / "b.parquet", index=False)
    return [folder / "a.csv", folder / "b.parquet", "--label", "species"]


def write_parquet(folder, samples, rng):
    table(samples, rng).to_parquet(folder / "a.parquet", row_group_size=13, compression="zstd")
    return [folder / "a.parquet", "--label", "species"]


def write_hdf5_table(folder, samples, rng):
    records = np.zeros(samples, [("id", "i8"), ("height", "f4"), ("species", "S3")])
    frame = table(samples, rng, numbered=True)
    records["id"], records["height"] = frame["id"], frame["height"]
    records["species"] = SPECIES[frame["species"]]
    with h5py.File(folder / "a.h5", "w") as file:
        file.create_dataset("plants", data=records, compression="gzip")
    return [folder / "a.h5", "--label", "species"]


def images(samples, rng):
    return rng.integers(0, 256, (samples, 6, 5), np.uint8), class_numbers(samples).astype(np.uint8)


def write_example(name, folder, samples, rng):
    return EXAMPLES[name](folder, *images(samples, rng))


def write_hdf5(folder, samples, rng):
    with h5py.File(folder / "a.h5", "w") as file:
        file.create_dataset("x", data=rng.normal(size=(samples, 7)), compression="gzip")
        file["y"], file["id"] = class_numbers(samples), 1000 + np.arange(samples)
    return [folder / "a.h5"]


def grid(samples, rng):
    xarray = pytest.importorskip("xarray")
    wind = rng.normal(size=(samples, 4, 6)).astype(np.float32)
    return xarray.Dataset(
        {"u": (("time", "lat", "lon"), wind), "y": ("time", class_numbers(samples))}
    )


def write_netcdf(folder, samples, rng):
    pytest.importorskip("h5netcdf")
    grid(samples, rng).to_netcdf(folder / "a.nc", engine="h5netcdf", encoding={"u": {"zlib": True}})
    return [folder / "a.nc"]


def write_zarr(folder, samples, rng):
    pytest.importorskip("zarr")
    grid(samples, rng).to_zarr(folder / "a.zarr", consolidated=False)
    return [folder / "a.zarr"]


def write_webdataset(folder, samples, rng):
    with tarfile.open(folder / "a.tar", "w") as archive:
        for number, (image, label) in enumerate(zip(*images(samples, rng), strict=True)):
            array = io.BytesIO()
            np.save(array, image)
            for suffix, content in (("npy", array.getvalue()), ("cls", SPECIES[label].encode())):
                member = tarfile.TarInfo(f"{number}.{suffix}")
                member.size = len(content)
                archive.addfile(member, io.BytesIO(content))
    return [folder / "a.tar"]


def write_huggingface(folder, samples, rng):
    pixels, labels = images(samples, rng)
    columns = {"img": columnar.encoded(pixels), "label": SPECIES[labels]}
    return [columnar.write(folder / "a.parquet", columns)]


def write_text(folder, samples, rng, *, tokenized=False):
    words = rng.choice(SPECIES, 8 * samples + 1)
    text = "".join(word + (" " if place % 5 else "\n") for place, word in enumerate(words))
    (folder / "a.txt").write_text(text if tokenized else text[: len(words)])
    arguments = [folder / "a.txt", "--format", "text", "--window", "8"]
    if not tokenized:
        return arguments
    tokenizers = pytest.importorskip("tokenizers")
    vocabulary = {str(word): number for number, word in enumerate(SPECIES)}
    tokenizer = tokenizers.Tokenizer(tokenizers.models.WordLevel(vocabulary, "elm"))
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    tokenizer.save(str(folder / "tokenizer.json"))
    return [*arguments, "--tokenizer", folder / "tokenizer.json"]


# "importer" or "importer:variant" -> writer
WRITERS = {
    "csv": write_csv,
    "csv:integers": partial(write_csv, numbered=True, lineterminator="\r\n"),
    "csv:gzip": partial(write_csv, name="a.csv.gz"),
    "csv:regression": write_regression,
    "csv:mixed": write_mixed_tables,
    "parquet": write_parquet,
    "huggingface": write_huggingface,
    "hdf5-table": write_hdf5_table,
    "hdf5": write_hdf5,
    "netcdf": write_netcdf,
    "zarr": write_zarr,
    "webdataset": write_webdataset,
    "text": write_text,
    "text:tokenizer": partial(write_text, tokenized=True),
    **{name: partial(write_example, name) for name in ("npz", "npy", "matlab", "images", "idx")},
}
