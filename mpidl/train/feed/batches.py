"""Splits the batches of a loader into micro-batches and stages them on the device."""

from __future__ import annotations

from collections.abc import Generator, Iterator
from dataclasses import dataclass, field, replace
from itertools import pairwise
from typing import TYPE_CHECKING, Any

from mpidl.assembly.inputs import Inputs
from mpidl.base.usercode.python_state import PythonState
from mpidl.comm.context import Context
from mpidl.comm.objects import largest
from mpidl.data import Batch, LaneSampler, Loader
from mpidl.data.loading.loader import endless_batches
from mpidl.data.loading.sampler import sample_numbers
from mpidl.data.schema.field import Arrays
from mpidl.data.schema.ranges import Indices
from mpidl.data.storage.gc_control import COLLECTOR
from mpidl.errors import MpidlError, is_memory_error
from mpidl.step import passes_per_rank
from mpidl.train.feed.resident import ResidentSamples, has_fixed_inputs
from mpidl.train.step.engine import MicroBatch, StepBatch

if TYPE_CHECKING:
    from mpidl.train.feed.augmentation import AugmentedInputs


@dataclass(eq=False)
class Feed:
    """Yield this rank's training batches in the form that `TrainingStep` consumes.

    Args:
        sampler: Defines the sample order and the micro-batch boundaries.
        inputs: Converts samples to model inputs and targets.
        micro_batches: Micro-batches per step, counted over all ranks.
        augmented: Applies data augmentation, if any.

    Attributes:
        ranks: If set, and if the forward or backward pass contains collectives, these ranks check
            after each read whether the read failed on any of them. This costs one small collective
            per step.
        resident: The converted samples, once all ranks keep them.
    """

    loader: Loader
    sampler: LaneSampler
    inputs: Inputs
    micro_batches: int
    augmented: AugmentedInputs | None = None
    ranks: Context | None = None
    resident: ResidentSamples | None = field(default=None, init=False)
    _staged: tuple[Any, Indices, list[int]] | None = field(default=None, init=False)
    _cuts: dict[int, list[int]] = field(default_factory=dict, init=False)  # by batch size

    def __post_init__(self) -> None:
        if self.augmented is not None:
            self.loader.frames = self.augmented.choose_patches(self.loader.reader)
        if self.inputs.task.draws:
            from mpidl.task.rollout import Rollout

            if isinstance(self.inputs.task, Rollout):
                self.loader.frames = self.inputs.task.choose_frames()

    @property
    def staged(self) -> list[Any]:
        """The dataset indices of each of this rank's micro-batches in the current step."""
        if self._staged is None:
            return []
        pieces, rows, cuts = self._staged
        return [sample_numbers(pieces, rows[low:high]) for low, high in pairwise(cuts)]

    @property
    def local_micro_batches(self) -> int:
        """Micro-batches per step on this rank."""
        return passes_per_rank(self.micro_batches, self.sampler.size)

    @property
    def stages_empty(self) -> bool:
        """Whether a rank must also run empty micro-batches, because the model uses collectives."""
        model = self.inputs.model
        # On one rank PyTorch's own batch norm runs, and would learn the statistics of placeholders.
        is_alone = self.sampler.size == 1 and any(layer.kind == "torch" for layer in model.layers)
        return (model.needs_collective and not is_alone) or model.parameters.gathers_in_passes

    @property
    def runs_empty(self) -> bool:
        """Whether this rank runs empty micro-batches, also for a counter that the model updates."""
        holders = (layer for layer in self.inputs.model.walk() if isinstance(layer, PythonState))
        counts = self.local_micro_batches == 1 and any(layer.counts_passes for layer in holders)
        return self.stages_empty or counts

    def make_resident(self, context: Context) -> None:
        """Convert the cached samples once, if they are fixed and fit on all ranks. Collective."""
        resident = None
        is_plain = type(self) is Feed and self.augmented is None and self.inputs.rows is None
        with context.fail_together("preparing the training samples"):
            try:
                if is_plain and has_fixed_inputs(self.loader, self.inputs):
                    resident = ResidentSamples(self.loader, self.inputs, context.local_size)
            except Exception as error:
                # The error of an invalid sample recurs in the step that streams it.
                if not (isinstance(error, MpidlError) or is_memory_error(error)):
                    raise
        if not largest(context.comm, resident is None):
            self.resident = resident

    def divide(self, borders: tuple[int, ...]) -> None:
        """Set how many samples of the global batch each rank gets, from the next epoch. Collective.

        Args:
            borders: The position in the global batch at which each rank's samples start, followed
                by the global batch size.
        """
        self.draw_as(replace(self.sampler, borders=borders))
        self.sampler.fetch_members()

    def draw_as(self, sampler: LaneSampler) -> None:
        """Replace the sampler, from the next call of `epoch` on."""
        self.sampler = self.loader.sampler = sampler
        self.resident = None
        self._cuts.clear()

    def epoch(self, epoch: int, first_step: int = 0) -> Generator[StepBatch]:
        """Yield the batches of `epoch`, starting at `first_step`."""
        if self.resident is None:
            batches = self.loader.epoch(epoch, first_step)
            if self.ranks is not None and self.stages_empty:
                batches = _read_together(batches, self.ranks)
            for batch in batches:
                yield self._prepare(batch)
                first_step += 1
                if self.resident is not None:
                    break
        if self.resident is not None:
            window = self.resident.draw(epoch)
            for step, rows in enumerate(window.rows[first_step:], first_step):
                COLLECTOR.step()
                self._staged = window.pieces, rows, self.find_cuts(step)
                yield StepBatch(self._gather(rows, step), len(rows), self.sampler.count(step))

    def find_cuts(self, step: int) -> list[int]:
        """Return the offsets of the micro-batches of a step of resident samples."""
        count = self.sampler.count(step)
        if count not in self._cuts:
            self._cuts[count] = self.sampler.cuts(step, self.micro_batches)
        return self._cuts[count]

    def _gather(self, rows: Indices, step: int) -> Iterator[MicroBatch | None]:
        assert self.resident is not None
        for low, high in pairwise(self.find_cuts(step)):
            yield self.resident.gather(rows[low:high]) if low < high or self.runs_empty else None

    def endless(
        self, first_step: int, epochs: int, *, with_empty: bool = False
    ) -> Iterator[StepBatch]:
        """Yield the batches of `endless_batches`, for asynchronous strategies."""
        for batch in endless_batches(self.loader, first_step, epochs, with_empty=with_empty):
            yield self._prepare(batch)

    def _prepare(self, batch: Batch) -> StepBatch:
        COLLECTOR.step()
        return StepBatch(self._stage(batch), batch.count, batch.global_count)

    def _stage(self, batch: Batch) -> Iterator[MicroBatch | None]:
        cuts = self.sampler.cuts(batch.step, self.micro_batches, batch.epoch)
        self._staged = batch.pieces, batch.rows, cuts
        for low, high in pairwise(cuts):
            if low == high and not self.runs_empty:
                yield None
            elif self.augmented is not None:
                yield self.augmented.stage(batch, low, high)
            else:
                arrays = self._cut(batch, low, high)
                yield self.inputs.features(arrays), self.inputs.targets(arrays)

    def _cut(self, batch: Batch, low: int, high: int) -> Arrays:
        """Return samples [low, high) of a batch, randomly cropped if the task uses random crops."""
        arrays = {name: array[low:high] for name, array in batch.arrays.items()}
        task = self.inputs.task
        if not task.draws:
            return arrays
        return task.draw(
            arrays, batch.samples[low:high], (batch.epoch, batch.step), self.sampler.seed
        )


def _read_together(batches: Iterator[Batch], ranks: Context) -> Iterator[Batch]:
    """Yield the batches. If reading fails on one rank, raise that error on all ranks."""
    while True:
        with ranks.fail_together("reading a batch"):
            batch = next(batches, None)
        if batch is None:
            return
        yield batch
