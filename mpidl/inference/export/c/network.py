"""Writes a graph as the bodies of `run_layers` and `pull_layers`, with the macros of model.c.in."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import pairwise

import numpy as np

from mpidl.backend.contract.basic import Nonlinearity
from mpidl.inference.chain.graph import (
    MAX_PARAMETERS,
    Binary,
    Contraction,
    DenseGraph,
    Elementary,
    Fixed,
    Floats,
    Ids,
    Matmul,
    NotDenseError,
    RowSoftmax,
    Scaling,
    Standardization,
)
from mpidl.inference.export.c.layout import Gather, ResultSlot, RowLayout, measure_strides

PANEL_BYTES = 64  # the widest vector
TILE_ROWS = 6  # six rows of two vectors fill the 16 registers of AVX2
MAX_RUNS = 8  # a gather with more contiguous runs uses a table
# The value and the derivative of each `Elementary` function that has no vector code
SCALAR_FUNCTIONS = {
    "abs": ("fabs(v)", "(v > 0) - (v < 0)"),
    "asinh": ("asinh(v)", "1 / hypot(v, 1)"),
    "atan": ("atan(v)", "1 / (1 + v * v)"),
    "cos": ("cos(v)", "-sin(v)"),
    "cosh": ("cosh(v)", "sinh(v)"),
    "exp": ("exp(v)", "exp(v)"),
    "expm1": ("expm1(v)", "exp(v)"),
    "length": ("sqrt(v)", "v > 0 ? 0.5 / sqrt(v) : 0"),  # of a vector, as in PyTorch
    "log": ("log(v)", "1 / v"),
    "log10": ("log10(v)", "1 / (v * log(10.0))"),
    "log1p": ("log1p(v)", "1 / (1 + v)"),
    "pow": ("pow(v, {0})", "{0} * pow(v, {0} - 1)"),
    "reciprocal": ("1 / v", "-1 / (v * v)"),
    "rsqrt": ("1 / sqrt(v)", "-0.5 / (v * sqrt(v))"),
    "sin": ("sin(v)", "cos(v)"),
    "sinh": ("sinh(v)", "cosh(v)"),
    "softplus": ("v > {0} ? v : log1p(exp(v))", "v > {0} ? 1 : 0.5 + 0.5 * tanh(v / 2)"),
    "sqrt": ("sqrt(v)", "0.5 / sqrt(v)"),
    "tan": ("tan(v)", "1 + tan(v) * tan(v)"),
}
# The vector code of these activations has only an absolute precision.
_SIGMOID = "exp(v < 0 ? v : 0) / (1 + exp(-fabs(v)))"
_SIGMOID_SLOPE = "exp(-fabs(v)) / pow(1 + exp(-fabs(v)), 2)"
PRECISE_FUNCTIONS = {
    "sigmoid": (_SIGMOID, _SIGMOID_SLOPE),
    "silu": (f"v * {_SIGMOID}", f"{_SIGMOID} + v * {_SIGMOID_SLOPE}"),
}


def format_list(values: Iterable[object]) -> str:
    return f"{{{', '.join(map(str, values))}}}"


def _format_address(first: int, stride: int) -> str:
    """Return the address of the point p."""
    return f"{first} + {stride} * p" if stride else str(first)


def _find_exposed(layout: RowLayout) -> set[ResultSlot]:
    """Return the steps whose tiny results matter, because no matmul adds them to larger ones."""
    exposed = set(layout.find_slots(layout.outputs))
    for slot in reversed(layout.slots):
        operation = getattr(slot.operation, "matmul", slot.operation)  # that of a convolution
        if isinstance(operation, Elementary) or (slot in exposed and type(operation) is not Matmul):
            exposed.update(*map(layout.find_slots, slot.operands))
    return exposed


class NetworkCode:
    """The C code of a graph.

    Args:
        is_loadable: Whether the code must also suit other values of the constants.

    Attributes:
        arrays: Its constants, by name.
        definitions: The structures that refer to them.
        forward: The statements of the forward pass.
        backward: The statements of the backward pass.
        parts: The conditions of model.c.in that these statements need.
        saved: How many values the forward pass saves for the backward pass.
        result: The address of the outputs.
    """

    def __init__(self, graph: DenseGraph, dtype: np.dtype[np.generic], is_loadable: bool) -> None:
        self.layout = layout = RowLayout(graph, PANEL_BYTES // dtype.itemsize)
        self.is_loadable = is_loadable
        self.arrays: dict[str, Floats | Ids] = {}
        self.definitions: list[str] = []
        self.forward: list[str] = []
        self.backward: list[str] = []
        self.parts: set[str] = set()
        self.saved = 0
        self.result = int(layout.resolve(layout.outputs)[0, 0])
        self._dtype = dtype
        self._numbers = 0
        self._names: dict[tuple[tuple[int, ...], bytes], str] = {}
        self._kept: dict[ResultSlot, int] = {}
        self._exposed = _find_exposed(layout)
        for slot in layout.slots[1:]:
            self.backward[:0] = [*self._clear_gradients(slot), *self._write_step(slot)]
        seed = f"for (int k = 0; k < OUTPUTS; k++) g[{self.result} + k] = (real)dy[k];"
        self.backward[:0] = [*self._clear_gradients(None), seed]

    def _clear_gradients(self, reader: ResultSlot | None) -> list[str]:
        """Return the statements that start the gradients to which this reader adds first."""
        slots = (slot for slot, last in self.layout.last_readers.items() if last is reader)
        return [f"clear(g + {slot.start}, {slot.size});" for slot in slots]

    def _write_step(self, slot: ResultSlot) -> list[str]:
        """Add the forward pass of a step, and return its backward pass."""
        match operation := slot.operation:
            case Matmul():
                return self._write_matmul(slot, operation)
            case Nonlinearity() | Elementary():
                return self._write_function(slot, operation)
            case Scaling():
                return self._write_scaling(slot, operation)
            case Binary():
                return self._write_binary(slot, operation)
            case Contraction():
                return self._write_contraction(slot)
            case Standardization() | RowSoftmax():
                return self._write_by_row(slot, operation)
            case Gather():
                return self._write_gather(slot)
        assert isinstance(operation, Fixed)
        self._map(slot, self._load_constant("fixed", operation.values))
        return []

    # --- addresses and constants ---
    def _at(self, addresses: Ids) -> str:
        first = int(self.layout.resolve(addresses[:1, :1])[0, 0])
        return _format_address(first, measure_strides(addresses)[0])

    def _reserve(self, count: int) -> int:
        start = self.saved
        self.saved += count + -count % self.layout.panel
        return start

    def _keep(self, addresses: Ids) -> int:
        """Save the slot of some values, and return what turns their addresses into saved ones."""
        (slot,) = self.layout.find_slots(addresses)
        if slot not in self._kept:
            self._kept[slot] = self._reserve(slot.size)
            self.forward.append(f"KEEP({self._kept[slot]}, {slot.start}, {slot.size});")
        return self._kept[slot] - slot.virtual

    def _keep_rows(self, addresses: Ids) -> str:
        first = int(addresses[0, 0]) + self._keep(addresses)
        return _format_address(first, measure_strides(addresses)[0])

    def _define(self, kind: str, values: Floats | Ids) -> str:
        """Return the name of an array. Shared layers are stored once."""
        key = (values.itemsize, *values.shape), kind.encode() + values.tobytes()
        if key not in self._names or self.is_loadable:  # a load may make equal arrays differ
            self._names[key] = name = f"{kind}{len(self.arrays) + 1}"
            self.arrays[name] = values
            self._numbers += int(np.count_nonzero(values))
            if self._numbers > MAX_PARAMETERS:
                raise NotDenseError(f"its steps need over {MAX_PARAMETERS:,} constants")
        return self._names[key]

    def _pad(self, rows: Floats) -> Floats:
        padding = (0, 0), (0, -rows.shape[1] % self.layout.panel)
        return np.pad(rows.astype(self._dtype.name), padding)

    def _load_constant(self, kind: str, rows: Floats) -> str:
        """Return the vector of a constant (points, units) at the point p and the unit j."""
        if (rows == rows[0]).all():
            return f"load({self._define(kind, self._pad(rows[:1]))} + j)"
        padded = self._pad(rows)
        return f"load({self._define(kind, padded)} + {padded.shape[1]} * p + j)"

    # --- elementwise steps ---
    def _map(self, slot: ResultSlot, expression: str, macro: str = "MAP") -> None:
        y = self._at(slot.results)
        self.forward.append(f"{macro}({slot.points}, {slot.units}, {y}, {expression})")

    def _pull(self, slot: ResultSlot, operand: Ids, factor: str = "") -> str:
        gradient = f"GRADIENT({self._at(slot.results)}){factor and ' * '}{factor}"
        return f"PULL({slot.points}, {slot.units}, {self._at(operand)}, {gradient})"

    def _write_scaling(self, slot: ResultSlot, scaling: Scaling) -> list[str]:
        (x,) = slot.operands
        factor = self._load_constant("gain", scaling.factor)
        shift = ""
        if scaling.shift.any() or self.is_loadable:
            shift = f" + {self._load_constant('shift', scaling.shift)}"
        self._map(slot, f"VALUE({self._at(x)}) * {factor}{shift}")
        return [self._pull(slot, x, factor)]

    def _write_binary(self, slot: ResultSlot, binary: Binary) -> list[str]:
        a, b = slot.operands
        if binary.operator == "gate":
            self._map(slot, f"CHOOSE(VALUE({self._at(a)}) > all(0), VALUE({self._at(b)}), all(0))")
            slopes = f"CHOOSE(SAVED({self._keep_rows(a)}) > all(0), all(1), all(0))"
            return [self._pull(slot, b, slopes)]
        self._map(slot, f"VALUE({self._at(a)}) {binary.operator} VALUE({self._at(b)})")
        if binary.operator == "+":
            return [self._pull(slot, a), self._pull(slot, b)]
        return [self._pull(slot, x, f"SAVED({self._keep_rows(y)})") for x, y in ((a, b), (b, a))]

    def _write_function(self, slot: ResultSlot, function: Nonlinearity | Elementary) -> list[str]:
        (x,) = slot.operands
        slopes = _format_address(self._reserve(slot.size), slot.pitch if slot.points > 1 else 0)
        head = f"{slot.points}, {slot.units}, {slopes}"
        formulas = PRECISE_FUNCTIONS.get(function.name) if slot in self._exposed else None
        if isinstance(function, Elementary) and function.name in SCALAR_FUNCTIONS:
            value, slope = (f.format(function.parameter) for f in SCALAR_FUNCTIONS[function.name])
            formulas = value, slope
        if formulas:
            value, slope = formulas
            self.parts.add("scalar_function")
            self.forward.append(f"SAVE_SCALAR_SLOPES({head}, {self._at(x)}, {slope})")
            self._map(slot, f"{self._at(x)}, {value}", "MAP_SCALARS")
        else:
            name, *parameters = self._name_function(function)
            self.parts.add(name)
            call = f"{name}({', '.join([f'VALUE({self._at(x)})', *parameters])})"
            self.forward.append(f"SAVE_SLOPES({head}, slope_{call})")
            self._map(slot, f"act_{call}")
        return [self._pull(slot, x, f"SAVED({slopes})")]

    def _name_function(self, function: Nonlinearity | Elementary) -> list[str]:
        """Return the name of a function with vector code, and its further arguments."""
        if isinstance(function, Elementary):
            return ["elu", repr(function.parameter)] if function.name == "elu" else [function.name]
        if function == Nonlinearity(function.name):
            return [function.name]
        largest = float(np.finfo(self._dtype.name).max) / 2  # stands for infinity
        return ["leaky", *map(repr, np.clip(function.arguments[1:], -largest, largest).tolist())]

    # --- other steps ---
    def _define_layer(self, slot: ResultSlot, matmul: Matmul) -> str:
        inputs, units = matmul.weight.shape
        panels = self._pad(matmul.weight).reshape(inputs, -1, self.layout.panel).swapaxes(0, 1)
        bias = self._pad(np.zeros((1, units)) if matmul.bias is None else matmul.bias[None])
        members = inputs, units, self._define("weight", panels), self._define("bias", bias)
        layer = f"layer{self.layout.slots.index(slot)}"
        self.definitions.append(f"static const layer {layer} = {format_list(members)};")
        return layer

    def _write_matmul(self, slot: ResultSlot, matmul: Matmul) -> list[str]:
        (x,) = slot.operands
        layer = self._define_layer(slot, matmul)
        source, y = self._at(x), self._at(slot.results)
        loop = f"FOR_POINTS({slot.points}) " if slot.points > 1 else ""
        if slot.points < TILE_ROWS:
            self.parts.add("dense")
            self.forward.append(f"{loop}dense(&{layer}, rows, w[0] + {source}, w[0] + {y});")
        else:
            self.parts.add("dense_points")
            rows = f"w[r] + {self._at(x[:1])}, {measure_strides(x)[0]}"
            results = f"w[r] + {slot.start}, {slot.pitch}"
            self.forward.append(
                f"FOR_CELLS dense_points(&{layer}, {slot.points}, {rows}, {results});"
            )
        return [f"{loop}pull_dense(&{layer}, g + {y}, g + {source});"]

    def _write_by_row(self, slot: ResultSlot, operation: Standardization | RowSoftmax) -> list[str]:
        x, y = self._at(slot.operands[0]), self._at(slot.results)
        loop = f"FOR_POINTS({slot.points})"
        if isinstance(operation, Standardization):
            name = "standardize"
            form = f"{slot.units}, {int(operation.centers)}"
            factors = self._reserve(slot.points)
            last = f", {operation.eps!r}, saved ? saved + {factors} + p : NULL"
            pulled = f", saved[{factors} + p]"
        else:
            name = "softmax"
            form = f"{slot.units}, {int(operation.is_log)}"
            last = pulled = ""
        self.parts.add(name)
        self.forward.append(f"FOR_CELLS {loop} {name}({form}, w[r] + {x}, w[r] + {y}{last});")
        kept = self._keep_rows(slot.results)
        return [f"{loop} pull_{name}({form}, saved + {kept}, g + {y}, g + {x}{pulled});"]

    def _write_contraction(self, slot: ResultSlot) -> list[str]:
        self.parts.add("contract")
        sizes = f"{slot.units}, {slot.operands[0].shape[1]}"
        values, gradients, saved = [], [], []
        for operand in slot.operands:
            (source,) = self.layout.find_slots(operand)
            starts = self._define("starts", operand[:, 0] - source.virtual)
            places = f"{starts}, {measure_strides(operand)[1]}"
            values.append(f"w[r] + {source.start}, {places}")
            gradients.append(f"g + {source.start}, {places}")
            saved.append(f"saved + {source.virtual + self._keep(operand)}, {places}")
        call = f"contract({sizes}, {', '.join(values)}, w[r] + {slot.start});"
        self.forward.append(f"FOR_CELLS {call}")
        pairs = zip(gradients, reversed(saved), strict=True)
        return [f"pull_contract({sizes}, {dx}, {other}, g + {slot.start});" for dx, other in pairs]

    def _write_gather(self, slot: ResultSlot) -> list[str]:
        self.parts.add("gather")
        sources = self.layout.resolve(slot.operands[0])
        table = self._define("sources", sources)
        y = self._at(slot.results)
        loop = f"FOR_POINTS({slot.points})"
        form = f"{slot.units}, {table} + {slot.units} * p"
        # Each run of consecutive addresses is one copy, if all points have the same runs.
        edges = [0, *np.flatnonzero((np.diff(sources) != 1).any(axis=0)) + 1, slot.units]
        if len(edges) > MAX_RUNS + 1:
            self.forward.append(f"FOR_CELLS {loop} gather({form}, w[r], w[r] + {y});")
        else:
            for first, stop in pairwise(edges):
                source = f"{table}[{slot.units} * p + {first}]"
                self.forward.append(
                    f"COPY({slot.points}, {stop - first}, {y} + {first}, {source});"
                )
            self.forward.append(f"FOR_CELLS {loop} pad(w[r] + {y}, {slot.units});")
        return [f"{loop} pull_gather({form}, g + {y}, g);"]
