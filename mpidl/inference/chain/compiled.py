"""Runs a loaded chain of dense layers in one call of kernels/python/chain.c."""

from __future__ import annotations

import ctypes
import math
from collections.abc import Iterator
from typing import Final, Literal, cast, overload

import numpy as np

from mpidl import nn
from mpidl.assembly.units import UnitConverter
from mpidl.backend.contract.basic import Nonlinearity
from mpidl.backend.numpy_ops import NumpyOps
from mpidl.data.schema.sentinels import ROUNDING
from mpidl.errors import MpidlError
from mpidl.inference.chain.description import DenseChain, check_chain_task, describe_chain
from mpidl.inference.chain.graph import DenseGraph, Matmul, NotDenseError, Scaling
from mpidl.inference.chain.layers import build_graph, has_live_chain
from mpidl.inference.derivatives import choose_block
from mpidl.nn.layers.containers import Composite
from mpidl.nn.layers.skip_path import SkipPath
from mpidl.nn.replay import has_replaced_method, is_patched
from mpidl.nn.storage import WholeStorage
from mpidl.task import InputSpec
from mpidl.task.columns import number_values
from mpidl.task.regression import Regression
from mpidl.task.transforms import RAMP_HEIGHT, SMOOTH_LIMIT

try:
    from mpidl._kernels import chain as _extension
except ImportError:  # built without Python.h
    _extension = None

# These codes repeat the enums of chain.h.
PREDICT: Final = 0
GRADIENT: Final = 1
JACOBIAN: Final = 2
_MATMUL, _ACTIVATION, _RAMP, _AFFINE = range(4)
_RESULTS = "values", "softmax", "sigmoid"
_KERNELS = "gemm", "act_forward", "act_backward", "relu_backward", "ramp_forward", "ramp_backward"
CACHED_ROWS = 96  # a block whose activations stay in the cache
NARROW = 128  # wider layers need larger blocks, which share the cost of packing the weights
MAX_ROWS = 768
# NumPy scales long rows faster, which outweighs its overhead from this many values in a call on.
LONG_ROW = 128
MANY_VALUES = 1 << 16
ChainResult = np.ndarray | dict[str, np.ndarray]


class CompiledChain:
    """Predicts and differentiates with the bits of the general path, but without its overhead.

    It reads the weights in place. Each call also compares the attributes of the model and its
    layers with those that it has described, and describes the model again if any was replaced.
    The caller must hold the model's lock.
    """

    def __init__(self, units: UnitConverter, through: nn.Forward | None) -> None:
        self._units = units
        self._ops = cast(NumpyOps, units.ops)
        is_plain = through is units.model or type(through) is SkipPath
        self._plan = _make_plan(units) if is_plain else None

    def __reduce__(self) -> tuple[type, tuple[UnitConverter, None]]:
        """Give a copy no plan, which would point into the original's memory."""
        return CompiledChain, (self._units, None)

    @overload
    def run(self, work: Literal[0], x: object) -> np.ndarray | None: ...

    @overload
    def run(self, work: int, x: object, dy: object = 1.0) -> ChainResult | None: ...

    def run(self, work: int, x: object, dy: object = 1.0) -> ChainResult | None:
        """Return the result of PREDICT, GRADIENT or JACOBIAN, or None for the general path.

        That path handles other models, other arguments than float arrays of the right shapes, and
        values that are missing or not finite, with all their errors and warnings.
        """
        if self._plan is None:
            return None
        self._ops._configure()
        result: ChainResult | None = _extension.run(self._plan, work, x, dy)
        if result is NotImplemented:  # the model has changed
            self._plan = _make_plan(self._units)
            return self.run(work, x, dy)
        return result


def _make_plan(units: UnitConverter) -> object | None:
    """Return the argument of the C function, or None if it cannot run the model."""
    if _extension is None or not _has_plain_passes(units):
        return None
    if units.spec.meaning.returns_probabilities:  # the plan would apply a second activation
        return None
    if not has_live_chain(units.model.layers):
        return None
    try:
        check_chain_task(units)
        graph = build_graph(units.model)
        encoded = _encode_steps(graph, units.model.parameters.dtype)
    except (NotDenseError, MpidlError, KeyError):  # the general path reports an invalid change
        return None
    chain = describe_chain(units, graph)
    if chain.features != math.prod(units.model.input_shape):
        return None
    empty = np.empty((0, *units.model.output_shape), chain.dtype)
    plan: object = _extension.prepare(
        {**chain.list_arrays(), **_list_settings(units, chain), **_list_codes(units.spec)},
        encoded,
        tuple((field.name, tuple(field.shape)) for field in units.spec.features),
        units.from_outputs(empty).shape[1:],
        tuple(_list_guards(units.model)),
    )
    return plan


