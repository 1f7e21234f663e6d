"""Finds the runs of layers that pass a zero on, from which `Assignments` proves a layer dead."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from mpidl.nn.assignments import ZeroStage
from mpidl.nn.layer import Layer, is_builtin
from mpidl.nn.layers.activation import Activation
from mpidl.nn.layers.containers import Composite, Recompute, Sequential
from mpidl.nn.layers.dense import Dense, is_linear_model
from mpidl.nn.parameters import FlatParameters

# Built-in layers, by class name, so that a model imports only the layers that it has
_WEIGHTED = {"Dense", "Conv1D", "Conv2D", "Conv3D", "ConvTranspose2D"}
_NORMS = {"BatchNorm", "GroupNorm", "LayerNorm", "RMSNorm"}
_POOLS = {"MaxPool2D", "MaxPoolND", "AvgPool2D", "GlobalAvgPool"}
_PLAIN = {"Activation", "ReLU", "Dropout", "Flatten", "Reshape", "Permute", "Identity"}
_KEEPING_ZERO = _WEIGHTED | _NORMS | _POOLS | _PLAIN
_ZERO_AT_ZERO = {None, "relu", "gelu", "gelu_tanh", "silu", "tanh", "hard_swish"}


def record_layers(parameters: FlatParameters, layers: Sequence[Layer]) -> None:
    """Give the automatic initialization the structure of a model whose layers are bound."""
    nested = [layer for top in layers for layer in top.walk()]
    binds = any(not type(layer).bind.__module__.startswith("mpidl.") for layer in nested)
    record = parameters._assignments
    record.record_construction(parameters, has_custom_bind=binds)
    record.is_check_due = not is_linear_model(layers)
    record.chains = list(_find_chains(layers, is_essential=True))
    record.output_layer = next(reversed(parameters.slots), "").rpartition(".")[0]


def _find_chains(layers: Sequence[Layer], *, is_essential: bool) -> Iterator[list[ZeroStage]]:
    stages = []
    for layer in _unwrap_sequences(layers):
        is_known = is_builtin(layer) and type(layer).__name__ in _KEEPING_ZERO
        function = _find_activation(layer)
        if is_known:
            stages.append(ZeroStage(layer.name, function == "relu", is_essential))
        if not is_known or function not in _ZERO_AT_ZERO:
            yield stages
            stages = []
        if is_builtin(layer) and isinstance(layer, Composite):
            for _, branch in layer.parts:
                yield from _find_chains([branch], is_essential=False)
    yield stages


def _unwrap_sequences(layers: Sequence[Layer]) -> Iterator[Layer]:
    for layer in layers:
        if type(layer) in (Sequential, Recompute):
            yield from _unwrap_sequences([part for _, part in layer.children()])
        else:
            yield layer


def _find_activation(layer: Layer) -> str | None:
    if not is_builtin(layer):
        return None
    if getattr(layer, "has_relu", False):
        return "relu"
    if isinstance(layer, Dense):
        return layer.activation
    if isinstance(layer, Activation):
        return layer.function
    return None
