"""Runs all passes of a narrow dense network in two CUDA kernels (kernels/cuda/dense_passes.cu).

The layers need about 25 kernels for such a step, each of which takes less time than its launch.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl import nn
from mpidl.backend import Array, Ops
from mpidl.backend.contract.basic import Nonlinearity
from mpidl.backend.cuda import dense_passes as sizing
from mpidl.backend.table import TICKETS
from mpidl.nn.layers.skip_path import SkipPath
from mpidl.train.step.dense_passes import DensePasses

FAST_PATH = "dense_passes"


class _SummedResult(nn.LossResult):
    """A result whose sums the kernels have already written after the gradients."""

    def write(self, ops: Ops, out: Array) -> None:
        pass

    def write_present(self, ops: Ops, out: Array) -> None:
        pass


class DeviceDensePasses(DensePasses):
    """The passes of a chain for which `has_device_kernels` holds."""

    def __init__(
        self, through: nn.Model | SkipPath, loss: Any, layers: NDArray[np.int64], ramps: Any
    ) -> None:
        super().__init__(through, loss, layers, ramps, 1)
        ops = through.ops
        self._pitch = sizing.find_pitch(layers)
        self._layers = ops.to_device(layers)
        self._squares = ops.to_device(sizing.list_squares(layers))
        self._tickets = ops.xp.zeros(TICKETS, np.uint32)

    def run(self, x: Array, targets: Array, count: int) -> nn.LossResult:
        ops, get, dtype = self._loss.ops, self._space.get, x.dtype
        rows, depth, squares = len(x), len(self._layers), len(self._squares)
        x, path = self._split(x)
        (labels, hits, values, weights), elements, settings = self._describe_loss(targets, count)
        losses = get("losses", (rows * elements,), dtype)
        stored = [get(name, (depth, rows, self._pitch), dtype) for name in ("inputs", "deltas")]
        storage = self._parameters.storage
        arrays = storage.values, self._layers, x, *path, labels, hits, values, weights, losses
        sizes = depth, rows, *self._sizes, *sizing.size_tiles(rows, self._pitch)
        ops.launch("dense_tiles", *arrays, *stored, *sizes, *settings)

        parts = sizing.count_parts(rows, squares)
        scratch = get("partial", (squares * parts * sizing.SQUARE,), dtype), self._tickets
        results = losses, hits, self._parameters.spare[:8]
        arrays = storage.gradients, self._layers, self._squares, *stored, *scratch, *results
        sizes = depth, squares, rows, self._pitch, elements, parts, 1 + squares * parts
        ops.launch("dense_sums", *arrays, *sizes)
        result = _SummedResult(self._no_gradient, rows, losses, elements, hits)
        vars(result)["_ops"] = ops
        return result


def has_device_kernels(
    ops: Any, loss: nn.Loss, layers: NDArray[np.int64], ramps: NDArray[np.float64], dtype: Any
) -> bool:
    """Return whether the CUDA kernels can run a chain of layers, and have passed their test."""
    is_narrow = sizing.find_pitch(layers) * dtype.itemsize <= sizing.MAX_PITCH_BYTES
    has_plain_ramps = (ramps[layers[:, -1] >= 0] == Nonlinearity()[1:]).all()
    if not (is_narrow and has_plain_ramps and len(layers) <= sizing.MAX_DEPTH):
        return False
    if layers[-1, -1] >= 0 or type(loss) is nn.RelativeL2Loss or not ops.fast_paths[FAST_PATH]:
        return False
    ops._test_kernels([FAST_PATH], dtype)
    return bool(ops.fast_paths[FAST_PATH])
