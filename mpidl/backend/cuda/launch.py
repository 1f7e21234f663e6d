"""Launches the kernels of kernels/cuda by their lines of the table."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from functools import cached_property
from operator import attrgetter, itemgetter
from typing import Any, NamedTuple

import cupy as cp
import ml_dtypes
import numpy as np

from mpidl.backend import kernels
from mpidl.backend.contract.basic import accumulator
from mpidl.backend.signature import Argument, Binder, Cover, Kernel
from mpidl.backend.table import KERNELS, TICKETS
from mpidl.errors import BackendError

BLOCK = 256
MAX_BLOCKS = 65535
EACH, MOST = 32, 2112  # elements of a thread, and blocks, where threads take several packs
FEW = 264  # rows: up to here each has a block of its own
TALL = 512  # threads of a block that adds up strips, as in strips.cuh
REAL = {
    np.dtype(np.float32): "float",
    np.dtype(np.float64): "double",
    np.dtype(np.float16): "f16",
    np.dtype(ml_dtypes.bfloat16): "bf16",
}
_FLOAT32 = np.dtype(np.float32)
_WHOLE: dict[str, Any] = {"size": np.int64, "code": np.int32}
_FLOATING = ("number", "double")
LARGE = 1 << 30  # elements of an array, from which on its indices take 64 bits
KEPT = 1024  # prepared launches of a kernel
# What a check of an array looks at. CuPy keeps the answer about its layout in a private attribute,
# which host arrays have not; the public ones take three times as long.
_PUBLIC = ("shape", "strides", "device")
_KIND = attrgetter(
    "dtype", "size", *(("_c_contiguous",) if hasattr(cp.ndarray, "_c_contiguous") else _PUBLIC)
)


class KernelLauncher:
    """Compiles kernels at first use, checks and converts their arguments, and starts them."""

    def __init__(self) -> None:
        self._callers: dict[str, _Caller] = {}
        self._functions: dict[Any, Any] = {}
        self._modules: dict[Any, Any] = {}

    @cached_property
    def tickets(self) -> Any:
        """Counters that are 0 between kernels, which are launched in one order of time."""
        return cp.zeros(TICKETS, np.uint32)

    def __call__(self, name: str, *args: Any) -> None:
        """Launch kernel `name` with its arguments in the order of the table."""
        caller = self._callers.get(name)
        if caller is None:
            caller = self._callers[name] = _Caller(name, KERNELS[name], self.function)
        for part, positions in caller.passes:
            self(part, *[args[position] for position in positions])
        if not caller.passes:
            caller(args)

    def check(self, name: str, args: tuple[Any, ...]) -> None:
        """Raise BackendError where an argument does not fit the table."""
        position = KERNELS[name].real_position
        dtype = _FLOAT32 if position is None else getattr(args[position], "dtype", _FLOAT32)
        Binder(name, KERNELS[name], dtype).check(args)

    def function(self, name: str, dtype: np.dtype[Any], *defines: str) -> Any:
        """The compiled kernel `name`.

        Args:
            name: A key of the table.
            dtype: Data type of its elements.
            defines: Further options of the compiler.
        """
        found = self._functions.get((name, dtype, defines))
        if found is None:
            module = self._module(name, dtype, defines)
            found = self._functions[name, dtype, defines] = module.get_function(name)
        return found

    def _module(self, name: str, dtype: np.dtype[Any], defines: tuple[str, ...]) -> Any:
        if dtype not in REAL:
            known = ", ".join(str(known) for known in REAL)
            raise BackendError(
                f"no CUDA kernels for dtype {dtype}", where=name, remedy=f"use one of {known}"
            )
        family = KERNELS[name].family
        key = (family, dtype, defines)
        if key not in self._modules:
            types = f"-DREAL={REAL[dtype]}", f"-DACC={REAL[accumulator(dtype)]}"
            options = ("--std=c++17", *types, *defines)
            self._modules[key] = cp.RawModule(code=kernels.cuda_source(family), options=options)
        return self._modules[key]


class _Prepared(NamedTuple):
    """A checked launch: what stays the same while sizes, dtypes and layouts do.

    Attributes:
        function: The compiled kernel.
        grid: Blocks; with a 0 where there is nothing to do.
        block: Threads.
        fixed: Position and packed value of each argument that is part of the key.
        number: The type in which numbers of the kernel's precision are passed.
    """

    function: Any
    grid: tuple[int, ...]
    block: tuple[int, ...]
    fixed: tuple[tuple[int, Any], ...]
    number: Any


class _Caller:
    """Starts one kernel: arguments of a kind that was checked before go the short way.

    Args:
        name: The kernel.
        kernel: Its line of the table.
        function: Gives the compiled kernel.
    """

    def __init__(self, name: str, kernel: Kernel, function: Callable[..., Any]) -> None:
        self.passes = [
            (part, [kernel.position[argument.name] for argument in KERNELS[part].arguments])
            for part in kernel.passes
        ]
        self._name, self._kernel, self._function = name, kernel, function
        self._defines = kernel.defines
        self._binders: dict[np.dtype[Any], Binder] = {}
        self._prepared: dict[Any, _Prepared] = {}
        self._record = kernel.struct_position
        arguments = list(enumerate(kernel.arguments))
        self._arrays = [i for i, argument in arguments if argument.is_array]
        self._pick_arrays = _picker(self._arrays)
        self._optional = any(argument.optional for argument in kernel.arguments)
        self._pick_sizes = _picker([i for i, a in arguments if a.kind in _WHOLE])
        self._numbers = [(i, a.kind == "double") for i, a in arguments if a.kind in _FLOATING]

    def __call__(self, args: tuple[Any, ...]) -> None:
        try:
            prepared = self._prepared[self._key(args)]
        except (KeyError, AttributeError, TypeError, IndexError):  # new, or something wrong
            prepared = self._prepare(args)
        function, grid, block, fixed, number = prepared
        if not all(grid):
            return
        passed = list(args)
        for position, value in fixed:
            passed[position] = value
        for position, is_double in self._numbers:
            passed[position] = np.float64(args[position]) if is_double else number(args[position])
        function(grid, block, tuple(passed))

    def _key(self, args: tuple[Any, ...]) -> tuple[Any, ...]:
        """All that `Binder.check` looks at."""
        arrays = self._pick_arrays(args)
        if self._optional:
            kinds = tuple(None if array is None else _KIND(array) for array in arrays)
        else:
            kinds = tuple(map(_KIND, arrays))
        record = self._record
        known = None if record is None else args[record].tobytes()
        return len(args), known, self._pick_sizes(args), kinds

    def _prepare(self, args: tuple[Any, ...]) -> _Prepared:
        position = self._kernel.real_position
        dtype = _FLOAT32 if position is None else getattr(args[position], "dtype", _FLOAT32)
        binder = self._binders.get(dtype)
        if binder is None:
            binder = self._binders[dtype] = Binder(self._name, self._kernel, dtype)
        binder.check(args)
        self._check_place(args)
        grid, block = cover(self._kernel, args)
        largest = max(_extent(args[i]) for i in self._arrays if args[i] is not None)
        defines = "-DIDX=int" if largest < LARGE else "-DIDX=i64", *self._defines(args)
        function = self._function(self._name, dtype, *defines) if all(grid) else None
        fixed = tuple(_fix(self._kernel.arguments, args))
        prepared = _Prepared(function, grid, block, fixed, accumulator(dtype).type)
        if len(self._prepared) >= KEPT:
            self._prepared.clear()
        self._prepared[self._key(args)] = prepared
        return prepared

    def _check_place(self, args: tuple[Any, ...]) -> None:
        """CuPy would pass a host array of one element as its value."""
        for position in self._arrays:
            if isinstance(args[position], np.ndarray):
                raise BackendError(
                    "the kernel takes an array on the GPU as "
                    f"{self._kernel.arguments[position].name!r}, got one in host memory",
                    where=f"kernel {self._name}",
                    remedy="copy it with ops.to_device(...)",
                )


def _extent(array: Any) -> int:
    """Elements from the first to the last one of an array, with those between that a view skips."""
    steps = zip(array.shape, array.strides, strict=True)
    return int(sum((size - 1) * stride for size, stride in steps) // array.itemsize + 1)


def _picker(positions: list[int]) -> Callable[[tuple[Any, ...]], tuple[Any, ...]]:
    """Takes the arguments at some positions, as a tuple."""
    if len(positions) > 1:
        return itemgetter(*positions)
    return lambda args: tuple(args[position] for position in positions)


def _fix(arguments: tuple[Argument, ...], args: tuple[Any, ...]) -> Iterator[tuple[int, Any]]:
    """Position and value, as CuPy passes it, of null pointers, records, sizes and codes."""
    for position, (argument, arg) in enumerate(zip(arguments, args, strict=True)):
        if arg is None:
            yield position, np.uint64(0)
        elif argument.is_struct:
            yield position, arg.copy()  # an array without axes: all versions pass it by value
        elif argument.kind in _WHOLE:
            yield position, _WHOLE[argument.kind](arg)


def cover(kernel: Kernel, args: tuple[Any, ...]) -> tuple[tuple[int, ...], tuple[int, ...]]:
    """Grid and block of a launch; a grid of 0 where there is nothing to do."""
    assert kernel.cover is not None, "the table has no CUDA kernel of this name"
    shape = kernel.cover.shape
    sizes = [kernel.size(name, args) for name in kernel.cover.sizes]
    count = math.prod(sizes)
    if shape == "each":
        return (min(-(-count // BLOCK), MAX_BLOCKS),), (BLOCK,)
    if shape == "tiles":
        return (min(count, MAX_BLOCKS),), (128,)
    if shape == "blocks":
        return (min(count, MAX_BLOCKS),), (BLOCK,)
    if shape == "warps":
        return (min(-(-count // 8), MAX_BLOCKS),), (32, 8)
    if shape == "groups":
        return (math.prod(sizes[:-1]) * -(-sizes[-1] // kernel.cover.items),), (32, 8)
    if shape == "packs":
        return (min(-(-count // (BLOCK * EACH)), MOST),), (BLOCK,)
    if shape == "strips":
        return (-(-sizes[0] * _itemsize(kernel, args) // (32 * 16)) * math.prod(sizes[1:]),), (
            BLOCK,
        )
    if shape == "rows":
        return _cover_rows(sizes[0], sizes[1], _itemsize(kernel, args), kernel.cover)
    return (-(-sizes[0] // 32),), (TALL,)


def _itemsize(kernel: Kernel, args: tuple[Any, ...]) -> int:
    """Bytes of an element of the arrays that the kernel is compiled for."""
    return int(args[kernel.real_position or 0].dtype.itemsize)


def _cover_rows(
    rows: int, cols: int, itemsize: int, cover: Cover
) -> tuple[tuple[int, ...], tuple[int, ...]]:
    threads = 32
    while threads < BLOCK and cols * itemsize > 16 * cover.items * threads:
        threads *= 2
    side = 1 if threads > 32 else max(min(rows // FEW, 8), 1)
    return (min(-(-rows // side), MAX_BLOCKS),), (threads, side)
