"""Error feedback: a bucket's compression error is added to its gradient in the next step.

Without it biased compressors (sign, top-k, PowerSGD) need not converge; with it they do, at nearly
the rate of plain SGD (Seide et al., 2014; Karimireddy et al., 2019).

Each compressor keeps its own `Residuals` instead of a wrapper doing it for all: top-k adds the
residual in the same pass that finds the threshold, and quantizers add it chunk by chunk while
the previous chunk is sent. A wrapper would read and write the whole bucket once more.
"""

from __future__ import annotations

import math
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.backend import ops_for
from mpidl.comm.transport import array_module, is_device
from mpidl.optim import RunState


class Residuals:
    """Per-bucket residual arrays that persist between steps.

    Args:
        kind: Prefix of the arrays' names in checkpoints ("kind:bucket").
    """

    def __init__(self, kind: str) -> None:
        self.kind = kind
        self._arrays: dict[str, NDArray[Any]] = {}

    def of(self, key: str, shape: tuple[int, ...], like: NDArray[Any]) -> NDArray[Any]:
        """Return the residual of bucket `key`, to be modified in place.

        Args:
            shape: Shape of the result. It is reset to zeros if its size has changed.
            like: Array whose location (host or GPU) the result must have.
        """
        stored: Any = self._arrays.get(key)
        if stored is None or stored.size != math.prod(shape):
            stored = array_module(like).zeros(shape, np.float32)
        elif is_device(like) and not is_device(stored):  # of a checkpoint
            stored = array_module(like).asarray(stored)
        kept: NDArray[Any] = stored.reshape(shape)
        self._arrays[key] = kept
        return kept

    def save(self, state: RunState) -> None:
        """Add host copies of the residuals to `state`, as per-rank arrays."""
        arrays: dict[str, Any] = self._arrays
        for key, array in arrays.items():
            host = array.get() if is_device(array) else array
            state.own[f"{self.kind}:{key}"] = np.array(host)

    def load(self, state: RunState) -> None:
        """Replace the residuals with those that `save` stored, removing them from `state`."""
        self._arrays = take_arrays(state, self.kind)


def take_arrays(state: RunState, kind: str) -> dict[str, NDArray[Any]]:
    """Remove the arrays named "kind:bucket" from `state`, and return them by bucket."""
    start, arrays = f"{kind}:", {}
    for name in [name for name in state.names() if name.startswith(start)]:
        array = state.take(name)
        assert array is not None
        arrays[name.removeprefix(start)] = array
    return arrays


def drop_nonfinite(residual: NDArray[Any]) -> None:
    """Zero the non-finite elements, which would otherwise stay in the residual forever."""
    if is_device(residual):  # without waiting for it
        ops_for(residual).launch("zero_nonfinite", residual, residual.size)
        return
    finite = np.isfinite(residual)
    if not finite.all():
        residual[~finite] = 0
