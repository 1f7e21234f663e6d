"""Rejects a custom loss whose value depends on how a batch is cut into micro-batches."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from mpidl.adapter.batch_norm import BatchNormCalls
from mpidl.adapter.step.layer import TRAINING, StepModule
from mpidl.adapter.step.split import find_split_difference
from mpidl.adapter.step.terms import parse_result
from mpidl.assembly.custom.batches import BatchSource
from mpidl.assembly.custom.forward import GatherPending
from mpidl.assembly.custom_loss import PER_MICRO_BATCH as SETTING
from mpidl.base.log import logger
from mpidl.base.usercode.code import explain
from mpidl.comm.context import Context
from mpidl.config import TrainConfig
from mpidl.data.custom.dropping import open_batch
from mpidl.errors import ConfigError
from mpidl.step import StepContext

MAX_SAMPLES = 12
BATCHES = 3
PARAMETERS = 4  # the last ones, whose gradients take little of a backward pass
TOLERANCES = {"float64": 1e-5, "float32": 1e-3}  # relative
MIXED_TOLERANCE = 0.05


class SplitProbe:
    """Checks that the loss of `training_step` does not depend on the split into micro-batches.

    It compares the loss of a few small batches with the combined loss of two parts of each, in
    evaluation mode. It passes if `training_step` calls `step.gather`, uses batch statistics or
    fails, or if it or the collate function draws random numbers.

    Args:
        parts: The number of micro-batches whose gradients enter one update.
    """

    def __init__(
        self,
        layer: StepModule,
        source: BatchSource,
        train: TrainConfig,
        position: StepContext,
        parts: int,
    ) -> None:
        self._parts = parts
        self._layer = layer
        self._source = source
        self._train = train
        self._position = replace(position, split="validation")

    def run(self, context: Context) -> None:
        """Raise if the loss depends on the split. The module's state is preserved. Collective."""
        layer, parts = self._layer, self._parts
        size = min(MAX_SAMPLES, self._train.global_batch // max(parts, context.size))
        if parts == 1 or size < 2:
            return
        # With ZeRO stage 3, a rank that fails must still serve its shards to the others.
        serving = layer.parameters.storage.serving("trying the step")
        with context.fail_together("trying the step"), serving:
            if context.is_root or layer.parameters.gathers_in_passes:
                restore, is_dependent = layer.save_state(), False
                layer.is_eager = True
                try:
                    with BatchNormCalls() as norms:
                        is_dependent = self._depends_on_split(size)
                    # Here they saw only a part of a batch, but a step synchronizes them.
                    is_dependent = is_dependent and not norms.count
                except GatherPending:
                    pass
                except Exception as error:
                    logger.info(f"{_UNCHECKED} ({explain(error)})")
                layer.is_eager = False
                restore()
                if is_dependent and context.is_root:
                    what = _DEPENDS.format(parts=parts)
                    raise ConfigError(what, where=layer.title, setting=SETTING, remedy=_REMEDY)

    def _depends_on_split(self, size: int) -> bool:
        # One batch may lack masked values, or give both of its parts the same mean.
        spread = np.linspace(0, len(self._source) - 1, size).astype(np.int64)
        batches = ((spread + shift) % len(self._source) for shift in range(BATCHES))
        return any(map(self._differs_in_parts, batches))

    def _differs_in_parts(self, indices: np.ndarray) -> bool:
        trained = [p for p in self._layer.module.parameters() if p.requires_grad]
        difference = find_split_difference(
            self._evaluate,
            (indices, 0),
            [(part, 0) for part in np.split(indices, [-(-len(indices) // 3)])],
            TOLERANCES.get(self._train.precision, MIXED_TOLERANCE),
            leaves=[] if self._layer.parameters.gathers_in_passes else trained[-PARAMETERS:],
            # Both reseed the step and the collate function. Only the first also changes random
            # transforms, and only the second changes a loss that depends on the order.
            repeats=[(indices, 1), (indices[::-1].copy(), 0)],
        )
        return bool(difference)

    def _evaluate(self, parts: Sequence[tuple[Any, int]]) -> Iterator[list[tuple[Any, float]]]:
        """Yield the terms of the loss for each pair of sample indices and a seed."""
        layer = self._layer

        def abandon(tensors: Any) -> Any:
            raise GatherPending([])

        for indices, seed in parts:
            with layer.gathering():
                batch, kept = open_batch(self._source.marked_take(indices, seed=seed), indices)
                # The first index seeds the pass.
                context = replace(self._position, samples=np.roll(indices, seed))
                result = layer.run(TRAINING, batch, context, abandon).result
                terms = parse_result(result, kept, layer.title).loss
                sums = [(term.value * term.weight, term.count) for term in terms]
            with layer.working():
                yield sums


_UNCHECKED = (
    "cannot check whether the loss depends on the split into micro-batches, because training_step "
    "fails on a few samples in evaluation mode"
)
_DEPENDS = (
    "the loss of training_step is not a mean over the samples: parts of a batch give another value "
    "or gradient than the whole, and each step has {parts} micro-batches"
)
_REMEDY = (
    "return a pair (sum, count) for a mean over tokens, atoms or weights, or use step.gather if "
    f"the loss couples samples; or set {SETTING} = true to average the micro-batches' losses"
)
