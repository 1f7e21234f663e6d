"""Memory of a model whose gradients, and perhaps parameters, exist for one bucket at a time."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable
from itertools import groupby, pairwise
from typing import Any

import numpy as np

from mpidl.backend import Array
from mpidl.collectives.schedule import block_range
from mpidl.nn import FlatParameters, Storage
from mpidl.nn.specs import Slot
from mpidl.sync.synchronous.buckets import Bucket


class ShardLayout:
    """Which elements of each bucket a rank owns, and where they lie in its shard.

    Args:
        nbytes: The size of a bucket, at least.
        size: Ranks that hold shards.

    Attributes:
        buckets: Ascending, and covering the flat buffer.
        owned: For each bucket, the elements [start, stop) of the flat buffer that this rank owns.
        placed: For each bucket, where those lie in the shard.
        length: The number of elements of the shard.
    """

    def __init__(self, parameters: FlatParameters, nbytes: int, rank: int, size: int) -> None:
        self.buckets = layer_buckets(parameters, nbytes)
        self.owned = [_piece(bucket, rank, size) for bucket in self.buckets]
        edges = np.cumsum([0, *(stop - start for start, stop in self.owned)])
        self.placed = [(int(low), int(high)) for low, high in pairwise(edges)]
        self.length = int(edges[-1])
        starts = [bucket.start for bucket in self.buckets]
        self._unit = _submodule if parameters.on_demand else _layer
        self._of_layer = {
            self._unit(name): bisect_right(starts, slot.start) - 1
            for name, slot in parameters.slots.items()
        }

    def bucket_index(self, name: str) -> int | None:
        """The bucket of a layer or parameter; None for a layer without parameters."""
        return self._of_layer.get(self._unit(name))


def _piece(bucket: Bucket, rank: int, size: int) -> tuple[int, int]:
    low, high = block_range(rank, size, bucket.stop - bucket.start)
    return bucket.start + low, bucket.start + high


def layer_buckets(parameters: FlatParameters, nbytes: int) -> list[Bucket]:
    """Cut the flat buffer between layers of the model, or submodules of a sharded module.

    Args:
        nbytes: A bucket has as many layers as it takes to reach this size.

    Returns:
        Buckets in ascending order that cover the flat buffer.
    """
    buckets: list[Bucket] = []
    names: list[str] = []
    start = 0
    unit = _submodule if parameters.on_demand else _layer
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


def _layer(name: str) -> str:
    """The layer of the model itself that a parameter (or a layer inside it) belongs to."""
    return name.split(".", 1)[0]


KEPT = 2  # windows that are not in use, for the next buckets

Windows = dict[int, Array]  # bucket -> memory of at least its length


class PartitionedStorage(Storage):
    """Whole values and gradients of a bucket lie in a window while a pass is at its layers.

    Args:
        parameters: The model's parameters, whose buffers this replaces.
        values: This rank's shard of the values if they are partitioned too (stage 3), else None.
        gather: Fills a window (bucket length,) with the values of a bucket from the shards of all
            ranks; called in the middle of a pass. Collective.
        stays: Windows are never freed, since a graph of the device may hold their addresses: each
            has room for any bucket.

    Attributes:
        largest: Elements of all windows at once, so far.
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
        self._least = max(one.stop - one.start for one in layout.buckets) if stays else 0
        self._values: Windows = {}
        self._gradients: Windows = {}
        self._free: list[Array] = []

    def value(self, slot: Slot) -> Array:
        """In stage 3 from the window of its bucket, which `enter` has gathered."""
        if not self.gathers_in_passes:
            return slot.view(self.values)
        return self._view(self._values, slot)

    def assign(self, slot: Slot, values: Array) -> None:
        """In stage 3, keep the elements that belong to this rank's shard."""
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
        """In the window of its bucket."""
        return self._view(self._gradients, slot)

    def gradient_range(self, start: int, stop: int) -> list[Array]:
        """In the windows of the buckets that backward has come to."""
        found = []
        for index, window in self._gradients.items():
            bucket = self.layout.buckets[index]
            low = max(start, bucket.start) - bucket.start
            high = min(stop, bucket.stop) - bucket.start
            if low < high:
                found.append(window[low:high])
        return found

    def enter(self, layer: str, *tied: str) -> None:
        """In stage 3: gather the buckets of the layer, unless they are there; drop those before."""
        found = {self.layout.bucket_index(name) for name in (layer, *tied)}
        needed = {index for index in found if index is not None}
        if not self.gathers_in_passes or needed <= self._values.keys():
            return
        for index in self._values.keys() - needed:
            self._drop(self._values, index)
        for index in sorted(needed - self._values.keys()):
            self.gather(index, self.value_window(index))

    def value_window(self, index: int) -> Array:
        """The window (bucket length,) for the values of a bucket."""
        return self._window(self._values, index)

    def gradient_window(self, index: int) -> Array:
        """The window (bucket length,) for the gradients of a bucket."""
        return self._window(self._gradients, index)

    def drop_values(self) -> None:
        """Values in windows are out of date or no longer needed."""
        for index in list(self._values):
            self._drop(self._values, index)

    def drop_gradients(self, index: int) -> None:
        """The gradients of a bucket have left."""
        self._drop(self._gradients, index)

    def _view(self, windows: Windows, slot: Slot) -> Array:
        index = self.layout.bucket_index(slot.spec.name)
        assert index is not None
        start = self.layout.buckets[index].start
        window = self._window(windows, index)
        return window[slot.start - start : slot.stop - start].reshape(slot.spec.shape)

    def _window(self, windows: Windows, index: int) -> Array:
        """The window of a bucket; zeroed if it is a new one."""
        bucket = self.layout.buckets[index]
        count = bucket.stop - bucket.start
        if index not in windows:
            fits = [i for i, memory in enumerate(self._free) if memory.size >= count]
            memory = self._free.pop(fits[0]) if fits else self._allocate(count)
            memory[:count] = 0
            windows[index] = memory
            held = [*self._values.values(), *self._gradients.values(), *self._free]
            self.largest = max(self.largest, sum(memory.size for memory in held))
        return windows[index][:count]

    def _allocate(self, count: int) -> Array:
        memory: Array = self.xp.empty(max(count, self._least), self.dtype)
        return memory

    def _drop(self, windows: Windows, index: int) -> None:
        if index in windows:
            free = [*self._free, windows.pop(index)]
            self._free = free if self._least else free[-KEPT:]
