"""cuBLASLt on host memory: the functions that mpidl calls, with the same
arguments.

It refuses what the library refuses: sizes of attributes, types, distances, epilogues without their
operands, algorithms of another problem, addresses that are less aligned than an algorithm was
chosen for. `chosen` counts algorithms by kind: "tensor" where rows of 16-bit matrices begin on 16
bytes, else "plain".
"""

from __future__ import annotations

import ctypes
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import count
from typing import Any

import numpy as np

from tests.gpu.mock_cupy import device
from tests.gpu.mock_cupy.counters import counters
from tests.gpu.mock_cupy.cublas import (
    BFLOAT,
    COMPUTE_64F,
    FLOAT,
    HALF,
    TYPES,
    CUBLASError,
    check_types,
    column_major,
    stack,
)

SUCCESS, NOT_INITIALIZED, INVALID_VALUE, NOT_SUPPORTED = 0, 1, 7, 15
# Bytes of the attributes of a product, of a matrix and of a preference, from the header
DESCRIPTOR = dict.fromkeys(range(7), 4) | {7: 4, 8: 8, 10: 8, 11: 8, 12: 8, 13: 8, 26: 4}
LAYOUT = {0: 4, 1: 4, 2: 8, 3: 8, 4: 8, 5: 4, 6: 8}
MAX_IN_STACK = 65535
PREFERENCE = {0: 4, 1: 8, 3: 4, 5: 4, 6: 4, 7: 4, 8: 4, 9: 4, 12: 8}
RELU, BIAS, DRELU, GELU, DGELU, AUX = 2, 4, 8, 32, 64, 128
SUMS_OF_RESULT, SUMS_OF_A, SUMS_OF_B = 16, 256, 512
EPILOGUES = {1, 2, 4, 6, 130, 134, 136, 152, 32, 36, 160, 164, 192, 208, 256, 512}

chosen: Counter[str] = Counter()


@dataclass
class Made:
    """What a function ...Create returned."""

    sizes: dict[int, int]
    values: dict[int, int] = field(default_factory=dict)

    def get(self, attribute: int, default: int = 0) -> int:
        return self.values.get(attribute, default)


class Refused(Exception):
    """A status other than success."""


def _require(condition: object, status: int = INVALID_VALUE) -> None:
    if not condition:
        raise Refused(status)


def gelu(x: Any) -> Any:
    """The tanh form, which the library has."""
    return x / 2 * (1 + np.tanh(np.sqrt(2 / np.pi) * (x + 0.044715 * x**3)))


def gelu_slope(x: Any) -> Any:
    """Its derivative."""
    factor = np.sqrt(2 / np.pi)
    tanh = np.tanh(factor * (x + 0.044715 * x**3))
    return (1 + tanh) / 2 + x / 2 * (1 - tanh**2) * factor * (1 + 3 * 0.044715 * x**2)


class Function:
    """A function of the library as ctypes shows it: arguments are converted as declared."""

    def __init__(self, work: Callable[..., int | None]) -> None:
        self._work = work
        self.argtypes: tuple[Any, ...] = ()
        self.restype: Any = ctypes.c_int

    def __call__(self, *args: Any) -> Any:
        assert len(args) == len(self.argtypes), f"{self._work.__name__}: {len(args)} arguments"
        for kind, arg in zip(self.argtypes, args, strict=True):
            kind.from_param(arg) if kind is ctypes.c_void_p else kind(arg)
        try:
            return self._work(*args) or SUCCESS
        except Refused as refused:
            return refused.args[0]
        except CUBLASError:
            return NOT_SUPPORTED


