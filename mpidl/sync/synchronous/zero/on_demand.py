"""Stage 3 for a PyTorch module, whose code decides which bucket each rank needs next."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager

from mpidl.backend import Array
from mpidl.nn import FlatParameters, ParameterShard
from mpidl.nn.torch.sharded.requests import ShardingProtocol, ShardRequest
from mpidl.sync.synchronous.zero.layout import ShardLayout
from mpidl.sync.synchronous.zero.storage import PartitionedStorage, Windows


class OnDemandStorage(PartitionedStorage):
    """Gathers and reduces a bucket when any rank requests it.

    Args:
        gather: Fills an array with the values of a bucket. Collective.
        scatter: Reduce-scatters the gradients of a bucket; its flag is set for the first gradients
            of the bucket in a step. Collective.
    """

    def __init__(
        self,
        parameters: FlatParameters,
        layout: ShardLayout,
        shard: ParameterShard,
        gather: Callable[[int, Array], None],
        scatter: Callable[[int, Array, bool], None],
    ) -> None:
        super().__init__(parameters, layout, values=shard.values, gather=gather)
        self._sums = shard.gradients
        self._scatter = scatter
        self._reduced: set[int] = set()
        self._target: Array = self.values
        self._requests: ShardingProtocol = parameters.requests
        self._requests.servers[ShardRequest.VALUES] = self._serve_values
        self._requests.servers[ShardRequest.GRADIENTS] = self._serve_gradients

    def enter(self, layer: str, *tied: str) -> None:
        """Do nothing: the module calls `fetch`."""

    def serving(self, activity: str) -> AbstractContextManager[None]:
        return self._requests.serving(activity)

    def fetch(self, index: int, target: Array) -> None:
        """Fill an array with the values of a bucket."""
        self._target = target
        self._requests.ask(ShardRequest.VALUES, index)
        self._target = self.values

    def send(self, start: int, stop: int) -> None:
        """Add the gradients of the buckets within [start, stop) to the shards."""
        for index in list(self._gradients):
            if start <= self.layout.buckets[index].start < stop:
                self._requests.ask(ShardRequest.GRADIENTS, index)
                self.drop_gradients(index)

    def finish_step(self) -> None:
        """Zero the shard's gradients of the buckets that no rank has used."""
        for index, (low, high) in enumerate(self.layout.placed):
            if index not in self._reduced:
                self._sums[low:high] = 0
        self._reduced.clear()

    def _serve_values(self, index: int, size: int, is_local: bool) -> None:
        self.gather(index, self._target if is_local else self._zeros(index))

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
