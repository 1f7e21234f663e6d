"""Reduces the layers of a model to a list of matmuls and elementwise functions."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from itertools import takewhile
from typing import NamedTuple, cast

import numpy as np
from numpy.typing import NDArray

from mpidl import nn
from mpidl.backend.contract.basic import Nonlinearity
from mpidl.nn.module_interface import Link

Floats = NDArray[np.floating]
MAX_PARAMETERS = 2_000_000  # of a C file, for which a compiler needs seconds and hundreds of MB
_UNCHANGING = nn.Dropout, nn.Flatten, nn.Identity, nn.Reshape  # in inference, for a flat sample
_REARRANGING = (*_UNCHANGING, nn.Concat, nn.PerField, nn.Permute, nn.Sequential)


class NotAChainError(Exception):
    """The model is not a chain of dense layers. The message gives the reason."""


class MatmulStep(NamedTuple):
    """y = x @ weight + bias, optionally with a ReLU."""

    weight: Floats
    bias: Floats | None
    has_relu: bool = False


class AffineStep(NamedTuple):
    """y = x * factor + shift, with one value for each unit."""

    factor: Floats
    shift: Floats


ChainStep = MatmulStep | AffineStep | Nonlinearity


def list_steps(model: nn.Model, *, folds: bool, gives_logits: bool = False) -> list[ChainStep]:
    """Return the steps of a model's inference pass. Weights are views of its parameters.

    Args:
        folds: Also accept batch norms, a scaling by column, and a selection or rearrangement of
            columns, as new arrays. Such steps may round differently, and do not follow changes of
            the parameters.
        gives_logits: A softmax follows, so a final log-softmax has no effect and is dropped.
    """
    leading = list(takewhile(_only_rearranges, model.layers)) if folds else []
    layers = list(_unnest(model.layers[len(leading) :]))
    if gives_logits and layers and type(last := layers[-1]) is nn.Softmax and last.log:
        layers.pop()
    shape = model._shapes_between_layers[len(leading)]
    steps: list[ChainStep] = []
    for layer in layers:
        steps += _convert_layer(layer, shape, folds)
        shape = layer.output_shape(shape)
    if not any(isinstance(step, MatmulStep) for step in steps):
        raise NotAChainError("it has no dense layer")
    if math.prod(shape) != math.prod(model.output_shape):
        raise NotAChainError("its layers do not give the shape of its outputs")
    if leading:
        steps[:1] = _fold_rearrangement(model, leading[-1], steps[0])
    return steps


def with_both_logits(steps: list[ChainStep], link: Link, dtype: np.dtype) -> list[ChainStep]:
    """Return the steps of a classifier with one output, which then give the logits (0, z)."""
    if link == "probability":
        steps = without_sigmoid(steps)
    return [*steps, MatmulStep(np.array([[0, 1]], dtype), None)]


def without_sigmoid(steps: list[ChainStep]) -> list[ChainStep]:
    """Return the steps that give the logits of independent probabilities."""
    if not (isinstance(steps[-1], Nonlinearity) and steps[-1].name == "sigmoid"):
        raise NotAChainError("its probability does not come from a final sigmoid")
    return steps[:-1]


def _unnest(layers: Iterable[nn.Layer]) -> Iterator[nn.Layer]:
    for layer in layers:
        if type(layer) in (nn.Sequential, nn.Recompute):
            yield from _unnest(child for _, child in layer.children())
        else:
            yield layer


def _convert_layer(layer: nn.Layer, shape: tuple[int, ...], folds: bool) -> list[ChainStep]:
    """Return the steps of one layer. Only exact classes count: a subclass may compute anything."""
    width = math.prod(shape)
    if type(layer) in _UNCHANGING:
        return []
    if type(layer) is nn.Dense and layer.tied is None:
        weight = _read_parameter(layer, "weight")
        if weight.shape != (width, layer.units):
            raise NotAChainError(f"the layer {layer.name} gets the shape {shape}, not a vector")
        bias = _read_parameter(layer, "bias") if layer.bias else None
        if not layer.activation:
            return [MatmulStep(weight, bias, layer.has_relu)]
        if not layer.has_relu:
            return [MatmulStep(weight, bias), Nonlinearity(layer.activation)]
    if type(layer) in (nn.Activation, nn.ReLU, nn.Clip, nn.Residual) and layer.fusable_function:
        return [layer.fusable_function]  # a converted leaky ReLU is a `Residual`
    if type(layer) is nn.Affine and {type(layer.factor), type(layer.shift)} <= {int, float}:
        dtype = layer.parameters.dtype
        return [AffineStep(np.full(width, layer.factor, dtype), np.full(width, layer.shift, dtype))]
    if type(layer) is nn.BatchNorm and folds:
        names = "weight", "bias", "running_mean", "running_var"
        gain, shift, mean, variance = (_read_parameter(layer, n).astype(np.float64) for n in names)
        factor = gain / np.sqrt(variance + layer.eps)
        step = AffineStep(np.resize(factor, width), np.resize(shift - mean * factor, width))
        return [step, Nonlinearity()] if layer.has_relu else [step]
    if folds and (by_column := _convert_by_column(layer, shape)):
        return [by_column]
    if type(layer) in (nn.LayerGraph, nn.Concat, nn.Residual):
        raise NotAChainError(f"it joins several branches, in the layer {layer.name}")
    raise NotAChainError(f"it has the layer {layer.name} ({type(layer).__name__})")


def _convert_by_column(layer: nn.Layer, shape: tuple[int, ...]) -> ChainStep | None:
    """Return the step for what `from_torch` makes of `x + shift`, `x * factor` or `x[:, :2]`."""
    if type(layer) is nn.AlongAxis and len(shape) == 1:
        return MatmulStep(layer.matrix.T.astype(layer.parameters.dtype), None)
    if type(layer) is nn.PositionalEmbedding:
        join, values = "add", _read_parameter(layer, "weight")
    elif type(layer) is nn.LayerGraph and (operand := _find_constant_operand(layer)):
        join = layer.nodes[-1].join
        values = _read_parameter(operand, "weight") if operand.values is None else operand.values
    else:
        return None
    if layer.output_shape(shape) != shape:
        return None
    values = np.broadcast_to(values, shape).astype(layer.parameters.dtype).ravel()
    if join == "add":
        return AffineStep(np.ones_like(values), values)
    return AffineStep(values, np.zeros_like(values))


def _find_constant_operand(graph: nn.LayerGraph) -> nn.Constant | None:
    """Return the constant if a graph only adds it to its input, or multiplies the two."""
    layers = list(_unnest(part for _, part in graph.children()))
    if [type(layer) for layer in layers] != [nn.Constant, nn.Identity]:
        return None
    last = graph.nodes[-1]
    is_elementwise = last.join in ("add", "multiply") and sorted(last.inputs) == [0, 1]
    return cast(nn.Constant, layers[0]) if is_elementwise else None


def _read_parameter(layer: nn.Layer, name: str) -> Floats:
    return np.asarray(layer.parameters.value(f"{layer.name}.{name}"))


def _only_rearranges(layer: nn.Layer) -> bool:
    """Return whether each output of a layer is one of its inputs."""
    for inner in layer.walk():
        if type(inner) is nn.AlongAxis:
            if not (np.isin(inner.matrix, (0, 1)).all() and (inner.matrix.sum(axis=1) == 1).all()):
                return False
        elif type(inner) not in _REARRANGING:
            return False
    return True


def _fold_rearrangement(model: nn.Model, last: nn.Layer, step: ChainStep) -> list[ChainStep]:
    """Return the first step for the model's own inputs, instead of the outputs of `last`."""
    numbers = np.arange(math.prod(model.input_shape), dtype=model.parameters.dtype)
    moved = model.forward(numbers.reshape(1, *model.input_shape), until=last.name)[0]
    sources = np.asarray(moved, np.int64).ravel()
    if np.array_equal(sources, numbers):
        return [step]
    if not isinstance(step, MatmulStep):
        if len(numbers) * len(sources) > MAX_PARAMETERS:
            raise NotAChainError(f"no dense layer follows the layer {last.name}")
        selection = (numbers[:, None] == sources).astype(numbers.dtype)
        return [MatmulStep(selection, None), step]
    weight = np.zeros((len(numbers), step.weight.shape[1]), step.weight.dtype)
    np.add.at(weight, sources, step.weight)
    return [step._replace(weight=weight)]
