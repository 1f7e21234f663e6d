"""The storage format of quantized models, and their loading.

A quantized model is a checkpoint with `mpidl.checkpoint.QuantizedStorage` metadata. The buffers
"int8" and "scales" hold the concatenated matrices listed in `names`. "parameters" holds all other
parameters in flat buffer order. The buffers have no padding.

A matrix is stored as (inputs, outputs), with one scale per output. PyTorch's layers have the
outputs first, so their weights are transposed.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from typing import Any

import ml_dtypes
import numpy as np
from numpy.typing import NDArray

from mpidl import checkpoint as ckpt
from mpidl.assembly.frozen import has_same_external, load_by_name, locate_external
from mpidl.assembly.python_state import load_python_state
from mpidl.backend import Array
from mpidl.backend.contract.int8 import MAX_INPUTS, Int8Weights, pack_int8, quantize_columns
from mpidl.checkpoint.file.format import EXTERNAL
from mpidl.checkpoint.snapshot.pieces import ArrayPiece
from mpidl.errors import CheckpointError
from mpidl.inference.quantization.fold import (
    find_int8,
    join_convolutions,
    multiplies_int8,
    use_int8,
)
from mpidl.nn import Conv1D, Conv2D, Conv3D, Dense, Layer, Model, SelfAttention
from mpidl.nn.frozen import TORCH

FEWEST_INPUTS = 9  # smallest fan-in that benefits from int8: a 3x3 convolution on one channel
STORAGE: dict[str, np.dtype[Any]] = {
    "float32": np.dtype(np.float32),
    "float16": np.dtype(np.float16),
    "bfloat16": np.dtype(ml_dtypes.bfloat16),
}
MATRICES: dict[type[Layer], tuple[str, ...]] = {
    Dense: ("weight",),
    SelfAttention: ("qkv.weight", "out.weight"),
    Conv1D: ("weight",),
    Conv2D: ("weight",),
    Conv3D: ("weight",),
}


def matrices(model: Model) -> Iterator[tuple[Layer, str]]:
    """Yield (layer, parameter name) for each weight matrix that can be stored as int8.

    Tied embeddings are excluded, because their rows are also looked up.
    """
    for layer in model.walk():
        if layer.kind == TORCH:
            yield from ((layer, name) for name in _find_module_matrices(layer, model))
        if getattr(layer, "groups", 1) > 1 or getattr(layer, "tied", None) is not None:
            continue
        for name in MATRICES.get(type(layer), ()):
            size = layer.value(name).size
            inputs = size // max(1, layer.value(name).shape[-1])
            if FEWEST_INPUTS <= inputs <= MAX_INPUTS:
                yield layer, f"{layer.name}.{name}"


def _find_module_matrices(layer: Any, model: Model) -> Iterator[str]:
    """Yield the trainable weights of a PyTorch module's linear and convolutional layers."""
    from torch import nn

    def is_matrix(part: Any, name: str) -> bool:
        if isinstance(part, nn.MultiheadAttention):
            return name.endswith("proj_weight")
        is_linear = isinstance(part, nn.Linear | nn.Conv1d | nn.Conv2d | nn.Conv3d)
        return is_linear and name == "weight" and getattr(part, "groups", 1) == 1

    tied = {
        id(parameter)
        for part in layer.module.modules()
        for name, parameter in part.named_parameters(recurse=False)
        if not is_matrix(part, name)
    }
    for path, parameter in layer.module.named_parameters():
        name = f"{layer.name}.{path}"
        is_stored = name in model.parameters.slots and parameter.is_floating_point()
        if (
            is_stored
            and id(parameter) not in tied
            and math.prod(parameter.shape[1:]) >= FEWEST_INPUTS
        ):
            yield name


def _find_transposed(model: Model) -> set[str]:
    """Return the matrices whose first axis has the outputs."""
    return {name for layer, name in matrices(model) if layer.kind == TORCH}


