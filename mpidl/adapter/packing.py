"""Packs a module's outputs into one row per sample, and unpacks them for its loss."""

from __future__ import annotations

from collections import namedtuple
from collections.abc import Mapping
from functools import cache, partial
from typing import Any

import torch
from torch import Tensor
from torch.autograd.graph import Node

from mpidl.nn.module_interface import OutputStructure, refuse_outputs


class _DropZeroGradient(torch.autograd.Function):  # type: ignore[misc]
    """The identity, which passes on no gradient instead of zeros, so optimizers skip its source."""

    @staticmethod
    def forward(ctx: object, output: Tensor) -> Tensor:
        return output.view_as(output)

    @staticmethod
    def backward(ctx: object, gradient: Tensor) -> Tensor | None:
        return gradient if gradient.any() else None


class OutputPacker:
    """Concatenates the flattened outputs of a module.

    Attributes:
        structure: What each pass must return. If it is None, the first pass sets it.
        idle: The positions of the outputs that the loss has ignored in its trial.
    """

    def __init__(self, structure: OutputStructure | None = None) -> None:
        self.structure = structure
        self.idle: frozenset[int] = frozenset()

    def pack(self, outputs: Any, inputs: Tensor) -> Tensor:
        """Return (n, elements), given the module's result and one of its inputs.

        Raises:
            ConfigError: The outputs cannot be packed, or differ from those of earlier passes.
        """
        if isinstance(inputs, Tensor) and not torch.jit.is_tracing():  # an export has no sizes
            self._check(_describe_structure(outputs, inputs.shape[0]))
        structure = self.structure
        assert structure is not None
        if structure.container == "tensor":
            tensors = [outputs]
        elif structure.container == "dict":
            tensors = [outputs[name] for name in structure.names]
        else:
            tensors = [outputs[index] for index in range(len(structure.names))]
        for index in self.idle if torch.is_grad_enabled() else ():
            tensors[index] = _DropZeroGradient.apply(tensors[index])
        return torch.cat([tensor.unsqueeze(-1).flatten(1) for tensor in tensors], 1)

    def _check(self, actual: OutputStructure) -> None:
        self.structure = self.structure or actual
        if actual != self.structure:
            raise refuse_outputs(
                f"the module must return {self.structure} in each pass, but now returns {actual}",
                "return the same outputs for all batches, in training and in evaluation mode",
            )


def _describe_structure(outputs: Any, samples: int) -> OutputStructure:
    if isinstance(outputs, Mapping) and all(isinstance(key, str) for key in outputs):
        describe = partial(OutputStructure, "dict")
        named = dict(outputs)
    elif isinstance(outputs, tuple) and hasattr(outputs, "_fields"):
        describe = partial(OutputStructure, "namedtuple")
        named = dict(zip(outputs._fields, outputs, strict=True))
    elif isinstance(outputs, tuple | list):
        describe = partial(OutputStructure, "list" if isinstance(outputs, list) else "tuple")
        named = {str(index): value for index, value in enumerate(outputs)}
    else:
        describe = partial(OutputStructure, "tensor")
        named = {"0": outputs}
    for name, value in (named or {"0": None}).items():
        if not isinstance(value, Tensor):
            actual = f"a {type(value).__name__}"
        elif not value.is_floating_point() or value.shape[:1] != (samples,):
            actual = f"{value.dtype} of shape {tuple(value.shape)}"
        else:
            continue
        raise refuse_outputs(
            "each output must be a floating-point tensor with one row per sample, but for "
            f"{samples} samples the output {name} is {actual}",
            "return such a tensor, or a tuple or a dict of them",
        )
    return describe(tuple(named), tuple(tuple(value.shape[1:]) for value in named.values()))


def unpack_outputs(
    structure: OutputStructure, rows: Tensor, nodes: list[Node | None] | None = None
) -> object:
    """Return packed outputs in the form in which the module has returned them.

    Args:
        nodes: Receives the autograd node of each output.
    """
    parts: list[Tensor] = structure.split(rows)
    tensors = [part.clone(memory_format=torch.contiguous_format) for part in parts]
    if nodes is not None:
        nodes[:] = [tensor.grad_fn for tensor in tensors]
    if structure.container == "tensor":
        return tensors[0]
    if structure.container == "dict":
        return dict(zip(structure.names, tensors, strict=True))
    if structure.container == "namedtuple":
        return _make_tuple_class(structure.names)(*tensors)
    return tensors if structure.container == "list" else tuple(tensors)


@cache
def _make_tuple_class(names: tuple[str, ...]) -> type:
    return namedtuple("Outputs", names, rename=True)