class Library:
    """The shared library."""

    relu_keeps_nan = True  # the documentation does not say

    def __init__(self) -> None:
        self._made: dict[int, Made] = {}
        self._numbers = count(0x5000, 16)
        for name in (
            *("Create", "GetVersion", "GetStatusName", "Matmul", "MatmulAlgoGetHeuristic"),
            *("MatmulDescCreate", "MatrixLayoutCreate", "MatmulPreferenceCreate"),
        ):
            setattr(self, f"cublasLt{name}", Function(getattr(self, f"_{name}")))
        for name in ("MatmulDesc", "MatrixLayout", "MatmulPreference"):
            setattr(self, f"cublasLt{name}SetAttribute", Function(self._set))
            setattr(self, f"cublasLt{name}Destroy", Function(self._destroy))

    def _keep(self, out: Any, made: Made) -> None:
        number = next(self._numbers)
        self._made[number] = made
        out._obj.value = number

    def _Create(self, out: Any) -> None:
        _require(device.gpu(), NOT_INITIALIZED)
        out._obj.value = 1 + device.current_device()

    def _GetVersion(self) -> int:
        return 120800

    def _GetStatusName(self, status: int) -> bytes:
        return f"CUBLAS_STATUS {status}".encode()

    def _MatmulDescCreate(self, out: Any, compute: int, scale: int) -> None:
        _require((compute == COMPUTE_64F) == (scale == 1))
        self._keep(out, Made(DESCRIPTOR, {0: compute, 1: scale, 7: 1}))

    def _MatrixLayoutCreate(self, out: Any, kind: int, rows: int, cols: int, ld: int) -> None:
        self._keep(out, Made(LAYOUT, {0: kind, 2: rows, 3: cols, 4: ld}))

    def _MatmulPreferenceCreate(self, out: Any) -> None:
        self._keep(out, Made(PREFERENCE, dict.fromkeys((5, 6, 7, 8), 256) | {3: 7}))

    def _set(self, target: int, attribute: int, value: Any, size: int) -> None:
        made = self._made[target]
        _require(made.sizes.get(attribute) == size == ctypes.sizeof(value._obj))
        made.values[attribute] = value._obj.value

    def _destroy(self, target: int) -> None:
        self._made.pop(target, None)

    def _MatmulAlgoGetHeuristic(
        self, handle: int, product: int, a: int, b: int, c: int, d: int, preference: int,
        wanted: int, results: Any, found: Any,
    ) -> None:  # fmt: skip
        _require(handle == 1 + device.current_device(), NOT_INITIALIZED)
        _require(wanted == 1)
        limits = self._made[preference]
        problem = _Problem(self._made[product], *(self._made[each] for each in (a, b, d)))
        problem.check()
        half = problem.kinds[2] in (HALF, BFLOAT)
        _require(not half or limits.get(3) == 2, NOT_SUPPORTED)  # would join sums in 16 bits
        alignment = min(limits.get(each) for each in (5, 6, 7, 8))
        is_fast = alignment >= 16 and problem.is_aligned()
        chosen["tensor" if is_fast else "plain"] += 1
        result = results._obj
        result.algo[0], result.algo[1] = hash(problem.key) & (1 << 62) - 1, alignment
        result.workspaceSize, result.state = min(4 << 20, limits.get(1)), SUCCESS
        found._obj.value = 1

    def _Matmul(
        self, handle: int, product: int, alpha: int, a: int, a_layout: int, b: int, b_layout: int,
        beta: int, c: int, c_layout: int, d: int, d_layout: int, algorithm: int, space: int,
        size: int, stream: int,
    ) -> None:  # fmt: skip
        _require(handle == 1 + device.current_device(), NOT_INITIALIZED)
        layouts = (self._made[each] for each in (a_layout, b_layout, d_layout))
        problem = _Problem(self._made[product], *layouts)
        problem.check()
        key, alignment = (ctypes.c_uint64 * 2).from_address(algorithm)
        _require(key == hash(problem.key) & (1 << 62) - 1)
        _require(all(address and address % alignment == 0 for address in (a, b, c, d)))
        _require(c_layout == d_layout and space and space % 256 == 0 and size >= 4 << 20)
        counters.products += 1
        device.submit(
            problem.work(_number(alpha, problem), _number(beta, problem), a, b, c, d), stream
        )


def _number(address: int, problem: _Problem) -> float:
    kind = ctypes.c_double if problem.exact == np.float64 else ctypes.c_float
    return float(kind.from_address(address).value)