def prune(model: Model, share: float) -> int:
    """Zero the fraction `share` (in [0, 1)) of each weight matrix, smallest magnitudes first.

    Returns:
        The number of weights that were selected.
    """
    total = 0
    for _, name in matrices(model):
        weight = model.parameters.value(name)
        flat = np.abs(np.asarray(model.ops.to_host(weight)).reshape(-1))
        count = int(share * flat.size)
        if count:
            kept = np.ones(flat.size, flat.dtype)
            kept[np.argpartition(flat, count - 1)[:count]] = 0
            weight *= model.ops.to_device(kept.reshape(weight.shape))
        total += count
    return total


def quantize_buffers(model: Model, about: ckpt.QuantizedStorage) -> ckpt.Buffers:
    """Return the checkpoint buffers of a quantized model.

    Args:
        model: The model, already folded and pruned.
        about: The storage format; `names` lists the matrices to store as int8.

    Raises:
        CheckpointError: A parameter is not finite, or too large for the storage.
    """
    dtype = STORAGE[about.storage]
    rest, numbers, scales = [np.zeros(0, dtype)], [], []
    transposed = _find_transposed(model)
    for name in model.parameters.slots:
        host = np.asarray(model.ops.to_host(model.parameters.value(name)), np.float32)
        kind = np.dtype(np.float32) if name in about.names else dtype
        with np.errstate(over="ignore"):
            rounded = host.astype(kind)
        if not np.isfinite(rounded.astype(np.float32)).all():
            raise CheckpointError(
                f"{name} is not finite as {kind}: it has NaN or values too large for that storage "
                "dtype",
                option="--storage",
                remedy="choose float32 or bfloat16, or another checkpoint",
            )
        if name in about.names:
            host = np.moveaxis(host, 0, -1) if name in transposed else host
            whole, steps = quantize_columns(host.reshape(-1, host.shape[-1]))
            numbers.append(whole.reshape(-1))
            scales.append(steps)
        else:
            rest.append(rounded.reshape(-1))
    buffers: ckpt.Buffers = {"parameters": np.concatenate(rest)}
    if about.storage == "bfloat16":
        buffers["parameters"] = buffers["parameters"].view(np.uint16)  # HDF5 has no such number
    if numbers:
        buffers |= {"int8": np.concatenate(numbers), "scales": np.concatenate(scales)}
    if model.parameters.state.size:
        buffers["state"] = np.array(model.ops.to_host(model.parameters.state))
    return buffers


def load(saved: ckpt.StoredWeights, model: Model) -> None:
    """Load a plain or quantized checkpoint into a model built from its configuration. Collective.

    Raises:
        CheckpointError: The checkpoint is corrupt or does not match the model; on all ranks.
    """
    about, parameters, activity = saved.meta.quantized, model.parameters, f"loading {saved.path}"
    if about is None and not has_same_external(model, saved.meta):
        load_by_name(model, saved, [*parameters.slots, *parameters.state_slots])
        with saved.context.fail_together(activity):
            load_python_state(model, saved.state)
        return
    with saved.context.fail_together(activity):
        _check(saved, model)
        buffers: dict[str, Any] = {"parameters": parameters.values}
        if about is not None:
            stored, whole = saved.datasets.items(), ("state", EXTERNAL)
            buffers = {name: np.empty(d.size, d.dtype) for name, d in stored if name not in whole}
    arrays = buffers | {"state": parameters.state}
    saved.fill((ArrayPiece(name, 0, array) for name, array in arrays.items()), model.ops.to_device)
    load_by_name(model, saved, locate_external(saved.meta))
    with saved.context.fail_together(activity):
        if about is not None:
            _fill(buffers, about, model)
        load_python_state(model, saved.state)
        if about is not None:
            join_convolutions(model, norms=about.folded)


