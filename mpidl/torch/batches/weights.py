"""Loss weights for batches that cannot be split evenly among the ranks.

If a rank has n of a batch's N samples, its local mean must be weighted by n / N to get the mean of
the batch. Each backward pass is assumed to belong to the batch that a `SharedLoader` yielded last.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from mpidl.adapter.norm_calls import NormCallLog
from mpidl.collectives.batch import AveragingWeight

_AMBIGUOUS = (
    "a batch is not divisible by the number of ranks, and this update does not follow exactly one "
    "batch inside a for loop over the loader (batches were cached, prefetched, combined, or taken "
    "with next(iter(loader)))"
)


def local_range(samples: int, rank: int, ranks: int) -> range:
    """Return the positions in a batch that belong to a rank; empty if the batch is too small."""
    if samples < ranks:
        return range(rank, min(rank + 1, samples))
    return range(rank * samples // ranks, (rank + 1) * samples // ranks)


@dataclass(eq=False)
class WeightedEpoch:
    """One iteration over a `SharedLoader`, which splits each batch among the ranks.

    Attributes:
        is_weighted: Whether the loader comes from `use_all_ranks`.
        sizes: The sizes of all global batches.
        samples: The size of the current global batch.
        drawn: The number of batches yielded since gradients were last exchanged.
    """

    rank: int
    ranks: int
    is_weighted: bool
    sizes: Sequence[int] = ()
    samples: int = 0
    drawn: int = 0

    @property
    def is_uneven(self) -> bool:
        """Return whether the ranks have different numbers of samples of the current batch."""
        return self.samples % self.ranks != 0

    @property
    def has_uneven_batch(self) -> bool:
        """Return whether any batch of the epoch is split unevenly."""
        return any(size % self.ranks for size in self.sizes)

    @property
    def has_padding(self) -> bool:
        """Return whether a rank gets a duplicate in some batch, which has too few samples."""
        return any(size < self.ranks for size in self.sizes)


class BatchWeights:
    """Tracks the current batch of each `SharedLoader`, to compute this rank's loss weight.

    Attributes:
        norm_calls: The calls of the batch norm layers that are synchronized over all ranks.
        batch: This rank's part of the current batch, or None outside a loop.
        calls: Has "size" and "allreduce" once the program has called these functions, with which
            it may have adapted its loss to the ranks.
        are_ranks_present: Whether all ranks are known to have entered the running backward pass.
        is_counted: Whether the latest loss was weighted by its own counts, whatever its batch.
        loss_scale: The factor of the latest loss in the weighted average that gives the loss of
            the global batch; None if its terms need different factors.
        weights_all_loaders: Whether a `DistributedOptimizer` applies `weight`.
    """

    def __init__(self) -> None:
        self.norm_calls = NormCallLog(
            "pass synchronized=False to use_all_ranks; to join them, use mpidl.torch.SyncBatchNorm"
        )
        self.batch: object = None
        self.calls: set[str] = set()
        self.are_ranks_present = False
        self.is_counted = False
        self.loss_scale: float | None = 1.0
        self.weights_all_loaders = False
        self._epochs: list[WeightedEpoch] = []  # running; the last one yielded the current batch
        self._ended: WeightedEpoch | None = None  # the last one, if its batches may be used later
        self._collective = ""

    @property
    def in_loop(self) -> bool:
        """Return whether the program is iterating over a loader of `use_all_ranks`."""
        return any(epoch.is_weighted for epoch in self._epochs)

    @property
    def weight(self) -> float:
        """Return this rank's sample count divided by the mean count per rank; 1.0 if even."""
        if not self._epochs:
            return 1.0
        epoch = self._epochs[-1]
        if not (epoch.is_uneven and (epoch.is_weighted or self.weights_all_loaders)):
            return 1.0
        return self.local_samples * epoch.ranks / epoch.samples

    @property
    def local_samples(self) -> int:
        """Return this rank's part of the current batch, without padding; 0 outside a loop."""
        if not self._epochs:
            return 0
        epoch = self._epochs[-1]
        return len(local_range(epoch.samples, epoch.rank, epoch.ranks))

    def start_batch(self, epoch: WeightedEpoch, samples: int, batch: object = None) -> None:
        """Record that `epoch` has yielded its part `batch` of a global batch of `samples`."""
        self.batch = batch
        epoch.samples = samples
        epoch.drawn += 1
        self.norm_calls.begin_batch(len(local_range(samples, epoch.rank, epoch.ranks)))
        if not self._epochs or self._epochs[-1] is not epoch:
            self._epochs = [*(other for other in self._epochs if other is not epoch), epoch]

    def end_epoch(self, epoch: WeightedEpoch) -> None:
        """Stop tracking an epoch whose iterator has finished or was closed."""
        self._epochs = [other for other in self._epochs if other is not epoch]
        self.norm_calls.begin_batch(0)
        self.batch = None
        self._ended = epoch if epoch.drawn else None

    def forget_ended_epochs(self) -> None:
        """Forget whether the last finished epoch had an unevenly split batch."""
        self._ended = None

    def record_collective(self, name: str) -> None:
        """Record that gradients flowed through a collective, which ignores the loss weights."""
        if self._epochs and self._epochs[-1].is_uneven:
            self._collective = name

    def consume(self, *, is_mean: bool, is_applied: bool) -> str:
        """Record that a gradient all-reduce has used the batches that were yielded so far.

        Args:
            is_mean: Whether gradients are averaged over the ranks rather than summed.
            is_applied: Whether the all-reduce multiplies gradients by `weight`.

        Returns:
            The reason why the result differs from single-process training, or "" if it does not.
        """
        problem = self._sum_problem() if not is_mean else ""
        if is_mean and is_applied:
            problem = self._mean_problem()
        self._collective = ""
        self.is_counted = False
        for epoch in self._epochs:
            epoch.drawn = 0
        return problem

    def _sum_problem(self) -> str:
        if any(epoch.drawn and epoch.samples < epoch.ranks for epoch in self._epochs):
            return "a batch has fewer samples than there are ranks, so some samples count twice"
        return ""

    def _mean_problem(self) -> str:
        # A loss with its own counts is exact for any weight, except that of a padding sample.
        def is_at_risk(epoch: WeightedEpoch) -> bool:
            return epoch.has_padding if self.is_counted else epoch.has_uneven_batch

        if not self._epochs:
            return _AMBIGUOUS if self._ended is not None and is_at_risk(self._ended) else ""
        current = self._epochs[-1]
        for epoch in self._epochs:
            differs = epoch.samples != current.samples and (epoch.is_uneven or current.is_uneven)
            if epoch.drawn and differs and (is_at_risk(epoch) or is_at_risk(current)):
                return _AMBIGUOUS
            if epoch.drawn > 1 and is_at_risk(epoch):
                return _AMBIGUOUS
        if self._collective:
            return (
                "a batch is not divisible by the number of ranks, and gradients flow through "
                f"{self._collective}, which unlike mpidl.collectives.all_gather_batch ignores that"
            )
        return ""


batch_weights = BatchWeights()
AveragingWeight.read = lambda: batch_weights.weight
