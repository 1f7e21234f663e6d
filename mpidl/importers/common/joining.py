"""Gives the files that an importer concatenates the layout of the first, and a common dtype."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from msgspec import structs
from numpy.typing import NDArray

from mpidl.data.schema.description import FieldSlice, SampleBlocks, block_key
from mpidl.data.schema.field import FieldMetadata
from mpidl.data.schema.grid_comparison import JoinedGrid
from mpidl.data.schema.packing import Packing
from mpidl.data.sources.source import Source

Dtypes = Mapping[str, np.dtype[Any]]


def describe_joined(
    joined: JoinedGrid, stored: FieldSlice | None, blocks: SampleBlocks
) -> FieldMetadata:
    """Return the grid of a field and its place in the files."""
    if stored is not None:
        stored = structs.replace(stored, alignments=joined.alignments)
    return {"grid": joined.common, "joined": joined, "slice": stored, "blocks": blocks}


def find_common_dtypes(files: Sequence[Mapping[str, Packing]]) -> Dtypes:
    """Return the widest dtype of each field that some files pack, if the files differ in it."""
    common = {}
    for name in files[0]:
        packings = [file[name] for file in files]
        if any(packing.unpacked is not None for packing in packings):
            dtypes = {packing.decode(np.empty(0, packing.stored)).dtype for packing in packings}
            if len(dtypes) > 1:
                common[name] = np.result_type(*dtypes)
    return common


def as_first_file(
    part: Source,
    number: int,
    joined: Mapping[str, JoinedGrid],
    dtypes: Dtypes,
    groups: Mapping[str, str] | None = None,
) -> Source:
    """Return the samples of the file `number` as they are concatenated.

    Args:
        groups: The group in the `block_key` of the fields that have one.
    """
    alignments = {}
    for name, each in joined.items():
        if alignment := each.alignments.get(block_key(number, (groups or {}).get(name, ""))):
            alignments[name] = alignment.without(each.sample_axis)

    def convert(name: str, array: NDArray[Any], start: int) -> NDArray[Any]:
        if name in alignments:
            array = alignments[name].apply(array)
        return array.astype(dtypes.get(name, array.dtype), copy=False)

    return part.with_arrays(convert) if alignments or dtypes else part
