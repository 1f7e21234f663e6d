"""Reads the fields whose samples are strings or lists of numbers, which no slice describes."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.base.files import reading
from mpidl.data.schema.description import SampleBlocks
from mpidl.data.sources.hdf5_attributes import read_attributes
from mpidl.data.storage.arrays.chunk_sizes import ChunkSizeCheck
from mpidl.data.storage.hdf5 import h5py, kind_of
from mpidl.importers.common.samples import TEXT, ValueType
from mpidl.importers.hdf5.layout import FieldArrays, Hdf5Layout


def is_variable_length(dataset: Any) -> bool:
    """Return whether each element of a dataset is a list of numbers."""
    kind = dataset.id.get_type()
    if kind.get_class() != h5py.h5t.VLEN:
        return False
    element = kind.get_super()
    return element.get_class() in (h5py.h5t.INTEGER, h5py.h5t.FLOAT) and element.get_size() <= 8


class ListSamples:
    """A `SampleStore` of such fields, with a match in each of `blocks`. Not thread-safe."""

    def __init__(
        self, layout: Hdf5Layout, fields: Mapping[str, FieldArrays], blocks: SampleBlocks
    ) -> None:
        self._layout = layout
        self._fields = fields
        self._blocks = blocks
        self._open: dict[str, tuple[int, Any, ChunkSizeCheck]] = {}  # the last block of each field

    def __len__(self) -> int:
        return int(self._blocks.starts[-1])

    def locate(self, index: int) -> str:
        row = f"row {self._find(index)[1]} of " if self._layout.per == "row" else ""
        return row + self._blocks.name(index)

    def describe(self, index: int) -> dict[str, ValueType]:
        types = {}
        for name, value in self.load(index, self._fields).items():
            dataset = self._open[name][1]
            dtype = TEXT if kind_of(dataset.id) == "texts" else value.dtype.name
            units = read_attributes(dataset, ("units",))
            types[name] = ValueType(dtype, value.shape, str(units or ""))
        return types

    def load(self, index: int, names: Collection[str]) -> dict[str, NDArray[Any]]:
        block, row = self._find(index)
        with reading(self._blocks.file(block)):
            return {name: self._read(name, block, row) for name in names}

    def _find(self, index: int) -> tuple[int, int]:
        block = int(self._blocks.starts.searchsorted(index, "right")) - 1
        return block, index - int(self._blocks.starts[block])

    def _read(self, name: str, block: int, row: int) -> NDArray[Any]:
        entry = self._open.get(name)
        if entry is None or entry[0] != block or not entry[1].id.valid:
            dataset = self._layout.open(self._fields[name], block)
            entry = self._open[name] = block, dataset, ChunkSizeCheck(dataset)
        _, dataset, sizes = entry
        if dataset.ndim:
            sizes.check(dataset, [(row, row + 1)])
        value = dataset[row if dataset.ndim else ()]
        if isinstance(value, bytes):
            return np.frombuffer(value, np.uint8)
        return np.asarray(value, np.dtype(h5py.check_vlen_dtype(dataset.dtype)).newbyteorder("="))
