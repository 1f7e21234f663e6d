"""The graph of a dense network: the steps that turn one sample's features into its outputs.

Each number that the network computes has an *id*. An array of ids stands for a tensor, so slices,
concatenations, transposes and broadcasts are NumPy operations on ids, and need no step. An array of
floats is a constant. In a chain, each step reads just the results of the step before it.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Literal, NamedTuple, TypeAlias

import numpy as np
from numpy.typing import ArrayLike, NDArray

from mpidl.backend.contract.basic import Nonlinearity

Floats: TypeAlias = NDArray[np.floating]
Ids: TypeAlias = NDArray[np.int64]
Operand: TypeAlias = np.ndarray  # ids or a constant
MAX_PARAMETERS = 2_000_000  # of a C file, for which a compiler needs seconds and hundreds of MB
MAX_VALUES = 1 << 22  # for one sample; more ids would only fill the memory before a refusal
SHORT_ROW = 16  # fewer values would leave most lanes of a vector idle


class NotDenseError(Exception):
    """The model has no graph, or is too large for its use. The message gives the reason."""


class InputFeatures(NamedTuple):
    """The first step, whose results are the inputs of the network."""


class Fixed(NamedTuple):
    """Constants that are part of a tensor with ids."""

    values: Floats


class Matmul(NamedTuple):
    """y = x @ weight + bias."""

    weight: Floats
    bias: Floats | None = None


class Scaling(NamedTuple):
    """y = x * factor + shift, with arrays of the shape of x."""

    factor: Floats
    shift: Floats


class Elementary(NamedTuple):
    """An elementwise function that is no activation of mpidl's layers, such as "sin" or "pow"."""

    name: str
    parameter: float = 0.0


class Binary(NamedTuple):
    """The elementwise sum or product of a and b. "gate" gives b where a > 0, and 0 elsewhere."""

    operator: Literal["+", "*", "gate"]


class Contraction(NamedTuple):
    """y[i] = sum(a[i] * b[i]), for two operands (results, terms)."""


class Standardization(NamedTuple):
    """Layer norm of each row, without a scale or a bias. RMS norm does not center the row."""

    eps: float
    centers: bool = True


class RowSoftmax(NamedTuple):
    """The softmax of each row, or its logarithm."""

    is_log: bool = False


Operation: TypeAlias = (
    InputFeatures
    | Fixed
    | Matmul
    | Scaling
    | Nonlinearity
    | Elementary
    | Binary
    | Contraction
    | Standardization
    | RowSoftmax
)


class GraphStep(NamedTuple):
    """An operation on the results of earlier steps.

    Attributes:
        operands: Matrices of ids. Except in a contraction, each row gives a row of `results`.
        results: Consecutive ids (points, units). A sample has several points if, for example, a
            trunk network is applied to several coordinates.
    """

    operation: Operation
    operands: tuple[Ids, ...]
    results: Ids


def is_constant(x: Operand) -> bool:
    return x.dtype.kind == "f"


