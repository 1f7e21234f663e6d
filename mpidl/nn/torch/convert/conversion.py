"""A module as layers with the same weights."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain
from typing import Any

import numpy as np
import torch

from mpidl.backend import Ops
from mpidl.errors import ConfigError
from mpidl.nn.layer import Layer, Shape
from mpidl.nn.layers.containers import Identity
from mpidl.nn.model import Model, declare_layers
from mpidl.nn.torch.arguments import Arguments
from mpidl.nn.torch.convert.context import Counterpart, arrange, last, plain
from mpidl.nn.torch.convert.graph import Nest
from mpidl.nn.torch.convert.operations import make_all, rewrite_calls
from mpidl.nn.torch.convert.static import RowArguments, check_tensor_hooks
from mpidl.nn.torch.convert.trace import BATCH, REMEDY, TracedCall, trace_module
from mpidl.nn.torch.convert.weights import (
    ConvertedWeights,
    Draw,
    Sources,
    Weighted,
    by_name,
    state_of,
)
from mpidl.nn.torch.tensors import SPATIAL, to_tensor
from mpidl.nn.verify.attributes import HOOKS, user_hooks


def _usual(call: TracedCall) -> Any:
    """How samples lie at both ends of a model: images and fields with their channels last."""
    return last(call.shape) if len(call.size) >= SPATIAL else plain(call.shape)


class Converted:
    """Layers that compute what a module does.

    Args:
        weighted: Those inside that have weights of the module.
    """

    def __init__(self, layers: list[Layer], weighted: list[Weighted]) -> None:
        self.layers = layers
        self._weighted = weighted

    def draw_by(self, draw: Draw) -> None:
        """Let the parameters begin with what `draw` gives for a source and a seed."""
        for one in self._weighted:
            one.draw = draw

    def name_by(self, weights: ConvertedWeights) -> None:
        """Let the parameters also have the names that they have in the module."""
        for layer in self._weighted:
            layer.weights = weights

    def sources(self, shape: Shape) -> Sources:
        """Where the parameters of a model of these layers come from, by name."""
        declare_layers(self.layers, shape)  # names them
        return by_name(self._weighted)


class Conversion:
    """The operations of a module, of which layers can be made.

    Args:
        module: The module; it is not changed.
        synchronized: Let batch norms take their statistics over the batches of all ranks.
        arguments: How the module takes a batch; None: as one tensor.
        check: See `trace_module`.

    Attributes:
        arguments: How the module takes a batch, and which fields are whole numbers.

    Raises:
        ConfigError: They cannot be recorded.
    """

    def __init__(
        self,
        module: Any,
        shape: Shape,
        title: str = "the module",
        *,
        synchronized: bool = True,
        arguments: Arguments | None = None,
        check: bool = True,
    ) -> None:
        _check_layers(module, title)
        if check:
            check_tensor_hooks(module, title)
        self._module, self._title, self._synchronized = module, title, synchronized
        batches = _batches(shape, RowArguments.of(arguments or Arguments()))
        record = trace_module(module, batches, title, check=check)
        self._first, self._last, self.arguments = record.first, record.last, record.arguments
        if not isinstance(self._last, TracedCall) or not self._last.size:
            raise ConfigError("it returns no tensor", where=title, remedy=REMEDY)
        rewrite_calls(self._first, self._last)

    def make(self) -> Converted:
        """New layers.

        Raises:
            ConfigError: An operation has no counterpart.
        """
        first, end = self._first, self._last
        made = make_all(first, end, Counterpart([], _usual(first)), self._synchronized)
        turned = arrange(made[end].layout, end.shape, _usual(end))
        layers: list[Layer] = [*Nest(made, first).between(first, end), *turned]
        weighted = list(chain.from_iterable(one.weighted for one in made.values()))
        _check_tensors(self._module, weighted, self._title)
        return Converted(layers or [Identity()], weighted)


def _batches(shape: Shape, arguments: Arguments) -> Iterator[tuple[Arguments, Any]]:
    """Batches of samples as a module may take them: of real numbers, or of ids."""
    x = to_tensor(np.zeros((BATCH, *shape), np.float32)).contiguous()
    yield from ((choice, x) for choice in arguments.choices())
    if len(shape) == 1 and not arguments.fields:
        yield arguments, torch.zeros(BATCH, *shape, dtype=torch.int64)


def _check_layers(module: Any, title: str) -> None:
    """Refuse what the operations do not show: hooks, and running statistics that are means."""
    for name, one in module.named_modules():
        if getattr(one, "momentum", 0) is None:
            raise ConfigError(
                "momentum=None has no counterpart",
                where=", ".join(filter(None, (title, name))),
                remedy="choose a momentum, or train the module in PyTorch",
            )
    for name, one in module.named_modules():
        if any(user_hooks(one, kind) for kind in HOOKS):
            raise ConfigError(
                "it has hooks, which no layer of ours runs",
                where=", ".join(filter(None, (title, name))),
                remedy="remove them, or train the module in PyTorch",
            )


def _check_tensors(module: Any, weighted: list[Weighted], title: str) -> None:
    """Refuse tensors that would be trained otherwise than in the module.

    Raises:
        ConfigError: One is used twice, not at all, or is not to be trained.
    """
    same = {name: id(one) for name, one in module.named_parameters(remove_duplicate=False)}
    used = [same.get(t.name) for w in weighted for s in w.sources.values() for t in s.tensors]
    for one in weighted:
        for part, source in one.sources.items():
            constant = [t.name for t in source.tensors if t.name not in same]
            if constant and not part.startswith("running_"):
                what = f"{constant[0]} is not a parameter, but would be trained like one"
                raise ConfigError(what, where=title, remedy=REMEDY)
    for name, tensor in module.named_parameters():
        problem = None
        if (count := used.count(id(tensor))) != 1:
            problem = "is not used" if not count else "is used by several operations"
        elif not tensor.requires_grad:
            problem = "is excluded from training (requires_grad=False)"
        if problem:
            raise ConfigError(f"the parameter {name} {problem}", where=title, remedy=REMEDY)


def make_model(found: Converted, module: Any, shape: Shape, ops: Ops, **more: Any) -> Model:
    """A model of converted layers, with the weights that a module has now.

    Args:
        more: Further arguments of `Model`.
    """
    state = state_of(module)
    found.draw_by(lambda source, seed: source.take(state))
    model = Model(found.layers, shape, ops, **more)
    model.parameters.initialize(0)
    found.draw_by(lambda source, seed: source.take(state_of(module)))
    return model
