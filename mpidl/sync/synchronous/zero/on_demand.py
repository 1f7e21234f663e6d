"""ZeRO-3 storage for PyTorch modules, which request their buckets while they run."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

from mpidl.adapter.sharded.requests import ShardingProtocol, ShardRequest
from mpidl.backend import Array
from mpidl.comm.transport import SideStream, follow
from mpidl.nn import FlatParameters, ParameterShard
from mpidl.sync.synchronous.zero.storage import PartitionedStorage, ShardLayout, Windows


class OnDemandStorage(PartitionedStorage):
    """ZeRO-3 storage for PyTorch modules: all ranks communicate when one rank needs a bucket.

    Args:
        gather: Fills an array with the values of a bucket. Collective.
        scatter: Reduce-scatters the gradients of a bucket. Its boolean argument is True the first
            time that the bucket is reduced in a step. Collective.
        prefetches: Whether to gather the next bucket on a side stream. The same on all ranks.
    """

    def __init__(
        self,
        parameters: FlatParameters,
        layout: ShardLayout,
        shard: ParameterShard,
        gather: Callable[[int, Array], None],
        scatter: Callable[[int, Array, bool], None],
        *,
        prefetches: bool,
    ) -> None:
        super().__init__(parameters, layout, values=shard.values, gather=gather)
        self._sums = shard.gradients
        self._scatter = scatter
        self._reduced: set[int] = set()
        self._target: Array = self.values
        self._requests: ShardingProtocol = parameters.requests
        self._requests.servers[ShardRequest.VALUES] = self._serve_values
        self._requests.servers[ShardRequest.GRADIENTS] = self._serve_gradients
        self._prefetched: tuple[Array, Any] | None = None  # the next bucket and its event
        if prefetches and self._requests.may_plan:
            self._requests.prefetch = partial(self._prefetch, SideStream(shard.values))

    def enter(self, layer: str, *tied: str) -> None:
        """Do nothing, because a PyTorch module requests its parameters with `fetch`."""

    def serving(self, activity: str) -> AbstractContextManager[None]:
        return self._requests.serving(activity)

    def fetch(self, index: int, target: Array) -> None:
        """Fill an array with the values of a bucket."""
        self._target = target
        self._requests.ask(ShardRequest.VALUES, index)
        self._target = self.values

    def send(self, start: int, stop: int) -> None:
        """Reduce-scatter the gradient buckets that start in [start, stop)."""
        for index in list(self._gradients):
            if start <= self.layout.buckets[index].start < stop:
                self._requests.ask(ShardRequest.GRADIENTS, index)
                self.drop_gradients(index)

    def finish_step(self) -> None:
        """Zero the gradients of the buckets that no rank has used in this step."""
        for index, (low, high) in enumerate(self.layout.placed):
            if index not in self._reduced:
                self._sums[low:high] = 0
        self._reduced.clear()

    def _serve_values(self, index: int, size: int, is_local: bool) -> None:
        if self._prefetched is None:
            self.gather(index, self._target if is_local else self._zeros(index))
            return
        (values, event), self._prefetched = self._prefetched, None
        follow(event)  # also if it is not needed: this stream reuses the memory
        if is_local:
            self._target[...] = values

    def _prefetch(self, side: SideStream, index: int) -> None:
        if self._prefetched is None:
            bucket = self.layout.buckets[index]
            values = self.xp.empty(bucket.stop - bucket.start, self.dtype)
            side.run(partial(self.gather, index, values))
            self._prefetched = values, side.mark()

    def _serve_gradients(self, index: int, size: int, is_local: bool) -> None:
        whole = self.gradient_window(index) if is_local else self._zeros(index)
        self._scatter(index, whole, index not in self._reduced)
        self._reduced.add(index)

    def _zeros(self, index: int) -> Array:
        bucket = self.layout.buckets[index]
        zeros: Array = self.xp.zeros(bucket.stop - bucket.start, self.dtype)
        return zeros

    def _drop(self, windows: Windows, index: int) -> None:
        windows.pop(index, None)
