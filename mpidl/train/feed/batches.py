"""Batches of a loader, cut into micro-batches and staged on the device: what a step consumes."""

from __future__ import annotations

from collections.abc import Generator, Iterator
from dataclasses import replace
from itertools import pairwise
from typing import TYPE_CHECKING

from mpidl.assembly.inputs import Inputs
from mpidl.comm.context import Context
from mpidl.data import Batch, LaneSampler, Loader
from mpidl.data.schema.field import Arrays
from mpidl.data.storage.gc_control import COLLECTOR
from mpidl.own.python_state import PythonState
from mpidl.train.step.engine import MicroBatch, StepBatch

if TYPE_CHECKING:
    from mpidl.train.feed.augmentation import AugmentedInputs


class Feed:
    """This rank's batches of a run.

    Args:
        sampler: Says where they are cut.
        inputs: Turns samples into inputs and targets of the model.
        micro_batches: How many micro-batches all ranks together have in a step.
        augmented: Changes the samples of each batch; None: they stay what they are.

    Attributes:
        ranks: The ranks that must learn of a failed read before their passes, if these wait for
            each other. Set for custom datasets only, because it costs a collective in each step.
    """

    ranks: Context | None = None

    def __init__(
        self,
        loader: Loader,
        sampler: LaneSampler,
        inputs: Inputs,
        micro_batches: int,
        *,
        augmented: AugmentedInputs | None = None,
    ) -> None:
        self.loader = loader
        self.sampler = sampler
        self.inputs = inputs
        self.micro_batches = micro_batches
        self.augmented = augmented

    @property
    def own_micro_batches(self) -> int:
        """Micro-batches of this rank in a step: one, where the ranks cannot share them evenly."""
        even = self.micro_batches % self.sampler.size == 0
        return self.micro_batches // self.sampler.size if even else 1

    @property
    def stages_empty(self) -> bool:
        """Whether micro-batches without samples need passes too: other ranks wait in theirs."""
        model = self.inputs.model
        return model.needs_collective or model.parameters.gathers_in_passes

    @property
    def _counts_passes(self) -> bool:
        """Whether the model has state that must advance once per step on every rank."""
        holders = (layer for layer in self.inputs.model.walk() if isinstance(layer, PythonState))
        return self.own_micro_batches == 1 and any(layer.counts_passes for layer in holders)

    def divide(self, borders: tuple[int, ...]) -> None:
        """Give the ranks other shares of the batches, from the next call of `epoch` on.

        Args:
            borders: See `LaneSampler`.
        """
        self.draw_as(replace(self.sampler, borders=borders))

    def draw_as(self, sampler: LaneSampler) -> None:
        """Take the samples in another order, from the next call of `epoch` on."""
        self.sampler = self.loader.sampler = sampler

    def epoch(self, epoch: int, first_step: int = 0) -> Generator[StepBatch]:
        """The batches of `epoch`, from step `first_step` on."""
        batches = self.loader.epoch(epoch, first_step)
        if self.ranks is not None and self.stages_empty:
            batches = _read_together(batches, self.ranks)
        for batch in batches:
            yield self._prepare(batch)

    def endless(self, first_step: int, epochs: int) -> Iterator[StepBatch]:
        """Batches without an end, for ranks that take steps asynchronously.

        A fast rank needs more than its share of an epoch: it goes on with orders of the data that
        no epoch of the run has.

        Args:
            first_step: The number of finished steps of the run.
            epochs: How many epochs the run has.
        """
        epoch, step = divmod(first_step, self.loader.steps)
        while True:
            for batch in self.loader.epoch(epoch, step):
                if batch.count:
                    yield self._prepare(batch)
            epoch += epochs
            step = 0

    def _prepare(self, batch: Batch) -> StepBatch:
        COLLECTOR.step()
        return StepBatch(self._stage(batch), batch.count, batch.global_count)

    def _stage(self, batch: Batch) -> Iterator[MicroBatch | None]:
        cuts = self.sampler.cuts(batch.step, self.micro_batches, batch.epoch)
        for low, high in pairwise(cuts):
            if low == high and not (self.stages_empty or self._counts_passes):
                yield None
            elif self.augmented is not None:
                yield self.augmented.stage(batch, low, high)
            else:
                arrays = self._cut(batch, low, high)
                yield self.inputs.features(arrays), self.inputs.targets(arrays)

    def _cut(self, batch: Batch, low: int, high: int) -> Arrays:
        """The samples [low, high) of this rank's batch, or what of them the epoch trains on."""
        arrays = {name: array[low:high] for name, array in batch.arrays.items()}
        task = self.inputs.task
        if not task.draws:
            return arrays
        return task.draw(
            arrays, batch.samples[low:high], (batch.epoch, batch.step), self.sampler.seed
        )


def _read_together(batches: Iterator[Batch], ranks: Context) -> Iterator[Batch]:
    """Yield the batches; raise the error of any rank's read on all ranks."""
    while True:
        with ranks.fail_together("reading a batch"):
            batch = next(batches, None)
        if batch is None:
            return
        yield batch
