"""Warns of a custom loss whose value depends on how a batch is cut into micro-batches."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from typing import Any

import numpy as np
import torch

from mpidl.comm.context import Context
from mpidl.config import TrainConfig
from mpidl.log import logger
from mpidl.modeling.custom.batches import BatchSource
from mpidl.modeling.custom.forward import GatherPending
from mpidl.nn.torch.step.layer import TRAINING, StepModule
from mpidl.nn.torch.step.terms import parse_result
from mpidl.step import StepContext

MOST_SAMPLES = 12
PARAMETERS = 4  # the last ones, whose gradients take little of a backward pass
TOLERANCE = 1e-3  # relative; 50 times as much with mixed precision


class SplitProbe:
    """Checks that the loss of `training_step` does not depend on the split into micro-batches.

    It compares the loss of a small batch with the combined loss of two parts of that batch, in
    evaluation mode. There is no warning if `training_step` calls `step.gather`, draws random
    numbers or fails.
    """

    def __init__(
        self, layer: StepModule, source: BatchSource, train: TrainConfig, position: StepContext
    ) -> None:
        self._layer = layer
        self._source = source
        self._train = train
        self._position = replace(position, split="validation")

    def run(self, context: Context) -> None:
        """Warn if the loss depends on the split. The module's state is preserved. Collective."""
        layer, parts = self._layer, max(self._train.micro_batches, context.size)
        size = min(MOST_SAMPLES, self._train.global_batch // parts)
        if parts == 1 or size < 2:
            return
        with context.fail_together("trying the step"):
            if context.is_root or layer.parameters.gathers_in_passes:
                restore, is_dependent = layer.save_state(), False
                layer.is_eager = True
                with suppress(Exception, GatherPending):
                    is_dependent = self._depends_on_split(size)
                layer.is_eager = False
                restore()
                if is_dependent and context.is_root:
                    logger.warning(f"{layer.title}: {_WARNING.format(parts=parts)}")

    def _depends_on_split(self, size: int) -> bool:
        indices = np.linspace(0, len(self._source) - 1, size).astype(np.int64)
        whole = self._combine([indices], seed=0)
        if self._differ(whole, self._combine([indices], seed=1), 1e-2):
            return False
        return self._differ(whole, self._combine(np.split(indices, [-(-size // 3)]), seed=0), 1)

    def _differ(self, first: list[Any], second: list[Any], factor: float) -> bool:
        tolerance = factor * TOLERANCE * (1 if self._train.precision == "float32" else 50)
        return any(
            abs(a - b).max() > tolerance * abs(a).max() + 1e-7
            for a, b in zip(first, second, strict=True)
        )

    def _combine(self, parts: list[Any], seed: int) -> list[Any]:
        """Return the loss and some of its gradients, combined over micro-batches as in training."""
        rows = sum(self._measure(indices, seed) for indices in parts)
        total = (rows[:, 1:] / np.where(rows[:, :1], rows[:, :1], np.inf)).sum(0)
        return [total[:1], total[1:]]

    def _measure(self, indices: Any, seed: int) -> Any:
        """Return one row per loss term, with its count, its sum and a gradient summary."""
        layer = self._layer

        def measure(batch: Any) -> Any:
            terms = parse_result(layer.invoke(TRAINING, batch), indices, layer.title).loss
            sums = [term.value * term.weight for term in terms]
            rows = zip(terms, map(self._gradient, sums), strict=True)
            return np.array([[term.count, term.total, *gradient] for term, gradient in rows])

        def abandon(tensors: Any) -> Any:
            raise GatherPending([])

        with layer.gathering():
            batch = self._source.take(indices, seed=seed)
            # The first index seeds the pass.
            context = replace(self._position, samples=indices - indices[0] + seed)
            return layer.run(measure, batch, context, abandon).result

    def _gradient(self, value: Any) -> Any:
        """Return partial sums of the gradient of `value` for the module's last few parameters."""
        projections = np.zeros((PARAMETERS, 4))
        if getattr(value, "requires_grad", False) and not self._layer.parameters.gathers_in_passes:
            last = [p for p in self._layer.module.parameters() if p.requires_grad][-PARAMETERS:]
            with suppress(RuntimeError):  # `create_graph=self.training` has freed the graph
                gradients = torch.autograd.grad(value, last, retain_graph=True, allow_unused=True)
                for row, gradient in zip(projections, gradients, strict=False):
                    parts = () if gradient is None else gradient.flatten().real.chunk(len(row))
                    row[: len(parts)] = [part[::2].sum().item() for part in parts]
        return projections.ravel()


_WARNING = (
    "the loss of training_step is not a mean over the samples: parts of a batch give another value "
    "or gradient than the whole. It is computed for each of {parts} micro-batches "
    "(train.micro_batches), so the result differs from one pass over the global batch. Return a "
    "pair (sum, count) for a mean over tokens, atoms or weights, or use step.gather if the loss "
    "couples samples"
)
