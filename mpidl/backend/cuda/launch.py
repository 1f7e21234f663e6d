"""Compiles and launches the CUDA kernels in kernels/cuda, using their signatures in `KERNELS`."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from functools import cache, cached_property
from operator import attrgetter, itemgetter
from typing import Any, NamedTuple

import cupy as cp
import ml_dtypes
import numpy as np

from mpidl.backend import kernels
from mpidl.backend.contract.basic import accumulator
from mpidl.backend.cuda.faults import IndexFaults
from mpidl.backend.signature import Argument, Binder, Cover, Kernel
from mpidl.backend.table import KERNELS, TICKETS
from mpidl.errors import BackendError

BLOCK = 256
MAX_BLOCKS = 65535
THREAD_ELEMENTS = 32  # of a "packs" launch
PACK_BLOCKS_PER_SM = 16  # maximum of a "packs" launch
STRIP_THREADS = 512  # per block that sums strips: MAX_THREADS in strips.cuh
REAL = {
    np.dtype(np.float32): "float",
    np.dtype(np.float64): "double",
    np.dtype(np.float16): "f16",
    np.dtype(ml_dtypes.bfloat16): "bf16",
}
_INTEGERS: dict[str, Any] = {"size": np.int64, "code": np.int32}
_FLOATING = ("number", "double")
LARGE = 1 << 30  # arrays with at least this many elements use 64-bit indices
KEPT = 1024  # maximum number of cached launch configurations per kernel
# The array attributes that the argument check depends on. CuPy's private contiguity flag is three
# times faster to read than the public attributes, and its absence identifies host arrays.
_PUBLIC = ("shape", "strides", "device")
_KIND = attrgetter(
    "dtype", "size", *(("_c_contiguous",) if hasattr(cp.ndarray, "_c_contiguous") else _PUBLIC)
)


def count_sms() -> int:
    """Return the number of streaming multiprocessors (SMs) of the current device."""
    return _count_sms(cp.cuda.runtime.getDevice())


@cache
def _count_sms(device: int) -> int:
    return int(cp.cuda.runtime.getDeviceProperties(device)["multiProcessorCount"])


class KernelLauncher:
    """Compiles kernels on first use, checks and converts their arguments, and launches them.

    Args:
        long_indices: Use 64-bit indices for all arrays, not only for very large ones.

    Attributes:
        require: Called before a family is compiled; see `KernelGate.require`.
    """

    def __init__(self, *, long_indices: bool = False) -> None:
        self.require: Callable[..., None] | None = None
        self._long_indices = long_indices
        self.faults = IndexFaults()
        self._callers: dict[str, _Caller] = {}
        self._functions: dict[Any, Any] = {}
        self._modules: dict[Any, Any] = {}

    @cached_property
    def tickets(self) -> Any:
        """Device counters with which a kernel counts its thread blocks.

        The counters are 0 between launches, so kernels that use them must not run concurrently.
        """
        return cp.zeros(TICKETS, np.uint32)

    def __call__(self, name: str, *args: Any) -> None:
        """Launch kernel `name` with `args` in the order of its signature in `KERNELS`."""
        caller = self._callers.get(name)
        if caller is None:
            caller = self._callers[name] = _Caller(
                name, self.function, self._long_indices, self.faults
            )
        for part, positions in caller.passes:
            self(part, *[args[position] for position in positions])
        if not caller.passes:
            caller(args)

    def check(self, name: str, args: tuple[Any, ...]) -> None:
        """Raise BackendError if an argument does not match the kernel's signature."""
        Binder(name, KERNELS[name], KERNELS[name].dtype_of(args)).check(args)

    def function(self, name: str, dtype: np.dtype[Any], *defines: str) -> Any:
        """Return kernel `name`, compiled for `dtype` with the extra compiler options `defines`."""
        compiled = self._functions.get((name, dtype, defines))
        if compiled is None:
            module = self._module(name, dtype, defines)
            compiled = self._functions[name, dtype, defines] = module.get_function(name)
        return compiled

    def _module(self, name: str, dtype: np.dtype[Any], defines: tuple[str, ...]) -> Any:
        if dtype not in REAL:
            known = ", ".join(str(known) for known in REAL)
            raise BackendError(
                f"no CUDA kernels for dtype {dtype}", where=name, remedy=f"use one of {known}"
            )
        family = KERNELS[name].family
        key = (family, dtype, defines)
        if key not in self._modules:
            if self.require is not None:
                is_long = "-DIDX=i64" in defines
                self.require([family], dtype, long_indices=is_long, is_launching=True)
            types = f"-DREAL={REAL[dtype]}", f"-DACC={REAL[accumulator(dtype)]}"
            options = ("--std=c++17", *types, *defines)
            self._modules[key] = cp.RawModule(code=kernels.cuda_source(family), options=options)
        return self._modules[key]


