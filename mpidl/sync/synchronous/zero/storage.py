"""The ZeRO shard layout, and storage that materializes one bucket at a time."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Container
from functools import partial
from itertools import groupby, pairwise
from typing import Any

import numpy as np

from mpidl.backend import Array
from mpidl.collectives.schedule import block_range
from mpidl.nn import FlatParameters, Storage
from mpidl.nn.specs import Slot
from mpidl.sync.synchronous.buckets import Bucket


class ShardLayout:
    """The elements of each bucket that a rank owns, and their positions in its shard.

    Args:
        nbytes: Minimum bucket size.
        size: Number of ranks.
        split: The layers whose parameters may be in different buckets.

    Attributes:
        buckets: The buckets in ascending order; they cover the flat buffer.
        owned: For each bucket, this rank's range [start, stop) in the flat buffer.
        placed: For each bucket, the corresponding range in the shard.
        length: Number of elements in the shard.
    """

    def __init__(
        self,
        parameters: FlatParameters,
        nbytes: int,
        rank: int,
        size: int,
        split: Container[str] = (),
    ) -> None:
        self.nbytes = nbytes
        self._unit = _submodule if parameters.on_demand else partial(_layer, split)
        self.buckets = layer_buckets(parameters, nbytes, self._unit)
        self.owned = [_piece(bucket, rank, size) for bucket in self.buckets]
        edges = np.cumsum([0, *(stop - start for start, stop in self.owned)])
        self.placed = [(int(low), int(high)) for low, high in pairwise(edges)]
        self.length = int(edges[-1])
        starts = [bucket.start for bucket in self.buckets]
        self._of_layer = {
            self._unit(name): bisect_right(starts, slot.start) - 1
            for name, slot in parameters.slots.items()
        }

    def bucket_index(self, name: str) -> int | None:
        """Return the bucket of a layer or parameter; None if it has no parameters."""
        return self._of_layer.get(self._unit(name))


def _piece(bucket: Bucket, rank: int, size: int) -> tuple[int, int]:
    low, high = block_range(rank, size, bucket.stop - bucket.start)
    return bucket.start + low, bucket.start + high


def layer_buckets(
    parameters: FlatParameters, nbytes: int, unit: Callable[[str], str]
) -> list[Bucket]:
    """Split the flat buffer into ascending buckets of whole layers or submodules.

    Each bucket but the last has at least `nbytes` bytes.

    Args:
        unit: Returns the name of the indivisible group that a parameter belongs to.
    """
    buckets: list[Bucket] = []
    names: list[str] = []
    start = 0
    layers = [
        (layer, list(slots))
        for layer, slots in groupby(parameters.slots.values(), lambda slot: unit(slot.spec.name))
    ]
    for index, (layer, slots) in enumerate(layers):
        names.append(layer)
        last = index + 1 == len(layers)
        stop = parameters.length if last else layers[index + 1][1][0].start
        if last or (slots[-1].stop - start) * parameters.dtype.itemsize >= nbytes:
            name = f"bucket {len(buckets)} ({names[0]} to {names[-1]})"
            buckets.append(Bucket(start, stop, name))
            start = stop
            names = []
    return buckets


def _submodule(name: str) -> str:
    return name.rpartition(".")[0]


def _layer(split: Container[str], name: str) -> str:
    """Return the top-level layer that `name` belongs to, or `name` if that layer is in `split`."""
    layer = name.split(".", 1)[0]
    return name if layer in split else layer


KEPT = 2  # number of free windows kept for reuse

Windows = dict[int, Array]  # bucket -> memory of at least its length


class PartitionedStorage(Storage):
    """ZeRO storage, which holds a bucket's full values and gradients only while they are used.

    Args:
        parameters: The model's parameters, whose buffers this storage replaces.
        values: This rank's parameter shard in stage 3, else None.
        gather: All-gathers a bucket's values into a window, during a pass. Collective.
        stays: Never free windows, because a CUDA graph may hold their addresses. Each window then
            fits the largest bucket.

    Attributes:
        largest: Peak total size of all windows, in elements.
    """

    def __init__(
        self,
        parameters: FlatParameters,
        layout: ShardLayout,
        *,
        values: Array | None,
        gather: Callable[[int, Array], None],
        stays: bool = False,
    ) -> None:
        self.xp = parameters.ops.xp
        self.dtype = parameters.dtype
        self.layout = layout
        self.gather = gather
        self.gathers_in_passes = values is not None
        self._shard: Any = values
        self.message = self.xp.zeros(parameters.spare.size, self.dtype)
        self.gradients = self.message[:0]
        self.values = self.xp.zeros(0, self.dtype) if values is not None else parameters.values
        self.largest = 0
        self._least = max(bucket.stop - bucket.start for bucket in layout.buckets) if stays else 0
        self._values: Windows = {}
        self._gathered: set[int] = set()  # outside a pass, `value` creates windows of zeros
        self._gradients: Windows = {}
        self._free: list[Array] = []

    def value(self, slot: Slot) -> Array:
        """Return a parameter; in stage 3, a view of the temporary buffer that `enter` filled."""
        if not self.gathers_in_passes:
            return slot.view(self.values)
        return self._view(self._values, slot)

    def assign(self, slot: Slot, values: Array) -> None:
        """Set a parameter. In ZeRO stage 3, only this rank's shard of `values` is stored."""
        index = self.layout.bucket_index(slot.spec.name)
        if not self.gathers_in_passes or index is None:
            super().assign(slot, values)
            return
        self.drop_values()
        first, last = self.layout.owned[index]
        start, stop = max(first, slot.start), min(last, slot.stop)
        if start < stop:
            offset = self.layout.placed[index][0] - first
            piece = values.reshape(-1)[start - slot.start : stop - slot.start]
            self._shard[start + offset : stop + offset] = piece

    def gradient(self, slot: Slot) -> Array:
        """Return a parameter's gradient as a view of its bucket's temporary buffer."""
        return self._view(self._gradients, slot)

    def gradient_range(self, start: int, stop: int) -> list[Array]:
        """Return views of the gradients [start, stop) that are currently in temporary buffers."""
        views = []
        for index, window in self._gradients.items():
            bucket = self.layout.buckets[index]
            low = max(start, bucket.start) - bucket.start
            high = min(stop, bucket.stop) - bucket.start
            if low < high:
                views.append(window[low:high])
        return views

    def enter(self, layer: str, *tied: str) -> None:
        """In ZeRO stage 3, all-gather a layer's parameters, and free the other buckets."""
        indices = {self.layout.bucket_index(name) for name in (layer, *tied)}
        needed = {index for index in indices if index is not None}
        if not self.gathers_in_passes or needed <= self._gathered:
            return
        for index in self._values.keys() - needed:
            self._drop(self._values, index)
        for index in sorted(needed - self._gathered):
            self.gather(index, self.value_window(index))
        self._gathered = needed

    def value_window(self, index: int) -> Array:
        return self._window(self._values, index)

    def gradient_window(self, index: int) -> Array:
        return self._window(self._gradients, index)

    def drop_values(self) -> None:
        """Release all gathered parameters."""
        self._gathered = set()
        for index in list(self._values):
            self._drop(self._values, index)

    def drop_gradients(self, index: int) -> None:
        """Release the temporary gradient buffer of a bucket after its reduction."""
        self._drop(self._gradients, index)

    def _view(self, windows: Windows, slot: Slot) -> Array:
        index = self.layout.bucket_index(slot.spec.name)
        assert index is not None
        start = self.layout.buckets[index].start
        window = self._window(windows, index)
        return window[slot.start - start : slot.stop - start].reshape(slot.spec.shape)

    def _window(self, windows: Windows, index: int) -> Array:
        """Return the temporary buffer of a bucket, zero-filled if it is new."""
        bucket = self.layout.buckets[index]
        count = bucket.stop - bucket.start
        if index not in windows:
            fits = [i for i, memory in enumerate(self._free) if memory.size >= count]
            memory = self._free.pop(fits[0]) if fits else self._allocate(count)
            memory[:count] = 0
            windows[index] = memory
            allocated = [*self._values.values(), *self._gradients.values(), *self._free]
            self.largest = max(self.largest, sum(memory.size for memory in allocated))
        return windows[index][:count]

    def _allocate(self, count: int) -> Array:
        memory: Array = self.xp.empty(max(count, self._least), self.dtype)
        return memory

    def _drop(self, windows: Windows, index: int) -> None:
        if index in windows:
            free = [*self._free, windows.pop(index)]
            self._free = free if self._least else free[-KEPT:]