def _list_codes(spec: InputSpec) -> dict[str, np.ndarray]:
    """Return the numbers of --missing-value with their inputs, and the limits of sentinels."""
    limits = np.full((2, sum(math.prod(field.shape) for field in spec.features)), np.nan)
    codes, inputs = [np.empty(0)], [np.empty(0, np.int64)]
    for field, numbers in zip(spec.features, number_values(spec.features), strict=True):
        for side, by_column in enumerate(field.sentinel_limits or ()):
            if len(by_column) in (1, numbers.shape[-1]):
                limits[side, numbers] = np.multiply(by_column, ROUNDING)
        for row in spec._missing_codes.get(field.name, ()):
            values = np.broadcast_to(row, numbers.shape)
            codes.append(values[~np.isnan(values)])
            inputs.append(numbers[~np.isnan(values)])
    return {
        "code": np.concatenate(codes),
        "code_input": np.concatenate(inputs),
        "sentinel_low": limits[0],
        "sentinel_high": limits[1],
    }


def _has_plain_passes(units: UnitConverter) -> bool:
    """Return whether the general path runs only mpidl's own code, on the C kernels."""
    model = units.model
    parameters = model.parameters
    if type(model) is not nn.Model or type(model.ops) is not NumpyOps or model.ops is not units.ops:
        return False
    if not (model._has_plain_cpu_passes and model.input_gradient) or units.spec.has_constants:
        return False
    if not (isinstance(model.layers, list) and parameters.values.flags.c_contiguous):
        return False
    if (
        type(parameters.storage) is not WholeStorage
        or parameters.values.dtype != units._inputs.dtype
    ):
        return False
    if not isinstance(units.task, Regression) and units.task.probability_dtype != parameters.dtype:
        return False
    for layer in model.walk():
        is_bound = getattr(layer, "ops", None) is model.ops and layer.parameters is parameters
        if not (is_bound and layer.needs_input_gradient):
            return False
    if is_patched(model) or any(map(is_patched, model.walk())):
        return False
    return not has_replaced_method(model.ops)


def _list_guards(model: nn.Model) -> Iterator[tuple[object, object]]:
    """Yield each list and dict that determines the model, with its current values.

    A tuple (object, name) stands for one attribute.
    """
    yield model.layers, tuple(model.layers)
    parts: list[nn.Model | nn.Layer] = [model, *model.walk()]
    for part in parts:
        yield vars(part), tuple(vars(part).values())
        yield (part, "__class__"), type(part)
        if isinstance(part, Composite) and isinstance(part.parts, list):
            yield part.parts, tuple(part.parts)
    yield from {((type(part), "forward"), type(part).forward) for part in parts}
    for name in ("storage", "state"):
        yield (model.parameters, name), getattr(model.parameters, name)


def _list_settings(units: UnitConverter, chain: DenseChain) -> dict[str, float | None]:
    """Return the numbers of the struct `chain`, including the addresses of its kernels."""
    ops = cast(NumpyOps, units.ops)
    library = cast(ctypes.CDLL, ops._library)
    symbols = {name: f"mpidl_{name}_f{8 * chain.dtype.itemsize}" for name in _KERNELS}
    symbols["gemm_double"] = "mpidl_gemm_f64"
    is_serial = ops._settings is not None and ops._settings[0] == 1
    is_cached = is_serial and all(step.results.size <= NARROW for step in chain.graph.steps)
    row = chain.features + len(chain.graph.outputs)
    has_long_rows = row > LONG_ROW and not chain.is_table
    return {
        **{name: ctypes.cast(library[s], ctypes.c_void_p).value for name, s in symbols.items()},
        "bytes": chain.dtype.itemsize,
        "features": chain.features,
        "points": chain.points,
        "block_rows": CACHED_ROWS if is_cached else min(choose_block(units) or 1, MAX_ROWS),
        "max_samples": math.ceil(MANY_VALUES / row) if has_long_rows else 0,
        "is_table": chain.is_table,
        "joins_fields": units._scale is not None,
        "result": _RESULTS.index(chain.result),
        "limit": SMOOTH_LIMIT if chain.is_limited else 0,
        "ramp_end": RAMP_HEIGHT / 2,
    }


def _encode_steps(graph: DenseGraph, dtype: np.dtype[np.generic]) -> tuple[tuple[object, ...], ...]:
    """Return the members of each struct `step`: kind, weight, bias, code, low, high and leak."""
    operations = [step.operation for step in graph.steps[1:]]
    if not (graph.is_chain() and any(isinstance(each, Matmul) for each in operations)):
        raise NotDenseError("it is no chain of dense layers")
    steps: list[tuple[object, ...]] = []
    for operation in operations:
        if isinstance(operation, Matmul):
            steps.append((_MATMUL, operation.weight, operation.bias))
        elif isinstance(operation, Scaling):
            steps.append((_AFFINE, *(np.array(row, dtype, order="C") for row in operation)))
        elif operation == Nonlinearity() and steps and steps[-1][0] == _MATMUL:
            steps[-1] = *steps[-1][:3], True  # the matmul applies the ReLU
        else:
            assert isinstance(operation, Nonlinearity)
            kind = _ACTIVATION if operation == Nonlinearity(operation.name) else _RAMP
            steps.append((kind, None, None, *operation.arguments))
    return tuple(steps)