class _Prepared(NamedTuple):
    """A validated launch configuration, reusable while sizes, dtypes and layouts are unchanged.

    Attributes:
        function: The compiled kernel.
        grid: Grid dimensions. Contains a 0 if there is no work.
        block: Block dimensions.
        fixed: Position and converted value of each scalar or struct that is part of the cache key.
        number: NumPy scalar type of the arguments of kind "number".
        bounds: The further arguments of a kernel with `Kernel.indexes`.
    """

    function: Any
    grid: tuple[int, ...]
    block: tuple[int, ...]
    fixed: tuple[tuple[int, Any], ...]
    number: Any
    bounds: tuple[np.int64, ...]


class _Caller:
    """Launches one kernel, skipping validation if equivalent arguments were validated before.

    Args:
        function: Returns the compiled kernel; see `KernelLauncher.function`.
    """

    def __init__(
        self, name: str, function: Callable[..., Any], long_indices: bool, faults: IndexFaults
    ) -> None:
        self._faults = faults
        kernel, self._long_indices = KERNELS[name], long_indices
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
        self._pick_sizes = _picker([i for i, a in arguments if a.kind in _INTEGERS])
        self._numbers = [(i, a.kind == "double") for i, a in arguments if a.kind in _FLOATING]

    def __call__(self, args: tuple[Any, ...]) -> None:
        try:
            prepared = self._prepared[self._key(args)]
        except (KeyError, AttributeError, TypeError, IndexError):  # uncached or invalid
            prepared = self._prepare(args)
        function, grid, block, fixed, number, bounds = prepared
        if not all(grid):
            return
        passed = [*args, *bounds]
        for position, value in fixed:
            passed[position] = value
        for position, is_double in self._numbers:
            passed[position] = np.float64(args[position]) if is_double else number(args[position])
        function(grid, block, tuple(passed))

    def _key(self, args: tuple[Any, ...]) -> tuple[Any, ...]:
        """Return a cache key that covers everything `Binder.check` inspects."""
        arrays = self._pick_arrays(args)
        if self._optional:
            kinds = tuple(None if array is None else _KIND(array) for array in arrays)
        else:
            kinds = tuple(map(_KIND, arrays))
        record = self._record
        known = None if record is None else args[record].tobytes()
        return len(args), known, self._pick_sizes(args), kinds

    def _prepare(self, args: tuple[Any, ...]) -> _Prepared:
        dtype = self._kernel.dtype_of(args)
        binder = self._binders.get(dtype)
        if binder is None:
            binder = self._binders[dtype] = Binder(self._name, self._kernel, dtype)
        binder.check(args)
        self._check_place(args)
        grid, block = cover(self._kernel, args)
        largest = max(_extent(args[i]) for i in self._arrays if args[i] is not None)
        is_long = self._long_indices or largest >= LARGE
        defines = "-DIDX=i64" if is_long else "-DIDX=int", *self._defines(args)
        function = self._function(self._name, dtype, *defines) if all(grid) else None
        fixed = tuple(_fix(self._kernel.arguments, args))
        prepared = _Prepared(
            function, grid, block, fixed, accumulator(dtype).type, self._bounds(args)
        )
        if len(self._prepared) >= KEPT:
            self._prepared.clear()
        self._prepared[self._key(args)] = prepared
        return prepared

    def _bounds(self, args: tuple[Any, ...]) -> tuple[np.int64, ...]:
        kernel = self._kernel
        if not kernel.indexes:
            return ()
        position = kernel.position[kernel.indexes]
        limit = len(args[position]) if position in self._arrays else args[position]
        return np.int64(limit), np.int64(self._faults.address(kernel.family))

    def _check_place(self, args: tuple[Any, ...]) -> None:
        """Reject host arrays: CuPy would silently pass a one-element array by value."""
        for position in self._arrays:
            if isinstance(args[position], np.ndarray):
                raise BackendError(
                    "expected an array on the GPU for the argument "
                    f"{self._kernel.arguments[position].name!r}, got an array in host memory",
                    where=f"kernel {self._name}",
                    remedy="copy it with ops.to_device(...)",
                )


