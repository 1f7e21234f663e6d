"""Finds operations with which a loss may couple samples, although a trial batch does not show it.

A few samples may lack the rare class or the missing value that changes a denominator, or stay below
the threshold of a penalty. A false alarm only costs a gather of the batch.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from enum import Flag, auto

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils.weak import WeakIdKeyDictionary

from mpidl.adapter.step.graph import IGNORED
from mpidl.base.patches.private import tree_leaves

_LINEAR = frozenset(
    {"add", "radd", "iadd", "sub", "rsub", "isub", "neg", "sum", "mean", "stack", "cat", "getitem"}
    | {"view", "reshape", "squeeze", "unsqueeze", "flatten", "to", "float", "double", "clone"}
)
_PRODUCTS = frozenset({"mul", "rmul", "imul", "dot", "matmul"})
_QUOTIENTS = frozenset({"div", "truediv", "itruediv"})
_SELECTING = frozenset({"masked_select", "nonzero", "nanmean", "unique"})
_DIVIDING_BY_WEIGHTS = frozenset({"cross_entropy", "nll_loss", "mse_loss", "l1_loss"})


class Trait(Flag):
    """What has happened to the samples in a tensor."""

    REDUCED = auto()  # several samples are combined in each element
    SELECTED = auto()  # the number or the weights of its elements depend on the values
    COUPLED = auto()  # a reduced value has entered a nonlinear operation


class CouplingWatcher(TorchFunctionMode):  # type: ignore[misc]
    """Follows the outputs and the targets through a loss."""

    def __init__(self, outputs: Tensor, targets: Tensor) -> None:
        super().__init__()
        self._samples = len(outputs)
        self._traits = WeakIdKeyDictionary()
        self._traits[outputs] = self._traits[targets] = Trait(0)
        self._of_numbers = Trait(0)  # of the counts that have become Python numbers

    def traits_of(self, value: Tensor) -> Trait:
        """Return the traits of a result."""
        traits: Trait = self._traits.get(value, Trait(0))
        return traits | self._of_numbers

    def __torch_function__(
        self,
        func: Callable[..., object],
        types: object,
        args: Sequence[object] = (),
        kwargs: Mapping[str, object] | None = None,
    ) -> object:
        result = func(*args, **(kwargs or {}))
        name = getattr(func, "__name__", "").strip("_")
        arguments = tree_leaves([args, kwargs])
        if name.startswith("new_"):
            arguments = arguments[1:]  # `self` gives only the dtype and the device
        elif name == "to" or name.endswith("_as"):
            arguments = arguments[:1]  # the other tensor is only a template
        operands = [each for each in arguments if isinstance(each, Tensor) and each in self._traits]
        if not operands:
            return result
        traits = Trait(0)
        for operand in operands:
            traits |= self._traits[operand]
        if Trait.REDUCED in traits and not self._is_linear(name, operands, arguments[0]):
            traits |= Trait.COUPLED
        if _selects(name, operands, kwargs or {}):
            traits |= Trait.SELECTED
        if type(result) in (int, float) and name in ("item", "int", "float"):
            self._of_numbers |= Trait(0) if operands[0].is_floating_point() else Trait.SELECTED
        for tensor in tree_leaves(result):
            if isinstance(tensor, Tensor):
                is_small = tensor.numel() < self._samples and Trait.SELECTED not in traits
                is_reduced = is_small or not tensor.dim()
                self._traits[tensor] = traits | Trait.REDUCED if is_reduced else traits
        return result

    def _is_linear(self, name: str, operands: Sequence[Tensor], first: object) -> bool:
        if name in _LINEAR:
            return all(Trait.REDUCED in self._traits[operand] for operand in operands)
        is_scaling = name in _PRODUCTS or (name in _QUOTIENTS and operands[0] is first)
        return is_scaling and len(operands) == 1


def _selects(name: str, operands: Sequence[Tensor], options: Mapping[str, object]) -> bool:
    if name in _DIVIDING_BY_WEIGHTS:
        is_weighted = options.get("weight") is not None
        is_ignoring = options.get("ignore_index", IGNORED) != IGNORED
        return options.get("reduction", "mean") == "mean" and (is_weighted or is_ignoring)
    if name == "getitem":
        return any(operand.dtype == torch.bool for operand in operands[1:])
    return name in _SELECTING
