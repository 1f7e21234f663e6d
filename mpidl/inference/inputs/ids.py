"""The columns that identify each row of a prediction: the sample's index and its id ("key")."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.data.schema.field import Arrays

SAMPLE, KEY = "sample", "key"  # columns of the file
KEY_FIELDS = ("key", "keys", "id", "ids", "sample_id", "sample_ids", "uid", "uuid")
Columns = dict[str, NDArray[Any]]


def find_key(kinds: Mapping[str, tuple[tuple[int, ...], str]], taken: Collection[str]) -> str:
    """Return the name of the field that holds the sample ids, or "" if there is none.

    Such a field has a name from `KEY_FIELDS`, and one integer or fixed-length string per sample.

    Args:
        kinds: Sample shape and dtype of each field.
        taken: The input and target fields, which cannot be keys.
    """
    for name, (shape, dtype) in kinds.items():
        usual = name.lower() in KEY_FIELDS and name not in taken
        if usual and shape in ((), (1,)) and np.dtype(dtype).kind in "iuSU":
            return name
    return ""


def encode_key(values: NDArray[Any]) -> NDArray[Any]:
    """Convert keys of shape (n,) or (n, 1) to a 1D array of int64, uint64 or UTF-8 bytes.

    The byte width of strings depends only on the dtype, so it is the same for all chunks.
    """
    flat = values.reshape(len(values))
    if flat.dtype.kind in "iu":
        return flat.astype(np.uint64 if flat.dtype == np.uint64 else np.int64)
    if flat.dtype.kind == "U":  # 4 bytes a character, as many as UTF-8 needs at most
        return np.char.encode(flat, "utf-8").astype(f"S{max(1, flat.dtype.itemsize)}")
    return flat


def encode_names(names: Sequence[str], width: int) -> NDArray[Any]:
    """Encode file or archive member names as keys of `width` bytes."""
    return np.array([name_bytes(name) for name in names], f"S{max(1, width)}")


def name_bytes(name: str) -> bytes:
    """Encode a name as UTF-8, preserving the undecodable bytes of file names."""
    return name.encode("utf-8", "surrogateescape")


def make_ids(numbers: NDArray[np.int64], arrays: Arrays, key: str) -> Columns:
    """Return the sample index column, and the key column if there is a key field.

    Args:
        numbers: Indices (n,) of the samples in their dataset or files.
        key: Name of the key field, or "".
    """
    columns: Columns = {SAMPLE: numbers}
    return columns | {KEY: encode_key(arrays[key])} if key else columns
