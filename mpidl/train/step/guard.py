"""Stops a run whose data-parallel replicas no longer have the same parameters."""

from __future__ import annotations

import platform
import re
from contextlib import nullcontext
from functools import cached_property
from typing import NamedTuple

import numpy as np

from mpidl.backend import Array
from mpidl.collectives import all_reduce
from mpidl.errors import NumericsError
from mpidl.nn import Model
from mpidl.sync import AnyStrategy
from mpidl.sync.consistency import require_identical
from mpidl.train.step.dynamic_parameters import DynamicParameters
from mpidl.train.step.engine import TrainingStep

EARLY_STEP = 3  # steps of a job after which replicas are first compared
# Relative difference of a tensor's norm that rounding does not explain. Replicas apply the same
# gradients, so their rounding errors are not amplified.
TOLERANCE = 1e-2


class LoopReplica(NamedTuple):
    """The components that a custom loop has in place of a `TrainingStep`."""

    model: Model
    strategy: AnyStrategy
    dynamic: DynamicParameters
    division: None = None


class ReplicaGuard:
    """Compares the parameters of the ranks that hold the same part of the model."""

    def __init__(self, step: TrainingStep | LoopReplica) -> None:
        self._step = step
        self._group = step.strategy.group

    def check(self, step: int, *, synchronized: bool = False) -> None:
        """Check that the replicas have equal parameters, if the strategy ensures that. Collective.

        Args:
            step: Number of finished steps.
            synchronized: The strategy has just synchronized the replicas.

        Raises:
            NumericsError: A tensor differs; on all ranks.
        """
        strategy, division = self._step.strategy, self._step.division
        if self._group.size == 1 or not strategy.has_identical_parameters(synchronized):
            return
        together = division.context.fail_together("comparing replicas") if division else None
        with together or nullcontext():
            tensors = self._tensors()
            try:
                require_identical(self._group, tensors, when=f"after step {step}")
            except NumericsError:
                if self._rounds_identically:
                    raise
                self._require_close(tensors, step)

    def _tensors(self) -> dict[str, Array]:
        parameters = self._step.model.parameters
        names = [*parameters.slots] if parameters.values.size else []  # none with ZeRO stage 3
        names += self._step.dynamic.unfrozen.optimizers
        return {name: parameters.value(name) for name in names}

    @cached_property
    def _rounds_identically(self) -> bool:
        """Whether all ranks have the same kernels, device model and thread count. Collective."""
        context = self._step.strategy.context
        device = re.sub(r"(GPU |cuda:|xpu:)\d+", "GPU", self._step.model.ops.describe())
        local = f"{platform.machine()}, {device}, {context.threads}, {_cpu_model()}"
        return len(set(context.allgather_object(local, str))) == 1

    def _require_close(self, tensors: dict[str, Array], step: int) -> None:
        """Compare the norms of the tensors, on hardware that may round differently."""
        xp = self._step.model.ops.xp
        squares = [float(xp.square(array).sum(dtype=np.float64)) for array in tensors.values()]
        extremes = np.outer([1, -1], np.sqrt(squares))
        all_reduce(extremes.reshape(-1), comm=self._group, op="max", name="parameter norms")
        for name, largest, smallest in zip(tensors, extremes[0], -extremes[1], strict=True):
            if largest - smallest > TOLERANCE * largest + 1e-6:
                raise NumericsError(
                    f"this tensor must be equal on all ranks up to rounding, but its norm ranges "
                    f"from {smallest:.6g} to {largest:.6g} after step {step}",
                    where=name,
                    remedy="check whether the model changes it outside the optimizer, from data or "
                    "random numbers that differ between ranks; or use one kind of hardware",
                    agreed=True,
                ) from None


def _cpu_model() -> str:
    """Return the name of the CPU, by which BLAS chooses its kernels; "" if it is not known."""
    try:
        with open("/proc/cpuinfo") as lines:
            return next((line for line in lines if line.startswith(("model name", "CPU part"))), "")
    except OSError:
        return ""
