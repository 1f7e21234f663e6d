"""Rejects samples whose arrays are paired by position, although the ids next to them differ.

A parallel particle code writes its particles in another order in each dump.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from itertools import islice, product
from pathlib import PurePosixPath
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from mpidl.data.schema.field import FieldMetadata
from mpidl.data.schema.grid_comparison import BY_POSITION
from mpidl.data.schema.plan import OPEN
from mpidl.data.sources.hdf5_attributes import DAMAGED
from mpidl.data.sources.questions import suggest_opener
from mpidl.data.sources.source import Source
from mpidl.data.storage.arrays.hdf5_values import LibraryRows
from mpidl.data.storage.hdf5 import open_file, trusted_dataset
from mpidl.errors import DataError

MAX_PROBES = 8  # samples at which HDF5 files are compared
MAX_MEMBERS = 1000  # names that are examined in a group
MAX_IDS = 1 << 22  # ids that are read from the start of an array
_ID = re.compile(
    r"(?i:(.*[_. ]|particle|part|atom|node|global|[pgu])?ids?|tags?|idcpu|iord|particle_index)"
    r"|.*[a-z]I[Dd]s?"
)
_REMEDY = (
    f"{suggest_opener('sort them by id', 'sorted-particles')}; if the order is intended, add "
    f"{BY_POSITION}"
)


class _ArrayPlace(NamedTuple):
    file: str
    path: PurePosixPath


class _Ids(NamedTuple):
    where: str
    values: NDArray[Any]


def is_particle_id(name: str) -> bool:
    """Return whether an array has a name such as "id", "ParticleIDs" or "tag"."""
    return _ID.fullmatch(name) is not None


def require_same_ids(source: Source, has_windows: bool) -> None:
    """Raise DataError if the HDF5 arrays that form one sample have different ids next to them."""
    read = lru_cache(4)(_read_ids)
    pairs = dict.fromkeys(_list_pairs(source, has_windows)) if source.samples else {}
    for first, second, shape in pairs:
        is_same_group = (first.file, first.path.parent) == (second.file, second.path.parent)
        ours = None if is_same_group else read(first, shape)
        if ours is None or (theirs := read(second, shape)) is None:
            continue
        count = min(len(ours.values), len(theirs.values))
        if different := np.count_nonzero(ours.values[:count] != theirs.values[:count]):
            what = (
                f"rows would be paired by position, but {different:,} of {count:,} ids differ "
                f"between {ours.where} and {theirs.where}"
            )
            raise DataError(what, remedy=_REMEDY)


def _list_pairs(
    source: Source, has_windows: bool
) -> Iterator[tuple[_ArrayPlace, _ArrayPlace, tuple[int, ...]]]:
    """Yield some pairs of arrays, with the lengths of the axes along which they are paired."""
    fields = {
        name: known
        for name, known in source.metadata.items()
        if (stored := known.get("slice")) and not stored.alignments and name in source.fields
        if (blocks := known.get("blocks")) and not blocks.first and (stored.path or blocks.groups)
        if source.fields[name].role != "other" and blocks.starts[-1] == source.samples
    }
    series = (source.plan or OPEN).series
    probes = np.linspace(0, source.samples - 1, MAX_PROBES, dtype=np.int64).tolist()
    for sample, (name, known) in product(probes, fields.items()):
        main = next(iter(fields.values()))
        place, rows = _locate(known, sample)
        partner, partner_rows = _locate(main, sample)
        shape = source.fields[name].shape
        yield partner, place, (*shape, len(rows)) if rows == partner_rows else shape
        if has_windows and rows.stop < source.samples and (len(rows) == 1 or not series):
            following = _locate(known, rows.stop)[0]
            if following.file == place.file or not (series and series.by):
                yield place, following, shape


def _locate(known: FieldMetadata, sample: int) -> tuple[_ArrayPlace, range]:
    """Return the array that holds a sample of a field, and all samples of that array."""
    blocks, stored = known["blocks"], known["slice"]
    assert stored is not None
    block = int(blocks.locate(np.array([sample])).blocks[0])
    place = _ArrayPlace(blocks.file(block), PurePosixPath(blocks.group(block), stored.path))
    return place, range(*blocks.starts[block : block + 2])


def _read_ids(place: _ArrayPlace, lengths: tuple[int, ...]) -> _Ids | None:
    """Return the ids in an array's group or in the nearest parent, if they have such a length."""
    with suppress(DataError, *DAMAGED), open_file(place.file) as file:
        for parent in place.path.parents:
            names = islice(file[str(parent)], MAX_MEMBERS)
            for name in filter(_ID.fullmatch, map(str, names)):
                with suppress(DataError):  # a group or a link
                    ids = trusted_dataset(file, str(parent / name), place.file)
                    fits = ids.size > 1 and ids.size in lengths and ids.size in ids.shape
                    if fits and ids.dtype.kind in "iuf" and not ids.is_scale:
                        values = np.ravel(LibraryRows(ids)[:MAX_IDS])
                        return _Ids(f"'{parent / name}' in {place.file}", values)
    return None
