"""Finds the outputs of a module that a final activation confines to a range."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TypeAlias

import numpy as np
import torch
from torch import Tensor
from torch.autograd.graph import Node
from torch.overrides import TorchFunctionMode

from mpidl.adapter.tensors import to_channels_last
from mpidl.base.patches import private
from mpidl.nn.specs import ACTIVATION_BOUNDS, Bound

MAX_DEPTH = 16  # operations between the activation and the outputs
_CONSTANT = "mpidl constant operand"  # key in the metadata of an autograd node
_ARITHMETIC = ("Add", "Sub", "Rsub", "Mul", "Div")
_REARRANGING = (
    *("View", "UnsafeView", "ReshapeAlias", "Squeeze", "Unsqueeze", "Select", "Slice"),
    *("Transpose", "T", "Permute"),
)
_COPYING = ("Clone", "ToCopy", "Alias")
_KEEPING_RANGE = ("Split", "SplitWithSizes", "Unbind", "Expand", "Index", "Flip", "Mean")
_RESAMPLING = ("Upsample", "AvgPool", "MaxPool", "AdaptiveAvgPool")

# Returns, for each element of a node's result, its position in the outputs plus 1, or else 0.
# It is called only for a concatenation, because the outputs may be large.
Places: TypeAlias = Callable[[], Tensor]


class ConstantOperands(TorchFunctionMode):  # type: ignore[misc]
    """Marks the autograd nodes of arithmetic with a constant or a mask.

    Autograd records `softplus(z) + 1e-6` like `tanh(z) + x`, but only the first is bounded.
    """

    def __torch_function__(
        self,
        func: Callable[..., object],
        types: object,
        args: Sequence[object] = (),
        kwargs: Mapping[str, object] | None = None,
    ) -> object:
        result = func(*args, **(kwargs or {}))
        name = getattr(func, "__name__", "").strip("_").removeprefix("r").removeprefix("i")
        is_arithmetic = name in ("add", "sub", "mul", "div", "truediv")
        if is_arithmetic and isinstance(result, Tensor) and result.grad_fn is not None:
            result.grad_fn.metadata[_CONSTANT] = any(_is_constant(each, result) for each in args)
        return result


def _is_constant(operand: object, result: Tensor) -> bool:
    if not isinstance(operand, Tensor):
        return True
    if operand.requires_grad:
        return False
    lacks_samples = operand.dim() < result.dim() or operand.shape[:1] < result.shape[:1]
    return bool(lacks_samples or operand.dtype == torch.bool)


def find_bounds(outputs: Tensor) -> np.ndarray:
    """Return the `Bound` of each element of an output sample, or one for all.

    Args:
        outputs: A batch that was computed inside `ConstantOperands`.
    """
    values = to_channels_last(outputs.detach())
    if values.dim() > 1 and values.shape[-1] > 1 and values.is_floating_point():
        errors = (values.sum(-1) - 1).abs()
        if values.min() >= 0 and errors.max() <= 8 * torch.finfo(values.dtype).eps:
            return np.array([Bound.PROBABILITY])

    def number_places() -> Tensor:
        return torch.arange(1, outputs.numel() + 1, dtype=torch.float64).view(outputs.shape)

    bounds = _trace(outputs.grad_fn, number_places, outputs.numel(), MAX_DEPTH)
    return bounds[: max(1, len(bounds) // len(outputs))]


def _trace(node: Node | None, places: Places, size: int, depth: int) -> np.ndarray:
    """Return the bounds that a node gives the `size` outputs, or one bound for all of them."""
    if node is None or not depth:
        return np.array([Bound.NONE])
    name = type(node).__name__.partition("Backward")[0]
    operands = [operand for operand, _ in node.next_functions if operand is not None]
    follow = partial(_trace, size=size, depth=depth - 1)
    if name in _REARRANGING:
        return follow(operands[0], lambda: node(places()))
    if name in _COPYING:
        return follow(operands[0], places)
    if name in _KEEPING_RANGE or name.startswith(_RESAMPLING):
        return follow(operands[0], _lose_places)
    if name in ("Sum", "Cumsum"):
        return follow(operands[0], _lose_places).clip(max=Bound.NONNEGATIVE)
    if name in ("Cat", "Stack"):
        return _trace_parts(node, places, size, depth - 1)
    if name == "Neg" or (name in _ARITHMETIC and node.metadata.get(_CONSTANT)):
        return follow(operands[0], places).clip(max=Bound.SOME)
    if name in ("Add", "Mul") and len(operands) == 2:
        weaker = np.minimum(*(follow(operand, places) for operand in operands))
        return np.where(weaker >= Bound.NONNEGATIVE, Bound.NONNEGATIVE, Bound.NONE)
    if name == "Pow" and private.saved_argument(node, "exponent") in (2, 4):
        return np.array([Bound.NONNEGATIVE])
    return np.array([ACTIVATION_BOUNDS.get(name, Bound.NONE)])


def _lose_places() -> Tensor:
    raise RuntimeError("an operation has mixed the elements")


def _trace_parts(node: Node, places: Places, size: int, depth: int) -> np.ndarray:
    """Implement `_trace` for a concatenation."""
    operands = [operand for operand, _ in node.next_functions]
    try:
        parts = node(places())
    except RuntimeError:
        strongest = max(_trace(operand, _lose_places, size, depth).max() for operand in operands)
        return np.minimum([strongest], Bound.SOME)
    bounds = np.zeros(size, np.int8)
    for operand, part in zip(operands, [parts] if len(operands) == 1 else parts, strict=True):
        if operand is not None:
            indices = part[part > 0].long().numpy() - 1
            inner = _trace(operand, part.clone, size, depth)
            bounds[indices] = np.broadcast_to(inner, size)[indices]
    return bounds
