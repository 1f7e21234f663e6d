"""Mapping between the tensors of a module and the parameters of its converted layers.

A converted parameter is a permutation of module tensors. The inverse mapping is found by applying
the forward mapping to element indices.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, fields, replace
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from mpidl.adapter.convert.trace import Tensor
from mpidl.adapter.tensors import Arguments, find_aliases, tensor_to_numpy
from mpidl.nn.frozen import ModuleParameter
from mpidl.nn.layer import Layer, Shape
from mpidl.nn.model import Model
from mpidl.nn.specs import ParameterSpec

Values = NDArray[Any]
Draw = Callable[["WeightOrigin", int], Values]


@dataclass(frozen=True)
class WeightOrigin:
    """The module tensors that a converted parameter consists of.

    Attributes:
        tensors: The tensors of the module.
        arrange: Rearranges their values into the converted parameter.
    """

    tensors: tuple[Tensor, ...]
    arrange: Callable[..., Values]

    def from_module(self, state: Mapping[str, Values]) -> Values:
        """Return the converted parameter, given the module's tensors by name."""
        return self.arrange(*(_as_used(tensor, state[tensor.name]) for tensor in self.tensors))

    def to_module(self, value: Values) -> dict[str, Values]:
        """Return the module's tensors by name, given the converted parameter."""
        sizes = [int(np.prod(tensor.shape, dtype=np.int64)) for tensor in self.tensors]
        ends = np.cumsum(sizes)
        # Rearranging the elements' indices shows where each element of `value` came from.
        indices = [
            np.arange(end - size, end).reshape(tensor.shape)
            for tensor, size, end in zip(self.tensors, sizes, ends, strict=True)
        ]
        whole = np.empty(ends[-1], value.dtype)
        whole[self.arrange(*indices).reshape(-1)] = value.reshape(-1)
        parts = np.split(whole, ends[:-1])
        pairs = zip(self.tensors, parts, strict=True)
        return {tensor.name: _as_used(tensor, part.reshape(tensor.shape)) for tensor, part in pairs}


def _as_used(tensor: Tensor, value: Values) -> Values:
    """Transpose a value if the operation receives the tensor transposed."""
    if tensor.is_transposed:
        return value.T
    return value


Sources = dict[str, WeightOrigin]


def source(tensor: Tensor, arrange: Callable[[Values], Values] = np.asarray) -> WeightOrigin:
    """Return the `WeightOrigin` of a parameter that comes from a single tensor of the module."""
    return WeightOrigin((tensor,), arrange)


class LayerInitializer:
    """Makes a converted layer take its initial parameters from a PyTorch module.

    It replaces the `declare` method of the layer's instance. A wrapper layer would not do, because
    fusion, export and model parallelism choose by the layer's class.

    Attributes:
        sources: The origin of each of the layer's parameters, by name.
        draw: Returns an initial value for a seed. Until it is set, the layer keeps its own values.
        weights: Once it is set, the parameters also carry their names in the module.
    """

    def __init__(self, layer: Layer, sources: Sources) -> None:
        self.layer = layer
        self.sources = sources
        self._declare = layer.declare
        self.draw: Draw | None = None
        self.weights: ConvertedWeights | None = None
        layer.declare = self.declare  # type: ignore[method-assign]

    def declare(self, shape: Shape) -> list[ParameterSpec]:
        """Return the layer's parameter specs, with the PyTorch module's values and names."""
        return [self._with_module_values(spec) for spec in self._declare(shape)]

    def _with_module_values(self, spec: ParameterSpec) -> ParameterSpec:
        origin, draw = self.sources.get(spec.name), self.draw
        if origin is None or draw is None:
            return spec
        spec = replace(spec, draw=lambda seed: draw(origin, seed))
        if self.weights is None:
            return spec
        names = tuple(self.weights.aliases[tensor.name] for tensor in origin.tensors)
        common = {field.name: getattr(spec, field.name) for field in fields(ParameterSpec)}
        return ModuleParameter(**common, module_names=names, source=self.weights)


def by_name(weighted: Iterable[LayerInitializer]) -> Sources:
    """Return the `WeightOrigin` of each parameter, by its name in the model."""
    return {
        f"{entry.layer.name}.{name}": origin
        for entry in weighted
        for name, origin in entry.sources.items()
    }


def state_of(module: Any) -> dict[str, Values]:
    """Return the tensors of a module by name, without copying those on the CPU."""
    state = module.state_dict()
    return {name: tensor_to_numpy(state[name]) for name in find_aliases(module)}


class ConvertedWeights:
    """Translates between the parameters of converted layers and the tensors of their module.

    Args:
        arguments: How the module takes a batch.
        origins: The origin of each parameter, by its name in the model.

    Attributes:
        aliases: For each tensor name, all names that share the tensor.
        names: The names of the module's parameters.
        verify: Verifies the layers against the module on real inputs, if that is still pending.
    """

    def __init__(self, module: Any, arguments: Arguments, origins: Sources) -> None:
        self.module = module
        self.arguments = arguments
        self.origins = origins
        self.verify: Callable[[Values], None] | None = None
        self.aliases = find_aliases(module)
        self.names = tuple(name for name, _ in module.named_parameters(remove_duplicate=False))

    def state_dict(self, model: Model) -> dict[str, Any]:
        """Return a new `state_dict` of the module with the parameters of `model`."""
        state = dict(self.module.state_dict())
        state |= {name: state[name].detach().clone() for name in self.aliases}
        for name, origin in self.origins.items():
            value = model.ops.to_host(model.parameters.value(name))
            for tensor, part in origin.to_module(value).items():
                for alias in self.aliases[tensor]:
                    state[alias].copy_(torch.from_numpy(part))
        return state
