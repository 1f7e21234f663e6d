"""Passes the outputs of a GPU to the metrics without copying them to the host."""

from __future__ import annotations

from functools import cached_property
from typing import Any

from numpy.typing import NDArray

from mpidl.backend import Array, Ops
from mpidl.data.schema.field import Arrays
from mpidl.nn import LossResult
from mpidl.task.base import Task
from mpidl.task.metrics import Scored


class _DeviceScored(Scored):
    """A batch whose outputs are copied to the host only if a metric reads `outputs`.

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

    def resident(self) -> tuple[Any, Any]:
        # A custom metric that has read the host arrays may also have changed them.
        if self._device_outputs is None or "outputs" in vars(self):
            return self.outputs, self.targets
        return self._task._restore_outputs(self._device_outputs), self._ops.to_device(self.targets)


def score_outputs(
    task: Task, ops: Ops, outputs: Array, result: LossResult, arrays: Arrays
) -> Scored:
    """Return `task.scored` for outputs of the backend `ops`. It is valid until the next pass."""
    is_overridden = getattr(task.scored, "__func__", None) is not Task.scored
    if not ops.memory or is_overridden:
        return task.scored(ops.to_host(outputs), result, arrays)
    scored = object.__new__(_DeviceScored)
    vars(scored).update(result=result, arrays=arrays, _task=task, _ops=ops, _device_outputs=outputs)
    return scored
