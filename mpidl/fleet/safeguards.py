"""Warns of code in a custom loop that means something else under its strategy."""

from __future__ import annotations

from enum import IntEnum

import numpy as np

from mpidl.collectives import all_reduce
from mpidl.collectives.schedule import segments
from mpidl.data import LaneSampler
from mpidl.fleet.stopping import stops
from mpidl.log import logger
from mpidl.sync import AnyStrategy

ROUNDING = 1e-12  # by which a schedule that ends at 0 may miss it
# The weights are compared in the first steps, and then at this interval. As a prime, it also
# coincides with a change that a loop makes every 10 or 100 steps.
COMPARE_EVERY = 17
CHUNK = 1 << 22  # elements; PyTorch copies them to sum in 64 bits


class LoopMistake(IntEnum):
    """The subjects of the warnings."""

    NEGATIVE_RATE = 0
    SERVER_SAMPLES = 1
    DISCARDED_CHANGE = 2


class LoopSafeguards:
    """The checks of one optimizer's loop.

    Only rank 0 logs, once for each mistake. An asynchronous strategy may give that rank no step, so
    `share` passes on what the other ranks have found.

    Args:
        name: The name of the strategy.
    """

    def __init__(self, strategy: AnyStrategy, name: str) -> None:
        self._strategy = strategy
        self._name = name
        self._mistakes: set[LoopMistake] = set()
        self._has_noted_range = False
        self._steps = 0
        # `Strategy._master_copy_version`, and a checksum
        self._weights: tuple[int, int] | None = None

    def note_range(self, steps: int, workers: int) -> None:
        """Log once that the numbers of `iterate_steps` exceed its argument."""
        if steps and workers > 1 and not self._has_noted_range and self._strategy.context.is_root:
            self._has_noted_range = True
            logger.notice(
                f"with {self._name}, iterate_steps({steps}) divides the numbers 0 to "
                f"{steps * workers - 1} among {workers} workers; for a schedule, use "
                "number // fleet.worker_num(), or optimizer.iterate_epochs"
            )

    def check_sampler(self, sampler: LaneSampler) -> None:
        """Check the sampler of a batch that a worker draws beside parameter servers."""
        if sampler.size == self._strategy.context.size:
            self._report(LoopMistake.SERVER_SAMPLES)

    def before_step(self, lr: object) -> None:
        """Check the learning rate, and the weights unless the update keeps a change of them."""
        if isinstance(lr, int | float) and lr < -ROUNDING:
            self._report(LoopMistake.NEGATIVE_RATE)
        if self._strategy.shard is not self._strategy.parameters:
            self.check_weights()
        self._weights = None
        self._steps += 1

    def sample_weights(self) -> None:
        """Call `record_weights` if this is one of the steps that are compared."""
        if self._steps < COMPARE_EVERY or self._steps % COMPARE_EVERY == 0:
            self.record_weights()

    def record_weights(self) -> None:
        """Note the weights that the strategy hands to the loop, if it has its own copy."""
        assignments = self._strategy._master_copy_version
        if assignments is None or LoopMistake.DISCARDED_CHANGE in self._mistakes:
            return
        if self._weights is None or self._weights[0] != assignments:
            self._weights = assignments, self._compute_checksum()

    def check_weights(self) -> None:
        """Compare the weights with the recorded ones, before the strategy overwrites them."""
        if self._weights is None:
            return
        assignments, checksum = self._weights
        self._weights = None
        if (
            assignments == self._strategy._master_copy_version
            and checksum != self._compute_checksum()
        ):
            self._report(LoopMistake.DISCARDED_CHANGE)

    def _compute_checksum(self) -> int:
        """Return the sum of the weights' bits, which needs no copy from a GPU."""
        parameters = self._strategy.parameters
        checksum = 0
        for dense in parameters.tables.dense_ranges:  # a pass fetches the rows of sparse tables
            for start, stop in segments(dense, CHUNK):
                checksum += int(parameters.values[start:stop].view(np.int32).sum())
        return checksum

    def share(self) -> None:
        """Exchange the findings, and whether any rank calls `should_stop`. Collective."""
        found = [mistake in self._mistakes for mistake in LoopMistake]
        flags = np.array([*found, stops.is_listening], np.int64)
        all_reduce(flags, comm=self._strategy.group, name="checks of the loop")
        for mistake in LoopMistake:
            if flags[mistake]:
                self._report(mistake)
        if flags[-1]:
            stops.defer_signals()
        else:
            stops.release_signals()

    def _report(self, mistake: LoopMistake) -> None:
        if mistake not in self._mistakes and self._strategy.context.is_root:
            what, remedy = self._describe(mistake)
            logger.warning(f"{what}\n  what to do: {remedy}")
        self._mistakes.add(mistake)

    def _describe(self, mistake: LoopMistake) -> tuple[str, str]:
        if mistake is LoopMistake.SERVER_SAMPLES:
            return (
                f"the sampler divides the samples among all {self._strategy.context.size} ranks, "
                "but a parameter server does not train on its part",
                "use optimizer.iterate_epochs, or give each worker a sampler with "
                "rank=fleet.worker_index() and size=fleet.worker_num()",
            )
        if mistake is LoopMistake.DISCARDED_CHANGE:
            return (
                f"the loop has changed the model's weights, but {self._name} keeps its own copy, "
                "and discards that change",
                "use allreduce, or change the weights between epochs, and then pass them to "
                "optimizer.strategy.load_values on all ranks",
            )
        remedy = "correct the schedule, unless the loop is meant to maximize"
        if self._has_noted_range:
            remedy = (
                "iterate_steps(n) counts to n times the workers, so compute the rate from "
                "number // fleet.worker_num(), or use optimizer.iterate_epochs"
            )
        return "the learning rate is negative, so the step increases the loss", remedy