def _extent(array: Any) -> int:
    """Return the number of elements that an array spans in memory, including stride gaps."""
    steps = zip(array.shape, array.strides, strict=True)
    return int(sum((size - 1) * stride for size, stride in steps) // array.itemsize + 1)


def _picker(positions: list[int]) -> Callable[[tuple[Any, ...]], tuple[Any, ...]]:
    """Return a function that extracts the arguments at `positions` as a tuple."""
    if len(positions) > 1:
        return itemgetter(*positions)
    return lambda args: tuple(args[position] for position in positions)


def _fix(arguments: tuple[Argument, ...], args: tuple[Any, ...]) -> Iterator[tuple[int, Any]]:
    """Yield (position, converted value) for each None, struct or integer kernel argument."""
    for position, (argument, arg) in enumerate(zip(arguments, args, strict=True)):
        if arg is None:
            yield position, np.uint64(0)
        elif argument.is_struct:
            yield position, arg.copy()  # all CuPy versions pass a 0-d array by value
        elif argument.kind in _INTEGERS:
            yield position, _INTEGERS[argument.kind](arg)


def cover(kernel: Kernel, args: tuple[Any, ...]) -> tuple[tuple[int, ...], tuple[int, ...]]:
    """Return the grid and block dimensions of a launch. The grid is 0 if there is no work."""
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
        warps = kernel.size("warps", args) if "warps" in kernel.position else 8
        return (math.prod(sizes[:-1]) * -(-sizes[-1] // kernel.cover.items),), (32, warps)
    if shape == "packs":
        blocks = -(-count // (BLOCK * THREAD_ELEMENTS))
        return (min(blocks, PACK_BLOCKS_PER_SM * count_sms()),), (BLOCK,)
    if shape == "strips":
        column_groups = -(-sizes[0] * _itemsize(kernel, args) // (32 * 16))
        return (column_groups * math.prod(sizes[1:]),), (BLOCK,)
    if shape == "rows":
        return _cover_rows(sizes[0], sizes[1], _itemsize(kernel, args), kernel.cover)
    return (-(-sizes[0] // 32),), (STRIP_THREADS,)


def _itemsize(kernel: Kernel, args: tuple[Any, ...]) -> int:
    """Return the size in bytes of the dtype that the kernel is compiled for."""
    return int(args[kernel.real_position or 0].dtype.itemsize)


def _cover_rows(
    rows: int, cols: int, itemsize: int, cover: Cover
) -> tuple[tuple[int, ...], tuple[int, ...]]:
    threads = 32
    while threads < BLOCK and cols * itemsize > 16 * cover.items * threads:
        threads *= 2
    # Rows share a block only if each SM still gets two blocks.
    side = 1 if threads > 32 else max(min(rows // (2 * count_sms()), 8), 1)
    return (min(-(-rows // side), MAX_BLOCKS),), (threads, side)
