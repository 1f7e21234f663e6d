"""A map-style PyTorch dataset over the output of `mpidl shard` or `mpidl index`."""

from __future__ import annotations

import operator
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Literal

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from mpidl.base.files.outages import declare_job
from mpidl.data.admission import open_signed
from mpidl.data.loading.validate import check_values
from mpidl.data.schema.field import Arrays
from mpidl.data.schema.manifest import Manifest
from mpidl.data.schema.plan import OPEN
from mpidl.data.schema.ragged import Ragged
from mpidl.data.schema.ranges import Indices, merge_ranges
from mpidl.data.sources.axes import has_declared_axes
from mpidl.data.sources.grids.space import is_unstructured, name_space
from mpidl.data.storage.reader import Reader
from mpidl.errors import ConfigError, nearest

MAX_CHANNELS = 16  # a longer last axis without a known name is taken for a spatial axis
_ROLE_ORDER = ("feature", "label", "other")


class ShardDataset(torch.utils.data.Dataset):  # type: ignore[misc]
    """A map-style dataset whose samples are tuples with one tensor per field.

    It works with any sampler and with worker processes, and does not initialize MPI. A DataLoader
    reads each batch in one call. Checksums are verified and missing values are imputed as in `mpidl
    train`, but values are not normalized.

    Args:
        folder: A dataset of `mpidl shard` or `mpidl index`.
        fields: The fields to read. The default is all features, then labels, then other fields.
        transform: A function that is applied to the first field of each sample.
        channels_first: Move the channels of a sample with three or more axes to the front, as in
            (c, h, w). The axis names decide; without them, a last axis of up to 16 entries counts
            as channels. "axes" means the same as True.

    Attributes:
        fields: The field names, in the order of a sample's tensors.
        transform: The function for the first field, or None.

    Raises:
        DataError: The dataset is missing or damaged.
        ConfigError: It has no field of a given name.
    """

    def __init__(
        self,
        folder: str | Path,
        *,
        fields: Sequence[str] | None = None,
        transform: Callable[[Tensor], Any] | None = None,
        channels_first: bool | Literal["axes"] = True,
    ) -> None:
        self._reader = open_signed(Path(folder).absolute(), None)
        known = self._reader.fields
        by_role = sorted(known, key=lambda name: _ROLE_ORDER.index(known[name].role))
        self.fields = [fields] if isinstance(fields, str) else list(fields or by_role)
        for name in self.fields:
            if name not in known:
                remedy = nearest(name, known)
                raise ConfigError(f"has no field {name!r}", file=folder, column=name, remedy=remedy)
        self._reader.select(self.fields)
        self.transform = transform
        self._channels = find_channel_axes(self._reader, channels_first=bool(channels_first))

    def __len__(self) -> int:
        """Return the number of samples."""
        return len(self._reader)

    def __getitem__(self, index: int) -> tuple[Any, ...]:
        """Read one sample."""
        return self._read([index])[0]

    def __getitems__(self, indices: Sequence[int]) -> list[tuple[Any, ...]]:
        """Read the samples of a batch; one by one if a subclass overrides `__getitem__`."""
        if type(self).__getitem__ is not ShardDataset.__getitem__:
            return [self[index] for index in indices]
        return self._read(indices)

    def _read(self, indices: Sequence[int]) -> list[tuple[Any, ...]]:
        declare_job(self._reader)  # here, since this may be a spawned worker
        numbers = np.array([operator.index(index) for index in indices], np.int64)
        for index in numbers[(numbers < -len(self)) | (numbers >= len(self))]:
            raise IndexError(f"index {index} is out of range for {len(self)} samples")
        arrays = read_indices(self._reader, numbers % len(self))
        columns = [
            list(to_tensors(arrays[name], self._channels.get(name, ()))) for name in self.fields
        ]
        if self.transform is not None:
            columns[0] = list(map(self.transform, columns[0]))
        return list(zip(*columns, strict=True))


def read_indices(reader: Reader, indices: Indices) -> Arrays:
    """Read and validate samples into new arrays. The indices may have any order, and repeat."""
    unique, place, inverse = np.unique(indices, return_index=True, return_inverse=True)
    if len(unique) < len(indices):
        return {name: array[inverse] for name, array in read_indices(reader, unique).items()}
    starts, stops = merge_ranges(unique, np.ones_like(unique))
    pieces = list(zip(starts.tolist(), stops.tolist(), strict=True))
    arrays = reader.read(pieces, place=place, threads=torch.get_num_threads())
    check_values(reader, arrays, pieces, place)
    return arrays


def find_channel_axes(reader: Reader, *, channels_first: bool) -> dict[str, tuple[int, ...]]:
    """Return the axes of a sample that move to the front, by field.

    Axis names mean the same as in `mpidl train`. Sizes decide only if the names do not.
    """
    if not channels_first:
        return {}
    manifest = reader.manifest
    named = name_space(manifest, manifest.fields, staggered=True)
    axes: dict[str, tuple[int, ...]] = {}
    for name, field in reader.fields.items():
        if field.ragged or len(field.shape) < 3:
            continue
        if name in named:
            meanings = enumerate(named[name].axis_names or ())
            axes[name] = tuple(axis for axis, meaning in meanings if meaning == "channel")
        elif _may_end_in_channels(manifest, name):
            axes[name] = (len(field.shape) - 1,)
    return axes


def _may_end_in_channels(manifest: Manifest, name: str) -> bool:
    """Return whether a field's last axis is short, and nothing gives it another meaning."""
    field = manifest.fields[name]
    if (field.axis_names or ("other",))[-1] not in ("other", "channel"):
        return False
    is_declared = has_declared_axes((manifest.plan or OPEN).array(name))
    is_indexed_forecast = manifest.in_place and manifest.windows
    if is_declared or is_indexed_forecast or is_unstructured(manifest, name):
        return False
    return field.shape[-1] <= MAX_CHANNELS


def to_tensors(array: NDArray[Any] | Ragged, channels: Sequence[int]) -> Tensor | list[Tensor]:
    """Return samples as a tensor that may share their memory, or as a list of copies if ragged."""
    if isinstance(array, Ragged):
        return [torch.from_numpy(np.array(sample)) for sample in array]
    if array.dtype in (np.uint16, np.uint32, np.uint64):
        array = array.astype(np.int64)
    tensor = torch.from_numpy(array)
    if not channels:
        return tensor
    return tensor.movedim([axis + 1 for axis in channels], list(range(1, len(channels) + 1)))