class DenseGraph:
    """The steps of a network in their order. The methods add steps, and return their results.

    Attributes:
        outputs: The ids (outputs,) of the network's result, which the builder must set.
        size: The number of ids.
    """

    def __init__(self, features: int) -> None:
        self.steps: list[GraphStep] = []
        self.size = 0
        self._starts: list[int] = []
        self.features = self.outputs = self._append(InputFeatures(), (), (1, features))[0]

    def _append(self, operation: Operation, operands: Sequence[Ids], shape: Sequence[int]) -> Ids:
        if self.size + math.prod(shape) > MAX_VALUES:
            raise NotDenseError(f"it computes over {MAX_VALUES:,} values for each sample")
        results = np.arange(self.size, self.size + math.prod(shape)).reshape(shape)
        self._starts.append(self.size)
        self.size += results.size
        self.steps.append(GraphStep(operation, tuple(operands), results))
        return results

    # --- reading ---
    def locate(self, ids: Ids) -> Ids:
        """Return the index of the step that computes each id."""
        return np.asarray(np.searchsorted(self._starts, ids, "right") - 1)

    def find_source(self, ids: Ids) -> GraphStep | None:
        """Return the step that computes all these ids, if there is one."""
        first, last = self.locate(np.array([ids.min(), ids.max()]))
        return self.steps[first] if first == last else None

    def list_needed_steps(self) -> list[GraphStep]:
        """Return the first step, and all steps on which the outputs depend."""
        is_needed = np.zeros(len(self.steps), bool)
        is_needed[0] = is_needed[self.locate(self.outputs)] = True
        for index in reversed(range(len(self.steps))):
            for operand in self.steps[index].operands if is_needed[index] else ():
                is_needed[self.locate(operand)] = True
        return [step for step, flag in zip(self.steps, is_needed, strict=True) if flag]

    def is_chain(self) -> bool:
        """Return whether each step reads only the one row of results of the step before it."""
        read = [*(step.operands for step in self.steps[1:]), (self.outputs[None],)]
        return all(
            len(operands) == len(step.results) == 1 and np.array_equal(operands[0], step.results)
            for step, operands in zip(self.steps, read, strict=True)
        )

    def undo(self, ids: Ids, operation: Operation) -> Ids | None:
        """Return the operand of `operation`, if `ids` are the results of such a step."""
        step = self.find_source(ids)
        if not step or type(step.operation) is not type(operation) or step.operation != operation:
            return None
        return np.asarray(step.operands[0].ravel()[ids - step.results[0, 0]])

    # --- building ---
    def to_ids(self, x: Operand) -> Ids:
        """Return the ids of an operand. A constant gets new ones."""
        if not is_constant(x):
            return x
        return self._append(Fixed(x.reshape(1, -1)), (), (1, x.size)).reshape(x.shape)

    def concatenate(self, parts: Sequence[Operand]) -> Ids:
        """Join operands along their last axis."""
        return np.concatenate(list(map(self.to_ids, parts)), axis=-1)

    def _choose_rows(self, operands: Sequence[Ids]) -> tuple[int, ...]:
        """Return the shape of an elementwise step, preferably one that an operand already has."""
        for ids in operands:
            step = self.find_source(ids)
            if step and np.array_equal(ids.ravel(), step.results.ravel()):
                return step.results.shape
        size = operands[0].size
        units = max(operands[0].shape[-1:], default=1)
        return (size // units, units) if units >= SHORT_ROW else (1, size)

    def map(self, operation: Nonlinearity | Elementary | Binary, *operands: Operand) -> Ids:
        """Apply an elementwise operation, with broadcasting."""
        ids = np.broadcast_arrays(*map(self.to_ids, operands))
        rows = self._choose_rows(ids)
        return self._append(operation, [x.reshape(rows) for x in ids], rows).reshape(ids[0].shape)

    def map_rows(self, operation: Matmul | Standardization | RowSoftmax, x: Operand) -> Ids:
        """Apply an operation along the last axis."""
        rows = self.to_ids(x).reshape(-1, x.shape[-1])
        units = operation.weight.shape[1] if isinstance(operation, Matmul) else x.shape[-1]
        return self._append(operation, [rows], (len(rows), units)).reshape(*x.shape[:-1], units)

    def scale(self, x: Operand, factor: ArrayLike = 1.0, shift: ArrayLike = 0.0) -> Operand:
        """Return x * factor + shift for constants, with broadcasting."""
        constants = np.asarray(factor, np.float64), np.asarray(shift, np.float64)
        x, factors, shifts = np.broadcast_arrays(x, *constants)
        if is_constant(x):
            return np.asarray(x * factors + shifts)
        if (factors == 1).all() and not shifts.any():
            return x
        rows = self._choose_rows([x])
        scaling = Scaling(factors.reshape(rows), shifts.reshape(rows))
        return self._append(scaling, [x.reshape(rows)], rows).reshape(x.shape)

    def add(self, a: Operand, b: Operand) -> Operand:
        if is_constant(a):
            return self.scale(b, shift=a)
        return self.scale(a, shift=b) if is_constant(b) else self.map(Binary("+"), a, b)

    def multiply(self, a: Operand, b: Operand) -> Operand:
        if is_constant(a):
            return self.scale(b, a)
        return self.scale(a, b) if is_constant(b) else self.map(Binary("*"), a, b)

    def sum(self, x: Ids) -> Operand:
        """Sum over the last axis. A sum of products becomes a contraction of their factors."""
        if x.shape[-1] == 1:
            return x[..., 0]
        step = self.find_source(x)
        operation = step.operation if step else None
        if step and isinstance(operation, Binary | Scaling):
            places = x - step.results[0, 0]
            factors: list[Operand] = [operand.ravel()[places] for operand in step.operands]
            if isinstance(operation, Scaling) and not operation.shift.any():
                return self.contract(factors[0], operation.factor.ravel()[places])
            if isinstance(operation, Binary) and operation.operator == "*":
                return self.contract(*factors)
        return self.contract(x, np.ones(x.shape[-1]))

    def matmul(self, a: Operand, b: Operand) -> Operand:
        """Multiply the matrices on the last two axes, with broadcasting over the others."""
        if is_constant(b) and b.size == math.prod(b.shape[-2:]) and b.ndim <= a.ndim:
            return self.map_rows(Matmul(b.reshape(b.shape[-2:])), a)
        return self.contract(a[..., None, :], b.swapaxes(-1, -2)[..., None, :, :])

    def contract(self, a: Operand, b: Operand) -> Operand:
        """Return the sum of a * b over the last axis, with broadcasting."""
        a, b = np.broadcast_arrays(a, b)
        *shape, terms = a.shape
        if terms == 1:
            return self.multiply(a[..., 0], b[..., 0])
        if is_constant(a):
            a, b = b, a
        rows = self.to_ids(a).reshape(-1, terms), b.reshape(-1, terms)
        if is_constant(b):
            return self._contract_with_weights(*rows).reshape(shape)
        return self._append(Contraction(), rows, (1, len(rows[0]))).reshape(shape)

    def _contract_with_weights(self, x: Ids, weights: Floats) -> Ids:
        """Give each distinct row of x a dense layer, or let all of them share one."""
        rows, which = np.unique(x, axis=0, return_inverse=True)
        places = [np.flatnonzero(which.ravel() == index) for index in range(len(rows))]
        results = np.empty(len(x), np.int64)
        first = weights[places[0]]
        if all(np.array_equal(weights[each], first) for each in places):
            results[np.array(places)] = self.map_rows(Matmul(first.T), rows)
            return results
        for row, each in zip(rows, places, strict=True):
            results[each] = self.map_rows(Matmul(weights[each].T), row)
        return results

    def standardize_groups(self, x: Operand, groups: int, eps: float) -> Ids:
        """Return group norm of x (channels, ...), without a scale or a bias."""
        return self.map_rows(Standardization(eps), x.reshape(groups, -1)).reshape(x.shape)
