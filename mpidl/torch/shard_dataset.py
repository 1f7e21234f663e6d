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

from mpidl.data.admission import open_signed
from mpidl.data.loading.validate import check_values
from mpidl.data.schema.field import Arrays
from mpidl.data.schema.plan import OPEN
from mpidl.data.schema.ragged import Ragged
from mpidl.data.schema.ranges import Indices, merge_ranges
from mpidl.data.storage.reader import Reader
from mpidl.errors import ConfigError, nearest
from mpidl.files.outages import (
    declare_job,
)
from mpidl.log import logger

MAX_CHANNELS = 16  # a longer last axis is taken for a spatial axis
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
        channels_first: Return images of up to 16 channels as (c, h, w), except in a forecast of
            `mpidl index`. "axes" moves the axis that the dataset names as channels, and no other.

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
        self._channels = find_channel_axes(self._reader, channels_first)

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
        columns = [list(to_tensors(arrays[name], self._channels.get(name))) for name in self.fields]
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


def find_channel_axes(reader: Reader, choice: bool | Literal["axes"]) -> dict[str, int]:
    """Return the axis of a sample that `channels_first` moves to the front, by field."""
    manifest = reader.manifest
    plan = manifest.plan or OPEN
    # Programs for datasets that earlier releases could create rely on the guess from the sizes.
    has_options = plan.files and (plan.files.axes or "channels" in plan.files.options)
    is_new = (manifest.in_place and has_options) or (plan.series and plan.series.within)
    axes: dict[str, int] = {}
    for name, field in reader.fields.items():
        if not choice or field.ragged or len(field.shape) < 3:
            continue
        names = field.axis_names or ()
        named = names.index("channel") if "channel" in names else None
        is_known = bool(set(names) - {"other", "time"})
        is_forecast = manifest.in_place and manifest.windows and not is_new
        if is_known and (choice == "axes" or is_new):
            axes |= {} if named is None else {name: named}
        elif field.shape[-1] <= MAX_CHANNELS and not is_forecast:
            axes[name] = len(field.shape) - 1
            if is_known and names[-1] in ("time", "y", "x"):
                logger.shared_warning(
                    f"{name!r} in {reader.folder} is ({', '.join(names)}), but its short last axis "
                    'is moved first as if it held channels; channels_first="axes" follows the names'
                )
    return axes


def to_tensors(array: NDArray[Any] | Ragged, channels: int | None) -> Tensor | list[Tensor]:
    """Return samples as a tensor that may share their memory, or as a list of copies if ragged."""
    if isinstance(array, Ragged):
        return [torch.from_numpy(np.array(sample)) for sample in array]
    if array.dtype in (np.uint16, np.uint32, np.uint64):
        array = array.astype(np.int64)
    tensor = torch.from_numpy(array)
    return tensor if channels is None else tensor.movedim(channels + 1, 1)
