"""Writes a converted Dataset into the spool, and presents it again with lazy variables."""

from __future__ import annotations

from typing import Any

import msgspec
import numpy as np
import xarray
from numpy.typing import NDArray
from xarray.backends import BackendArray
from xarray.core import indexing

from mpidl.comm import codec
from mpidl.importers.common.variables import STACKED
from mpidl.importers.opener.conversion import assemble_dataset
from mpidl.importers.opener.spool import ArraySpool, SpooledArray


class _VariableHeader(msgspec.Struct, array_like=True):
    values: SpooledArray
    dims: tuple[str, ...]
    attributes: bytes
    encoding: dict[str, str]


class _DatasetHeader(msgspec.Struct, array_like=True):
    variables: list[_VariableHeader]
    coordinates: list[str]
    attributes: bytes
    stacked: list[str]


class _LazyValues(BackendArray):  # type: ignore[misc]
    """The values of a variable, behind xarray's interface for backends."""

    def __init__(self, spool: ArraySpool, array: SpooledArray) -> None:
        self.shape = array.shape
        self.dtype = np.dtype(array.dtype)
        self._spool = spool
        self._array = array

    def __getitem__(self, key: indexing.ExplicitIndexer) -> Any:
        support = indexing.IndexingSupport.BASIC
        return indexing.explicit_indexing_adapter(key, self.shape, support, self._read)

    def _read(self, key: tuple[int | slice, ...]) -> NDArray[Any]:
        return np.array(self._spool.read(self._array)[key], self.dtype)


def spool_dataset(dataset: xarray.Dataset, spool: ArraySpool) -> SpooledArray:
    """Write the variables and then a header, and return the place of the header."""
    variables = [
        _VariableHeader(
            spool.write(str(name), variable.values),
            tuple(map(str, variable.dims)),
            codec.encode(variable.attrs),
            variable.encoding,
        )
        for name, variable in dataset.variables.items()
    ]
    coordinates = list(map(str, dataset.coords))
    attributes = codec.encode(dataset.attrs)
    header = _DatasetHeader(variables, coordinates, attributes, dataset.encoding[STACKED])
    return spool.write("", np.frombuffer(codec.pack(header), np.uint8))


def load_spooled_dataset(place: SpooledArray, spool: ArraySpool) -> xarray.Dataset:
    """Return the Dataset whose header is at `place`, without reading its values."""
    header: _DatasetHeader = codec.unpack(spool.read(place).data, _DatasetHeader)
    variables = {
        entry.values.name: xarray.Variable(
            entry.dims,
            indexing.LazilyIndexedArray(_LazyValues(spool, entry.values)),
            codec.decode(entry.attributes),
            entry.encoding,
        )
        for entry in header.variables
    }
    attributes = codec.decode(header.attributes)
    return assemble_dataset(variables, header.coordinates, attributes, header.stacked)
