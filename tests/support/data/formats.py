"""Writes an example file of each raw data format."""

from __future__ import annotations

import gzip
import struct
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest

from mpidl.data.storage.hdf5 import h5py


def idx(array: np.ndarray, code: int) -> bytes:
    return (
        b"\0\0"
        + bytes([code, array.ndim])
        + struct.pack(f">{array.ndim}I", *array.shape)
        + array.tobytes()
    )


def write_idx(folder: Path, x: np.ndarray, y: np.ndarray) -> list[Path]:
    (folder / "x-ubyte").write_bytes(idx(x, 8))
    (folder / "y-ubyte.gz").write_bytes(gzip.compress(idx(y, 8)))
    return [folder / "x-ubyte", folder / "y-ubyte.gz"]


def write_npy(folder: Path, x: np.ndarray, y: np.ndarray) -> list[Path]:
    np.save(folder / "x.npy", x)
    np.save(folder / "y.npy", y)
    return [folder / "x.npy", folder / "y.npy"]


def write_npz(folder: Path, x: np.ndarray, y: np.ndarray) -> list[Path]:
    np.savez(folder / "a.npz", image=x, label=y)
    return [folder / "a.npz"]


def write_matlab(folder: Path, x: np.ndarray, y: np.ndarray) -> list[Path]:
    savemat = pytest.importorskip("scipy.io").savemat
    savemat(folder / "a.mat", {"image": x, "label": y.reshape(-1, 1)})
    return [folder / "a.mat"]


def write_hdf5(folder: Path, x: np.ndarray, y: np.ndarray) -> list[Path]:
    with h5py.File(folder / "a.h5", "w") as file:
        file["image"], file["label"] = x, y
    return [folder / "a.h5"]


def write_csv(folder: Path, x: np.ndarray, y: np.ndarray) -> list[Path]:
    header = ",".join(["label", *(f"pixel{number}" for number in range(x[0].size))])
    table = np.column_stack([y, x.reshape(len(x), -1)])
    np.savetxt(
        folder / "a.csv",
        table,
        fmt="%d",
        delimiter=",",
        header=header,
        comments="",
        encoding="utf8",
    )
    return [folder / "a.csv"]


def write_images(folder: Path, x: np.ndarray, y: np.ndarray) -> list[Path]:
    image = pytest.importorskip("PIL.Image")
    for number, (pixels, label) in enumerate(zip(x, y, strict=True)):
        target = folder / "images" / str(label)
        target.mkdir(parents=True, exist_ok=True)
        image.fromarray(pixels).save(target / f"{number:03d}.png")
    return [folder / "images"]


# For each format: writes bytes x (n, h, w) with labels y (n,), which ascend
EXAMPLES: dict[str, Callable[[Path, np.ndarray, np.ndarray], list[Path]]] = {
    "csv": write_csv,
    "npz": write_npz,
    "npy": write_npy,
    "matlab": write_matlab,
    "hdf5": write_hdf5,
    "images": write_images,
    "idx": write_idx,
}
