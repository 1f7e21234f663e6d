"""The task of a module with its own `training_step`, which defines loss and metrics itself."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

from numpy.typing import NDArray

from mpidl.data.schema.field import Arrays
from mpidl.data.schema.manifest import Manifest
from mpidl.task.base import Task, TaskData
from mpidl.task.spec import CUSTOM, InputSpec, Shape, TargetSpec

SPEC = InputSpec(CUSTOM, (), TargetSpec())


def describe_inputs(manifest: Manifest) -> InputSpec:
    """Return the spec of a run on a dataset, which only says how to read new files."""
    plan = manifest.plan
    spec = InputSpec(CUSTOM, (), TargetSpec(), plan=plan) if plan and plan.files else SPEC
    return spec.with_grids(manifest.grids)


class CustomTask(Task):
    """The module's `training_step` and `validation_step` compute the loss and the metrics."""

    losses = ()
    needs_label = False
    divisible = False
    declares_metrics = False

    @classmethod
    def describe_targets(cls, options: Any, data: TaskData) -> TargetSpec:
        return TargetSpec()

    def check_targets(self, manifest: Manifest, where: str) -> None:
        """Accept any dataset, since the fields that `training_step` reads are unknown."""

    @property
    def input_shape(self) -> Shape:
        return ()

    @property
    def output_sizes(self) -> Sequence[int]:
        return (0,)

    def fits(self, output_shape: Shape) -> bool:
        return True

    def targets(self, arrays: Arrays) -> NDArray[Any]:
        raise NotImplementedError("a custom step takes whole batches")

    def score(self, loss: float, metrics: Mapping[str, float]) -> float:
        """Return the score of the metric `best`, or NaN (never the best) if it is absent."""
        value = {**metrics, "loss": loss}.get(self.best, math.nan)
        return value if self.maximize else -value

    def predictions(self, outputs: NDArray[Any]) -> dict[str, NDArray[Any]]:
        return {"outputs": outputs}
