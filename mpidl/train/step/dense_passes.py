"""Runs all passes of a narrow dense network in one C call, with the bits of its layers.

kernels/cpu/dense_passes_impl.h takes each tile of rows through the linear path, the layers, the
loss and the backward pass while it is in the cache.
"""

from __future__ import annotations

import math
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl import nn
from mpidl.backend import Array
from mpidl.backend.contract.basic import PAIR_LOSSES, Nonlinearity
from mpidl.backend.indices import check_labels
from mpidl.backend.numpy_ops import NumpyOps
from mpidl.nn.layers.skip_path import SkipPath
from mpidl.nn.storage import WholeStorage

# The sizes of the parameters up to which tiles are faster; see docs/design/kernels.md. Threads gain
# more from tiles than from layers, but only if each has enough rows.
MAX_LAYER_BYTES = 40 << 10
MAX_BYTES = 128 << 10
MAX_THREADED_BYTES = 320 << 10
ROWS_PER_THREAD = 128
_LOSSES = nn.CrossEntropy, nn.MSELoss, nn.MAELoss, nn.HuberLoss, nn.RelativeL2Loss
_ABSENT = -1  # in place of a bias or an activation


class DensePasses:
    """The passes of a model for which `find_dense_passes` has found a chain of dense layers.

    Args:
        layers: (depth, 5), the members of each struct `dense_layer`.
        ramps: (depth, 3), the low, high and leak of each activation.

    Attributes:
        min_rows: The smallest batch that is faster in tiles than in the layers.
    """

    def __init__(
        self,
        through: nn.Model | SkipPath,
        loss: Any,
        layers: NDArray[np.int64],
        ramps: NDArray[np.float64],
        min_rows: int,
    ) -> None:
        self.min_rows = min_rows
        self._parameters = through.parameters
        self._path = through if isinstance(through, SkipPath) else None
        self._loss = loss
        self._chain = layers, ramps
        self._sizes = int(layers[0, 0]), int(layers[-1, 1])
        self._space = through.ops.workspace()
        self._no_gradient = np.empty(0, through.parameters.dtype)

    def run(self, x: Array, targets: Array, count: int) -> nn.LossResult:
        """Compute the gradients of contiguous arrays that the layers and the loss have accepted.

        The result has no gradient of the outputs; see `MicroBatchRunner.run` for the rest.
        """
        loss, rows, (inputs, outputs) = self._loss, len(x), self._sizes
        path: tuple[Array | None, ...] = None, None, None
        if self._path is not None and self._path.linear is not None:
            path = *self._path.linear, None
        elif self._path is not None:
            x, offsets = self._path.split(x)
            path = None, None, offsets

        hits = weights = None
        compared: tuple[Array | None, ...]
        elements = parts = 1
        if loss.targets == "classes":
            check_labels(targets, outputs)
            hits = self._space.get("hits", (rows,), np.uint8)
            compared = targets, hits, None
            kind, option, present = 0, loss.options.label_smoothing, 0.0
            if loss.weights is not None:
                weights = loss.weights[:-1].astype(x.dtype)
        else:
            compared = None, None, targets
            kind, option, present = PAIR_LOSSES[loss.kind], loss.threshold, loss.present or 0.0
            if loss.averages_elements:
                elements = outputs
                if len(loss._weights):
                    weights, parts = loss._weights.astype(x.dtype), outputs

        losses = self._space.get("losses", (rows * parts,), x.dtype)
        storage = self._parameters.storage
        arrays = storage.values, storage.gradients, *self._chain, x, *path, *compared, weights
        sizes = storage.values.size, len(self._chain[0]), rows, inputs, outputs, parts
        scale = loss.gradient_scale / max(count, 1) / elements
        loss.ops.launch("dense_passes", *arrays, losses, *sizes, kind, scale, option, present)
        if weights is not None and hits is None:
            losses = losses.reshape(rows, outputs) @ weights
        return nn.LossResult(self._no_gradient, rows, losses, elements, hits)


def find_dense_passes(model: nn.Model, loss: nn.Loss, through: nn.Forward) -> DensePasses | None:
    """Return the passes of a narrow dense network on a CPU, or None if its layers must run."""
    ops, parameters = model.ops, model.parameters
    if type(ops) is not NumpyOps or not ops.has_c_kernels or ops.rounds_operands:
        return None
    if type(model) is not nn.Model or type(parameters.storage) is not WholeStorage:
        return None
    threads = ops._settings[0] if ops._settings else 1
    nbytes = parameters.values.nbytes
    largest = max((slot.stop - slot.start for slot in parameters.slots.values()), default=0)
    is_narrow = nbytes <= MAX_BYTES and largest * parameters.dtype.itemsize <= MAX_LAYER_BYTES
    if not (is_narrow or (threads > 1 and nbytes <= MAX_THREADED_BYTES)):
        return None
    if len(model.output_shape) != 1 or loss.ops is not ops or not _has_kernel(loss):
        return None
    if type(through) is SkipPath:
        if through.width != math.prod(model.input_shape):
            return None
    elif through is not model:
        return None
    if any("forward" in vars(part) for part in (through, model, *model.walk())):
        return None  # a program has wrapped that method
    if (chain := _list_layers(model)) is None or _is_mostly_thin(chain[0]):
        return None
    return DensePasses(through, loss, *chain, 1 if is_narrow else ROWS_PER_THREAD * threads)


def _has_kernel(loss: Any) -> bool:
    if getattr(loss, "element_weights", None) is not None:
        return False
    if type(loss) is nn.BCEWithLogitsLoss:
        return not loss.options.pos_weight
    return type(loss) in _LOSSES and not getattr(loss, "lacks_labels", False)


def _is_mostly_thin(layers: NDArray[np.int64]) -> bool:
    """Return whether layers of 2 to 4 units matter, whose gradients `gemm` computes faster."""
    weights, units = layers[:, 0] * layers[:, 1], layers[:, 1]
    return bool(weights[(units > 1) & (units <= 4)].sum() > max(256, weights.sum() / 8))


def _list_layers(model: nn.Model) -> tuple[NDArray[np.int64], NDArray[np.float64]] | None:
    """Describe a chain of matmuls, each with at most one activation, that are all trained."""
    parameters = model.parameters
    if parameters.state_slots or any(
        isinstance(layer, nn.Dropout) and layer.rate for layer in model.walk()
    ):
        return None  # the graph is that of an inference pass
    from mpidl.inference.chain.graph import Matmul, NotDenseError
    from mpidl.inference.chain.layers import build_graph, has_live_chain

    try:
        graph = build_graph(model) if has_live_chain(model.layers) else None
    except NotDenseError:
        return None
    if graph is None or not graph.is_chain():
        return None

    def locate(view: NDArray[Any] | None) -> int:
        if view is None:
            return _ABSENT
        return (view.ctypes.data - np.asarray(parameters.values).ctypes.data) // view.itemsize

    layers: list[list[int]] = []
    ramps: list[list[float]] = []
    for operation in (step.operation for step in graph.steps[1:]):
        if isinstance(operation, Matmul):
            layers.append([*operation.weight.shape, *map(locate, operation), _ABSENT])
            ramps.append([0.0, 0.0, 0.0])
        elif isinstance(operation, Nonlinearity) and layers and layers[-1][-1] == _ABSENT:
            layers[-1][-1], *ramps[-1] = operation.arguments
        else:
            return None
    return (np.array(layers, np.int64), np.array(ramps)) if layers else None
