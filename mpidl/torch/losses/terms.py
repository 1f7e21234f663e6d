"""Splits a loss into the reductions that it adds up, by reading its autograd graph.

In `mse_loss(a, b) + 0.1 * weight.square().sum()`, the terms are a mean, and a sum with the factor
0.1. Nothing is evaluated again, and nothing here communicates.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import cache
from itertools import islice
from typing import Literal, NamedTuple

import torch
from torch import Tensor
from torch.autograd.function import BackwardCFunction
from torch.autograd.graph import Node

from mpidl.base.patches.private import (
    is_python_number,
    output_shape,
    reduction_code,
    saved_argument,
)

# "custom" is an autograd function or compiled code, and "other" any other operation.
Reduction = Literal["mean", "sum", "custom", "other"]
_BY_CODE: dict[int, Reduction] = {reduction_code("mean"): "mean", reduction_code("sum"): "sum"}
_BY_OPERATION: dict[str, Reduction] = {
    "Mean": "mean",
    **dict.fromkeys(("Sum", "Nansum", "Dot", "Trace", "Unbind", "Mm", "Bmm"), "sum"),
}
_LINEAR = frozenset(
    {
        *("Add", "Sub", "Rsub", "Neg", "Stack", "Cat", "Clone", "ToCopy", "Alias", "Where"),
        *("View", "UnsafeView", "Squeeze", "Unsqueeze", "NanToNum", "MaskedFill", "Real"),
        *("Permute", "T", "Transpose", "ReshapeAlias", "torch::autograd::CopySlices"),
    }
)
_PARTS = ("Select", "Slice")
_LOOKAHEAD = 8  # nodes below a reduction


class TermFactor(NamedTuple):
    """A constant that multiplies or divides a term.

    Attributes:
        values: The absolute value, or one for each column of a partial reduction.
        is_tensor: Whether the program has passed a tensor rather than a Python number.
        is_inner: Whether it applies to the elements, before they are summed.
    """

    values: tuple[float, ...]
    divides: bool
    is_tensor: bool = False
    is_inner: bool = False


_LEARNED = TermFactor((math.pi,), divides=False)  # stands for a factor that has a gradient


class TermPath(NamedTuple):
    """The operations between the loss and a term.

    Attributes:
        name: The multiplications and divisions, which identify the term on all ranks.
        products: Each product of two values that have a gradient, with the side of the term.
    """

    name: str = ""
    factors: tuple[TermFactor, ...] = ()
    products: tuple[tuple[Node, int], ...] = ()


@dataclass
class LossTerm:
    """A reduction over the samples, or an operation that hides it.

    Attributes:
        shape: The shape of the elements that are reduced.
        count: The denominator of a mean.
        is_partial: Whether the reduction keeps other axes.
        weights: The masks or weights that multiply the elements.
        total_weight: The sum of the targets' weights, for `cross_entropy` and `nll_loss`.
        inner_factors: The nodes that scale the elements of a sum, perhaps by a count.
    """

    node: Node
    reduction: Reduction
    path: TermPath
    shape: tuple[int, ...] = ()
    count: float = 1.0
    is_partial: bool = False
    weights: list[Tensor] = field(default_factory=list)
    total_weight: float | None = None
    inner_factors: list[Node] = field(default_factory=list)


@cache
def _strip(name: str) -> str:
    return name.partition("Backward")[0]


def operation_of(node: Node) -> str:
    """Return the operation that a node differentiates, such as "Mul"."""
    return _strip(node.name())


def inputs_of(node: Node) -> list[Node]:
    """Return the nodes that have computed the inputs of a node."""
    return [earlier for earlier, _ in node.next_functions if earlier is not None]


def find_terms(root: Node, samples: int) -> list[LossTerm]:
    """Return the terms of a loss in the order of its source.

    Args:
        samples: This rank's part of the batch, which identifies the axis of samples; 0 if unknown.
    """
    terms = []
    waiting, seen = [(root, TermPath())], set()
    while waiting:
        node, path = waiting.pop()
        operation = operation_of(node)
        if node in seen or operation.endswith("AccumulateGrad"):
            continue
        seen.add(node)
        if operation == "Div" and node.next_functions[1:] and node.next_functions[1][0] is not None:
            divisor = node.next_functions[1][0]  # unless it is a parameter, it couples the samples
            seen.add(divisor)
            terms.append(LossTerm(divisor, "other", path))
        if operation in ("Mul", "Div"):
            waiting += reversed(_follow_product(node, operation, path))
        elif operation == "Stack":
            waiting += reversed(_follow_stack(node, path))
        elif operation in _LINEAR:
            waiting += [(earlier, path) for earlier in reversed(inputs_of(node))]
        elif (operation in _BY_OPERATION or operation in _PARTS) and _reduces_results(
            node, samples
        ):
            if operation == "Mean" and operation_of(inputs_of(node)[0]) in ("Stack", "Cat"):
                factor = TermFactor((math.prod(_input_shape(node)),), divides=True)
                path = path._replace(factors=(*path.factors, factor))
            waiting += [(earlier, path) for earlier in reversed(inputs_of(node))]
        else:
            terms.append(_read_term(node, operation, path, samples))
    return terms


def _follow_product(node: Node, operation: str, path: TermPath) -> list[tuple[Node, TermPath]]:
    """Return the operands of a multiplication or division that have a gradient, with their path."""
    name, operands = path.name + operation, inputs_of(node)
    if len(operands) == 2:
        factors = (*path.factors, _LEARNED)
        return [
            (operand, TermPath(name, factors, (*path.products, (node, side))))
            for side, operand in enumerate(operands)
        ]
    constant = _constant_of(node)
    if constant is None:  # a constant that is divided by the operand
        return []
    factor = _read_factor(constant, operation)
    if not (factor.divides or any(factor.values)):
        return []
    return [(operands[0], TermPath(name, (*path.factors, factor), path.products))]


def _follow_stack(node: Node, path: TermPath) -> list[tuple[Node, TermPath]]:
    """Return the stacked terms, each with its own element of a vector of factors."""
    parts = []
    for index, (part, _) in enumerate(node.next_functions):
        factors = [f._replace(values=(f.values[index % len(f.values)],)) for f in path.factors]
        if part is not None:
            parts.append((part, path._replace(factors=tuple(factors))))
    return parts


def _constant_of(node: Node) -> Tensor | float | None:
    """Return the constant by which a node multiplies or divides its only other operand."""
    if node.next_functions[0][0] is not None:
        return saved_argument(node, "other")  # type: ignore[no-any-return]
    return saved_argument(node, "self") if operation_of(node) == "Mul" else None


def _read_factor(constant: Tensor | float, operation: str, *, is_inner: bool = False) -> TermFactor:
    is_tensor = isinstance(constant, Tensor) and not is_python_number(constant)
    values = constant.reshape(-1).tolist() if isinstance(constant, Tensor) else [constant]
    return TermFactor(tuple(float(abs(v)) for v in values), operation == "Div", is_tensor, is_inner)


def _input_shape(node: Node) -> tuple[int, ...]:
    """Return the shape of the elements that a node reduces; () if it is not known."""
    if operation_of(node) in ("Mean", "Sum", *_PARTS):
        return tuple(saved_argument(node, "self_sym_sizes"))
    if isinstance(first := saved_argument(node, "self"), Tensor):
        other = None if operation_of(node) == "NllLoss" else saved_argument(node, "target")
        if isinstance(other, Tensor) and other.dim() >= first.dim() > 0:  # they are broadcast
            return tuple(map(max, first.shape, other.shape))
        return tuple(first.shape)
    return output_shape(*node.next_functions[0])


def _reduced_axes(node: Node, shape: tuple[int, ...]) -> list[int]:
    axes = saved_argument(node, "dim")  # negative axes are reported as unsigned
    if not (axes and shape) or isinstance(axes, int):
        return list(range(len(shape)))
    return [axis if axis < len(shape) else axis - 2**64 + len(shape) for axis in axes]


def _descendants(node: Node) -> Iterator[Node]:
    """Yield the nodes below a node, the nearest first. A node may repeat."""
    queue = inputs_of(node)
    for earlier in queue:
        yield earlier
        queue += inputs_of(earlier)


def _reduces_results(node: Node, samples: int) -> bool:
    """Return whether a node reduces values that have no samples left, as in `e.mean(0).sum()`."""
    shape = _input_shape(node)
    for earlier in islice(_descendants(node), _LOOKAHEAD):
        operation = operation_of(earlier)
        if operation in ("Stack", "Cat"):
            if len(earlier.next_functions) == math.prod(shape) and _joins_scalars(earlier):
                return True
        elif operation.endswith("CopySlices"):  # as in `losses[0] = ...`
            value = earlier.next_functions[-1]
            if value[0] is not None and math.prod(output_shape(*value)) == 1:
                return True
        elif operation in ("Mean", "Sum", "Nansum"):
            inner = _input_shape(earlier)
            axes = _reduced_axes(earlier, inner)
            kept = math.prod(size for axis, size in enumerate(inner) if axis not in axes)
            sample_axis = inner.index(samples) if samples in inner[:2] else 0
            if kept == math.prod(shape) and sample_axis in axes:
                return True
    return False


def _joins_scalars(node: Node) -> bool:
    """Return whether a node stacks scalars, or concatenates scalars that were given an axis."""
    if operation_of(node) == "Cat":
        return all(operation_of(part) in ("Unsqueeze", "View") for part in inputs_of(node))
    return True


def _read_term(node: Node, operation: str, path: TermPath, samples: int) -> LossTerm:
    if isinstance(node, BackwardCFunction):
        return LossTerm(node, "custom", path)
    if operation == "Pow" and saved_argument(node, "exponent") == 2:
        norm = inputs_of(node)[0]
        if saved_argument(norm, "ord") == 2 and not saved_argument(norm, "dim"):
            return LossTerm(norm, "sum", path, _input_shape(norm))
    reduction = _BY_OPERATION.get(operation) or _BY_CODE.get(saved_argument(node, "reduction"))
    if reduction is None or (operation in ("Mm", "Bmm") and math.prod(output_shape(node, 0)) > 1):
        return LossTerm(node, "other", path)
    shape = _input_shape(node)
    term = LossTerm(node, reduction, path, shape, float(math.prod(shape)))
    if operation.startswith("NllLoss"):
        term.count = term.total_weight = float(saved_argument(node, "total_weight"))
    elif operation.startswith("Multi"):  # the margin losses have one value per row
        term.count = float(math.prod(shape[:-1]))
    elif operation in _BY_OPERATION:
        axes = _reduced_axes(node, shape)
        term.count = float(math.prod(shape[axis] for axis in axes))
        term.is_partial = len(axes) < len(shape)
        if reduction == "sum" or any(factor.divides for factor in path.factors):
            _read_weights(term)
    return term


def _read_weights(term: LossTerm) -> None:
    """Add the masks and factors that apply to the elements of a term."""
    node = term.node
    while len(operands := inputs_of(node)) == 1:
        node = operands[0]
        operation = operation_of(node)
        if operation in ("Mul", "Div") and len(inputs_of(node)) == 1:
            constant = _constant_of(node)
            if constant is None:
                return
            if isinstance(constant, Tensor) and constant.dim():
                term.weights += [constant] if operation == "Mul" else []
            elif term.reduction == "sum":
                factor = _read_factor(constant, operation, is_inner=True)
                term.path = term.path._replace(factors=(*term.path.factors, factor))
                term.inner_factors.append(node)
        elif operation == "Where":
            condition = saved_argument(node, "condition")
            is_first = node.next_functions[0][0] is not None
            term.weights.append(condition if is_first else torch.logical_not(condition))
        elif operation == "MaskedFill":
            term.weights.append(torch.logical_not(saved_argument(node, "mask")))
        elif operation not in _LINEAR and operation not in _BY_OPERATION:
            return
