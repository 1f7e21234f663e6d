"""The columns and chunks of a batch job's results."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.inference.inputs.ids import KEY
from mpidl.inference.results.sources import SourceColumns
from mpidl.storage import SealFor

LENGTHS, OFFSETS = "_lengths", "_offsets"  # suffixes of the name of a variable-size output
SIZES = "_sizes"  # for one that varies in several axes


@dataclass(frozen=True)
class Notes:
    """Descriptive metadata of a prediction file.

    Attributes:
        class_names: Class names, written as the dataset "class_names".
        units: Units of columns, written as their attribute "units".
    """

    attributes: Mapping[str, str]
    class_names: Sequence[str] = ()
    units: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class PredictionLayout:
    """The datasets and chunking of a prediction file.

    Attributes:
        chunk: Number of samples per chunk; 0 if `bounds` is set.
        columns: Per-sample shape and dtype of each array.
        sums: Number of metric accumulators that are stored for each chunk.
        about: Identifies the model, data and outputs. It must match for a prediction to resume.
        notes: Descriptive metadata.
        seal_for: Recipients of the encrypted file; empty if it is not encrypted.
        ragged: For each variable-size output, its dtype and its shape without the variable first
            axis. That axis's length for each sample is an entry of `columns`.
        texts: The variable-size outputs that are strings, which are stored as UTF-8.
        ragged_bytes: The estimated size of one sample's variable-size outputs.
        keys: The columns with the ids of the samples, if they have ids.
        bounds: For chunks of different lengths, the first sample of each, and finally `samples`.
        sources: The origins of the samples, if the file gets them; only on rank 0.
        value_names: A name for each element of "value", which a CSV file uses instead of its index.
    """

    samples: int
    chunk: int
    columns: Mapping[str, tuple[tuple[int, ...], str]]
    sums: int
    about: Mapping[str, Any]
    notes: Notes
    seal_for: SealFor = ()
    ragged: Mapping[str, tuple[tuple[int, ...], str]] = field(default_factory=dict)
    texts: Sequence[str] = ()
    ragged_bytes: int = 0
    keys: tuple[str, ...] = (KEY,)
    bounds: NDArray[np.int64] | None = None
    sources: SourceColumns | None = None
    value_names: Sequence[str] = ()

    @property
    def names(self) -> list[str]:
        """Return the names of the HDF5 datasets that hold predictions in the finished file."""
        return [*self.columns, *self.ragged, *(name + OFFSETS for name in self.ragged)]

    @property
    def source_names(self) -> list[str]:
        """Return the names of the HDF5 datasets that `sources` writes."""
        return self.sources.list_names(self.names) if self.sources else []

    @property
    def chunks(self) -> int:
        """Return the number of chunks."""
        return -(-self.samples // self.chunk) if self.bounds is None else len(self.bounds) - 1

    @property
    def row_bytes(self) -> int:
        """Return the size of one sample's columns in bytes."""
        return sum(
            int(np.prod(shape, dtype=np.int64)) * np.dtype(dtype).itemsize
            for shape, dtype in self.columns.values()
        )

    def rows(self, chunk: int) -> tuple[int, int]:
        """Return the sample range [start, stop) of a chunk."""
        if self.bounds is not None:
            return int(self.bounds[chunk]), int(self.bounds[chunk + 1])
        return chunk * self.chunk, min((chunk + 1) * self.chunk, self.samples)

    def lengths(self, chunks: NDArray[np.int64]) -> NDArray[np.int64]:
        """Return the number of samples in each of `chunks`."""
        if self.bounds is not None:
            return self.bounds[chunks + 1] - self.bounds[chunks]
        return np.minimum(self.chunk, self.samples - chunks * self.chunk)

    def count(self, chunks: NDArray[np.int64]) -> int:
        """Return the total number of samples in `chunks`."""
        return int(self.lengths(chunks).sum())


def split_ragged(values: NDArray[Any], lengths: Any, *, is_text: bool) -> list[Any]:
    """Split the stored values of a variable-size output into an array or a string per sample."""
    items = np.split(values, np.cumsum(lengths)[:-1])
    return [item.tobytes().decode() for item in items] if is_text else items