def _check(saved: ckpt.StoredWeights, model: Model) -> None:
    """Reject buffers whose sizes or dtypes do not match the model."""
    about, parameters = saved.meta.quantized, model.parameters
    wanted: dict[str, tuple[int, np.dtype[Any]]] = {}
    if about is None:
        wanted["parameters"] = parameters.values.size, parameters.values.dtype
    else:
        possible = {name for _, name in matrices(model)}
        shapes = {name: slot.spec.shape for name, slot in parameters.slots.items()}
        named = tuple(name for name in shapes if name in about.names)
        if named != about.names or not possible.issuperset(named):
            raise _mismatch_error(saved)
        rest = sum(math.prod(shape) for name, shape in shapes.items() if name not in named)
        kind = np.dtype(np.uint16) if about.storage == "bfloat16" else STORAGE[about.storage]
        wanted["parameters"] = rest, kind
        if named:
            wanted["int8"] = sum(math.prod(shapes[name]) for name in named), np.dtype(np.int8)
            transposed = _find_transposed(model)
            outputs = (shapes[name][0 if name in transposed else -1] for name in named)
            wanted["scales"] = sum(outputs), np.dtype(np.float32)
    if parameters.state.size:
        wanted["state"] = parameters.state.size, parameters.state.dtype
    for name, (size, dtype) in wanted.items():
        stored = saved.datasets.get(name)
        # A file may hold a float64 module in float32.
        dtypes = (np.float32, dtype) if dtype == np.float64 else (dtype,)
        if stored is None or stored.size != size or np.dtype(stored.dtype) not in dtypes:
            raise _mismatch_error(saved)


def _mismatch_error(saved: ckpt.StoredWeights) -> CheckpointError:
    return CheckpointError(
        "the checkpoint does not fit the model that its own settings describe",
        file=saved.path,
        remedy="use the version of mpidl that wrote this file",
    )


def _stream_reader(buffers: ckpt.Buffers, name: str) -> Callable[[int], NDArray[Any]]:
    """Return a function that reads the next `count` elements of a buffer on each call."""
    place = 0

    def take(count: int) -> NDArray[Any]:
        nonlocal place
        place += count
        return buffers[name][place - count : place]

    return take


def _fill(buffers: ckpt.Buffers, about: ckpt.QuantizedStorage, model: Model) -> None:
    """Dequantize all parameters to float32, and enable int8 kernels in "dynamic" mode."""
    rest, numbers, scales = (
        _stream_reader(buffers, name) for name in ("parameters", "int8", "scales")
    )
    owners = {name: layer for layer, name in matrices(model)}
    fast = about.mode == "dynamic" and model.ops.name == "numpy"
    for name, slot in model.parameters.slots.items():
        shape = slot.spec.shape
        value = model.parameters.value(name)
        if name not in about.names:
            stored = rest(math.prod(shape))
            kind = STORAGE[about.storage] if about.storage == "bfloat16" else stored.dtype
            value[...] = model.ops.to_device(stored.view(kind).astype(np.float32).reshape(shape))
            continue
        if owners[name].kind == TORCH:  # which computes with floats
            matrix = numbers(math.prod(shape)).reshape(-1, shape[0]) * scales(shape[0])
            value[...] = model.ops.to_device(np.ascontiguousarray(matrix.T).reshape(shape))
            continue
        whole, steps = numbers(math.prod(shape)).reshape(-1, shape[-1]), scales(shape[-1])
        value[...] = model.ops.to_device((whole * steps).astype(np.float32).reshape(shape))
        if fast:
            layer = owners[name]
            use_int8(layer, _view(layer, name), pack_int8(whole, steps, _runs(layer)))


def _view(layer: Layer, name: str) -> Array:
    return layer.value(name.removeprefix(f"{layer.name}."))


def find_int8_weights(model: Model) -> dict[str, Int8Weights]:
    """Return the packed matrices of the layers that use int8 kernels, by parameter name."""
    weights = {}
    for layer, name in matrices(model):
        if multiplies_int8(layer) and (packed := find_int8(layer, _view(layer, name))):
            weights[name] = packed
    return weights


def use_int8_weights(
    model: Model, weights: dict[str, Int8Weights], about: ckpt.QuantizedStorage
) -> None:
    """Give a new model the result of `find_int8_weights`, and fuse its layers as `load` does."""
    for layer, name in matrices(model):
        if name in weights:
            use_int8(layer, _view(layer, name), weights[name])
    join_convolutions(model, norms=about.folded)


def _runs(layer: Layer) -> int:
    """Return how many contiguous memory ranges a convolution window reads; 1 for other layers."""
    if not isinstance(layer, Conv1D | Conv2D | Conv3D):
        return 1
    lines = layer.kernel_size if layer.dilation[-1] > 1 else layer.kernel_size[:-1]
    return math.prod(lines)
