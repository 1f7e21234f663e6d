"""Keeps the error feedback of gradient compression lossless for parameters that are skipped."""

from __future__ import annotations

from collections.abc import Set

import numpy as np

from mpidl.backend import Array
from mpidl.nn import FlatParameters
from mpidl.optim import RunState


class DeferredGradients:
    """Holds what a compressor delivers for a parameter in the steps that do not update it.

    Error feedback sends the rest of a gradient in later steps. If these were dropped, a rarely used
    parameter would lose most of its gradient. They are added to its next update instead.
    """

    def __init__(self, parameters: FlatParameters) -> None:
        self._parameters = parameters
        self._sums: dict[str, Array] = {}

    def exchange(self, skipped: Set[str]) -> None:
        """Store the reduced gradients of skipped parameters, and release those of the others."""
        parameters, xp = self._parameters, self._parameters.ops.xp
        for name in self._sums.keys() - skipped:
            parameters.gradient(name)[...] += self._sums.pop(name)
        for name in skipped:
            gradient = parameters.gradient(name)
            # A float16 overflow elsewhere in the bucket may have spoiled it.
            if bool(xp.any(gradient)) and bool(xp.isfinite(gradient).all()):
                self._sums[name] = gradient + self._sums.get(name, 0)

    def state(self) -> RunState:
        """Return the stored gradients as rows, under the offsets of their parameters."""
        state, parameters = RunState(), self._parameters
        for name in sorted(self._sums):
            row = np.array(parameters.ops.to_host(self._sums[name])).reshape(1, -1)
            state.shared[f"gradient:{parameters.slots[name].start}"] = row
        return state

    def load_state(self, state: RunState) -> None:
        """Resume from what `state` returned."""
        self._sums.clear()
        for name, slot in self._parameters.slots.items():
            if slot.start < slot.stop and (row := state.take(f"gradient:{slot.start}")) is not None:
                self._sums[name] = self._parameters.ops.to_device(row.reshape(slot.spec.shape))