class Bits:
    """Where a ReLU let numbers through: a bit for each, in columns of `distance` bits.

    The order of bits is the library's own: here the last one comes first.
    """

    def __init__(self, address: int, rows: int, cols: int, distance: int) -> None:
        memory = (ctypes.c_uint8 * (cols * distance // 8)).from_address(address)
        self._rows, self._bytes = rows, np.frombuffer(memory, np.uint8).reshape(cols, -1)

    def write(self, passed: Any) -> None:
        """Keep a matrix (rows, cols) of truth values; bits behind its rows are set."""
        whole = np.ones((self._bytes.shape[0], self._bytes.shape[1] * 8), bool)
        whole[:, : self._rows] = passed.T
        self._bytes[...] = np.packbits(whole, axis=1)[:, ::-1]

    def read(self) -> Any:
        """The matrix."""
        return np.unpackbits(self._bytes[:, ::-1], axis=1)[:, : self._rows].T.astype(bool)


class _Problem:
    """A product of given descriptors: D = alpha * op(A) @ op(B) + beta * C, by columns."""

    def __init__(self, product: Made, a: Made, b: Made, d: Made) -> None:
        self.product, self.layouts = product, (a, b, d)
        self.kinds = [layout.get(0) for layout in self.layouts]
        self.epilogue = product.get(7)
        self.exact = np.float64 if product.get(0) == COMPUTE_64F else np.float32
        pointers = {8, 11}
        self.key = (
            *sorted((k, v) for k, v in product.values.items() if k not in pointers),
            *(tuple(sorted(layout.values.items())) for layout in self.layouts),
        )

    def is_aligned(self) -> bool:
        """Whether all columns begin on 16 bytes, where elements are small enough to matter."""
        distances = [layout.get(4) * TYPES[layout.get(0)].itemsize for layout in self.layouts]
        return self.kinds[0] in (HALF, BFLOAT, FLOAT) and not any(d % 16 for d in distances)

    def check(self) -> None:
        """Refuse what does not fit together."""
        check_types(self.product.get(0), *self.kinds)
        a, b, d = self.layouts
        (m, k), (k2, n) = (
            (layout.get(2), layout.get(3))[:: -1 if self.product.get(how) else 1]
            for layout, how in ((a, 3), (b, 4))
        )
        _require((m, n) == (d.get(2), d.get(3)) and k == k2 and m and n and k)
        _require(all(layout.get(4) >= layout.get(2) for layout in self.layouts))
        self._check_stack()
        _require(self.epilogue in EPILOGUES)
        assert k > 1 or not self.epilogue & (DRELU | DGELU | SUMS_OF_A), "illegal memory access"
        if self.epilogue != 1:
            _require(self.exact == np.float32, NOT_SUPPORTED)
            _require(not self._has_vector() or self.product.get(8))
        if self.epilogue & AUX:
            unit = 128 if self.epilogue & (RELU | DRELU) else 8
            distance = self.product.get(12)
            _require(distance >= m and distance % unit == 0, NOT_SUPPORTED)
            _require(self.product.get(11) and self.product.get(11) % 16 == 0)

    def _check_stack(self) -> None:
        """All have as many matrices, and results do not overlap."""
        counts = {layout.get(5, 1) for layout in self.layouts}
        _require(len(counts) == 1)
        _require(max(counts) <= MAX_IN_STACK, NOT_SUPPORTED)
        _require(max(counts) == 1 or (self.layouts[2].get(6) and self.epilogue == 1))

    def _has_vector(self) -> bool:
        return bool(self.epilogue & (BIAS | SUMS_OF_RESULT | SUMS_OF_A | SUMS_OF_B))

    def _matrix(self, layout: Made, address: int) -> Any:
        form = [layout.get(each) for each in (0, 2, 3, 4)]
        count = layout.get(5, 1)
        return (
            column_major(address, *form)
            if count == 1
            else stack(address, *form, count, layout.get(6))
        )

    def work(self, alpha: float, beta: float, a: int, b: int, c: int, d: int) -> Callable[[], None]:
        """What the device does later: addresses are read now, memory then."""
        left, right, out = (
            self._matrix(layout, address)
            for layout, address in zip(self.layouts, (a, b, d), strict=True)
        )
        transposed = self.product.get(3), self.product.get(4)
        extra = self._extra(out)
        addend = self._matrix(self.layouts[2], c)

        def run() -> None:
            x, y = (
                (matrix.swapaxes(-1, -2) if turn else matrix).astype(self.exact)
                for matrix, turn in zip((left, right), transposed, strict=True)
            )
            sums = alpha * (x @ y)
            if beta:
                sums += beta * addend.astype(self.exact)
            out[...] = self._finish(sums, x, y, *extra)

        return run

    def _extra(self, out: Any) -> tuple[Any, Any]:
        """The vector and the matrix of the epilogue."""
        vector = matrix = None
        kind = self.kinds[2]
        if self._has_vector():
            length = out.shape[1] if self.epilogue & SUMS_OF_B else out.shape[0]
            vector = column_major(self.product.get(8), kind, length, 1, length)
        if self.epilogue & AUX:
            (rows, cols), distance, address = out.shape, self.product.get(12), self.product.get(11)
            if self.epilogue & (RELU | DRELU):
                matrix = Bits(address, rows, cols, distance)
            else:
                matrix = column_major(address, kind, rows, cols, distance)
        return vector, matrix

    def _finish(self, sums: Any, x: Any, y: Any, vector: Any, matrix: Any) -> Any:
        epilogue = self.epilogue
        if epilogue & SUMS_OF_A:
            vector[...] = x.sum(axis=1, keepdims=True)
        if epilogue & SUMS_OF_B:
            vector[...] = y.sum(axis=0)[:, None]
        if epilogue & BIAS:
            sums = sums + vector.astype(self.exact)
        if epilogue & GELU:
            if epilogue & AUX:
                matrix[...] = sums
            return gelu(sums)
        if epilogue & RELU:
            if epilogue & AUX:
                matrix.write(sums > 0)
            return np.maximum(sums, 0) if Library.relu_keeps_nan else np.fmax(sums, 0)
        if epilogue & DRELU:
            sums = np.where(matrix.read(), sums, 0)
        if epilogue & DGELU:
            sums = sums * gelu_slope(matrix.astype(self.exact))
        if epilogue & SUMS_OF_RESULT:
            vector[...] = sums.sum(axis=1, keepdims=True)
        return sums
