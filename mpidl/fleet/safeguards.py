"""Stops a custom loop whose code would mean something else under its strategy."""

from __future__ import annotations

import numpy as np

from mpidl.base.log import logger
from mpidl.collectives.schedule import segments
from mpidl.data import LaneSampler
from mpidl.errors import ConfigError
from mpidl.sync import AnyStrategy, Zero

ROUNDING = 1e-12  # by which a schedule that ends at 0 may miss it
# The weights are compared in the first steps, and then at this interval. As a prime, it also
# coincides with a change that a loop makes every 10 or 100 steps.
COMPARE_EVERY = 17
CHUNK = 1 << 22  # elements; PyTorch copies them to sum in 64 bits


class LoopSafeguards:
    """The checks of one optimizer's loop.

    Asynchronous ranks do not meet in their steps, so the rank that finds a mistake raises alone.

    Args:
        name: The name of the strategy.
    """

    def __init__(self, strategy: AnyStrategy, name: str) -> None:
        self._strategy = strategy
        self._name = name
        self._has_noted_range = False
        self._is_change_lost = False
        self._steps = 0
        # `Strategy._master_copy_version`, and a checksum
        self._weights: tuple[int, int] | None = None

    def note_range(self, steps: int, workers: int) -> None:
        """Log once that the numbers of `iterate_steps` exceed its argument."""
        if not steps or workers == 1 or self._has_noted_range:
            return
        self._has_noted_range = True
        if self._strategy.context.is_root:
            logger.notice(
                f"with {self._name}, iterate_steps({steps}) divides the numbers 0 to "
                f"{steps * workers - 1} among {workers} workers; for a schedule, use "
                "number // fleet.worker_num(), or optimizer.iterate_epochs"
            )

    def check_sampler(self, sampler: LaneSampler) -> None:
        """Check the sampler of a batch that a worker draws beside parameter servers."""
        if sampler.size == self._strategy.context.size:
            raise ConfigError(
                f"the sampler divides the samples among all {sampler.size} ranks, but a parameter "
                "server does not train on its part",
                remedy="use optimizer.iterate_epochs, or give each worker a sampler with "
                "rank=fleet.worker_index() and size=fleet.worker_num()",
            )

    def before_step(self, lr: object) -> None:
        """Check the learning rate. Take over the loop's changes to the weights, or reject them."""
        if isinstance(lr, int | float) and lr < -ROUNDING:
            remedy = "correct the schedule; to maximize, negate the gradient of the loss"
            if self._has_noted_range:
                remedy = (
                    "iterate_steps(n) counts to n times the workers, so compute the rate from "
                    "number // fleet.worker_num(), or use optimizer.iterate_epochs"
                )
            raise ConfigError(f"the learning rate must not be negative, got {lr:g}", remedy=remedy)
        strategy = self._strategy
        if isinstance(strategy, Zero):
            strategy._adopt_values()
        elif strategy.shard is not strategy.parameters:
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
        if assignments is None:
            return
        if self._weights is None or self._weights[0] != assignments:
            self._weights = assignments, self._compute_checksum()

    def check_weights(self) -> None:
        """Raise ConfigError if the loop has changed weights that the strategy will overwrite."""
        self.compare_weights()
        if self._is_change_lost:
            self._is_change_lost = False
            raise ConfigError(
                f"the loop has changed the model's weights, but {self._name} keeps its own copy, "
                "and would discard that change",
                remedy="use allreduce, or change the weights between epochs, and then pass them "
                "to optimizer.strategy.load_values on all ranks",
            )

    def compare_weights(self) -> None:
        """Compare the weights with the recorded ones, for the next `check_weights`."""
        if self._weights is None:
            return
        assignments, checksum = self._weights
        self._weights = None
        if assignments == self._strategy._master_copy_version:
            self._is_change_lost |= checksum != self._compute_checksum()

    def _compute_checksum(self) -> int:
        """Return the sum of the weights' bits, which needs no copy from a GPU."""
        parameters = self._strategy.parameters
        checksum = 0
        for dense in parameters.tables.dense_ranges:  # a pass fetches the rows of sparse tables
            for start, stop in segments(dense, CHUNK):
                checksum += int(parameters.values[start:stop].view(np.int32).sum())
        return checksum
