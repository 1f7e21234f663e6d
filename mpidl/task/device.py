"""Passes outputs to the metrics without copying them to the host, or whole to float64."""

from __future__ import annotations

from collections.abc import Iterator
from functools import cached_property
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.backend import Array, Ops
from mpidl.data.schema.field import Arrays
from mpidl.nn import LossResult
from mpidl.task import blocks
from mpidl.task.base import Task
from mpidl.task.blocks import ScoredBlock, split_batch
from mpidl.task.metrics import Scored


class _DeviceScored(Scored):
    """A batch whose outputs become a float64 host array only if a metric reads `outputs`.

    `score_outputs` bypasses the constructor. An instance that `dataclasses.replace` constructs has
    only the host arrays.
    """

    _task: Task
    _ops: Ops
    _device_outputs: Array | None = None

    @cached_property
    def outputs(self) -> NDArray[Any]:  # type: ignore[override]
        assert self._device_outputs is not None
        restored: NDArray[Any] = self._task._restore_outputs(
            self._ops.to_host(self._device_outputs)
        )
        return restored

    @cached_property
    def targets(self) -> NDArray[Any]:  # type: ignore[override]
        return self._task._metric_targets(self.arrays)

    @property
    def count(self) -> int:
        return len(self.outputs if self._device_outputs is None else self._device_outputs)

    @property
    def _raw_outputs(self) -> Array | None:
        # A custom metric that has read the host arrays may also have changed them.
        return None if "outputs" in vars(self) else self._device_outputs

    def _logits(self) -> tuple[Any, Any]:
        if self._raw_outputs is None or self._ops.memory:
            return self.resident()
        return self._raw_outputs, self.targets

    def _blocks(self, first_axis: int = 1) -> Iterator[ScoredBlock]:
        if self._raw_outputs is None:
            yield from super()._blocks(first_axis)
            return
        stored = vars(self).get("targets")
        if stored is None:
            stored = self._task._stored_targets(self.arrays)
        outputs = self._raw_outputs.reshape(stored.shape)
        for index in split_batch(outputs, first_axis):
            restored = self._task._restore_block(outputs[index])
            targets = self._ops.to_device(np.ascontiguousarray(stored[index], np.float64))
            yield ScoredBlock(restored, targets, index, stored.shape[1:])

    def _rounded(self) -> tuple[NDArray[Any], NDArray[Any]]:
        if self._raw_outputs is None:
            return super()._rounded()
        targets = self._task._stored_targets(self.arrays)
        outputs = self._ops.to_host(self._raw_outputs).reshape(targets.shape)
        return blocks.map_blocks(self._task._restore_block, outputs, np.float32), targets

    def resident(self) -> tuple[Any, Any]:
        if self._raw_outputs is None:
            return self.outputs, self.targets
        return self._task._restore_outputs(self._device_outputs), self._ops.to_device(self.targets)


def is_built_in(task: Task) -> bool:
    """Return whether no custom code sees a task's batches, which such code might keep."""
    return all(type(part).__module__.startswith("mpidl.task.") for part in (task, *task.metrics))


def score_outputs(
    task: Task, ops: Ops, outputs: Array, result: LossResult, arrays: Arrays
) -> Scored:
    """Return `task.scored` for outputs of the backend `ops`. It is valid until the next pass."""
    is_overridden = getattr(task.scored, "__func__", None) is not Task.scored
    is_large = outputs.size > blocks.HOST_ELEMENTS and is_built_in(task)
    if is_overridden or not (ops.memory or is_large):
        return task.scored(ops.to_host(outputs), result, arrays)
    outputs = task._select_prediction(outputs)
    scored = object.__new__(_DeviceScored)
    vars(scored).update(result=result, arrays=arrays, _task=task, _ops=ops, _device_outputs=outputs)
    return scored
