"""Checks the arguments of a kernel by its line of the table, and takes the pointers that C needs.

A kernel gets addresses and trusts them: an array of another dtype, a view with gaps or one that is
too short would be wrong numbers or a crash. So every call is checked: by `kernels/python/bind.c`,
in
about 20 ns an array, or where that could not be built by the Python code here, which also says what
is wrong.
"""

from __future__ import annotations

import math
import re
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np

from mpidl.backend.contract.basic import accumulator
from mpidl.backend.kernels import structs
from mpidl.errors import BackendError

SCALARS = ("size", "number", "double", "code")
_ARGUMENT = re.compile(r"(\w+):(\w+)(\?)?(?:\(([\w.*]+)\))?")

PLAIN, C, CUDA = "plain", "c", "cuda"
EVERYWHERE = (PLAIN, C, CUDA)


@dataclass(frozen=True)
class Argument:
    """An argument of a kernel.

    Attributes:
        name: The same in all backends.
        kind: See the module.
        optional: Whether it may be None.
        factors: Names of sizes, and numbers, whose product is the number of elements; None
            where it is not checked.
    """

    name: str
    kind: str
    optional: bool
    factors: tuple[str | int, ...] | None

    @property
    def is_struct(self) -> bool:
        """Whether it is a record of sizes."""
        return self.kind in structs()

    @property
    def is_array(self) -> bool:
        """Whether memory is passed, and not a number."""
        return self.kind not in SCALARS and not self.is_struct


@dataclass(frozen=True)
class Cover:
    """How a grid of CUDA threads covers the work.

    Attributes:
        shape: "each": a grid-stride loop over all elements; "warps": one warp an item; "groups":
            one block for some of the items of the last size; "blocks": one block an item; "packs":
            a loop over elements, 16 bytes at a time, several for each thread; "strips": one block
            for 512 bytes of columns in each strip of rows of each segment; "columns": one block for
            32 columns; "rows": a warp a row, or a block where a row is long.
        sizes: Names of the arguments whose product is the number of elements or items; of
            "strips": the columns, the strips and then the segments.
        items: For "groups": how many items a block has; for "rows": how many times 16
            bytes a thread keeps of a row.
    """

    shape: str
    sizes: tuple[str, ...]
    items: int = 8


def each(*sizes: str) -> Cover:
    """A grid-stride loop over the product of `sizes`."""
    return Cover("each", sizes)


def warps(*sizes: str) -> Cover:
    """One warp an item."""
    return Cover("warps", sizes)


def groups(*sizes: str, items: int = 8) -> Cover:
    """One block for `items` items of the last size."""
    return Cover("groups", sizes, items)


def blocks(*sizes: str) -> Cover:
    """One block an item."""
    return Cover("blocks", sizes)


def packs(*sizes: str) -> Cover:
    """A loop over the product of `sizes`, several times 16 bytes for each thread."""
    return Cover("packs", sizes)


def strips(*sizes: str) -> Cover:
    """Blocks for sums over rows: groups of columns, times strips of rows, times segments."""
    return Cover("strips", sizes)


def columns(cols: str) -> Cover:
    """Blocks of 32 columns, for sums over few rows."""
    return Cover("columns", (cols,))


def rows(count: str, cols: str, *, held: int = 8) -> Cover:
    """As many threads for a row as can keep it in registers, `held` times 16 bytes each."""
    return Cover("rows", (count, cols), held)


def tiles(blocks: str) -> Cover:
    """Blocks of 128 threads, as many as the argument says."""
    return Cover("tiles", (blocks,))


@dataclass(frozen=True)
class Kernel:
    """A line of the table.

    Attributes:
        family: Name of the file in `kernels/cpu`, `kernels/cuda` and of the plain module.
        signature: See the module.
        cover: How a GPU covers the work; None where there is no CUDA kernel.
        passes: Kernels that together do the same on a GPU, with arguments of the same names.
        constants: Sizes that a CUDA kernel is compiled for, by the names of its macros.
    """

    family: str
    signature: str
    cover: Cover | None
    backends: tuple[str, ...] = EVERYWHERE
    passes: tuple[str, ...] = ()
    constants: tuple[tuple[str, str], ...] = ()

    @cached_property
    def arguments(self) -> tuple[Argument, ...]:
        """The signature, parsed."""
        found = []
        for text in self.signature.split():
            match = _ARGUMENT.fullmatch(text)
            if match is None:
                raise ValueError(f"cannot parse {text!r} of {self.signature!r}")
            name, kind, optional, size = match.groups()
            factors = None if size is None else tuple(_factor(text) for text in size.split("*"))
            found.append(Argument(name, kind, bool(optional), factors))
        return tuple(found)

    @cached_property
    def position(self) -> dict[str, int]:
        """Where each argument stands."""
        return {argument.name: index for index, argument in enumerate(self.arguments)}

    @cached_property
    def struct_position(self) -> int | None:
        """Where the record of sizes stands; a kernel has one at most."""
        return next((i for i, a in enumerate(self.arguments) if a.is_struct), None)

    def size(self, name: str, args: tuple[Any, ...]) -> int:
        """The size `name`, which may be a field `argument.field`, among the arguments of a call."""
        argument, _, field = name.partition(".")
        value = args[self.position[argument]]
        return int(value[field] if field else value)

    def defines(self, args: tuple[Any, ...]) -> tuple[str, ...]:
        """Options of the compiler for the constants of a call."""
        return tuple(f"-D{macro}={self.size(size, args)}" for macro, size in self.constants)

    @cached_property
    def real_position(self) -> int | None:
        """Where the array stands whose dtype selects the compiled kernel; None: always float32."""
        reals = (i for i, a in enumerate(self.arguments) if a.kind in ("real", "view"))
        return next(reals, None)


def _factor(text: str) -> str | int:
    return int(text) if text.isdigit() else text


try:
    from mpidl._kernels.bind import pointers as _pointers
except ImportError:  # built without Python.h
    _pointers = None

# Flags and codes of bind.c
_OPTIONAL, _SIZED, _STRIDED = 1, 2, 4
_FIELD, _NUMBER, _RECORD, _OTHER, _PLAIN = 64, 128, 253, 254, 255
_COPY = "copy it with array.copy()"


class Binder:
    """Checks and binds the arguments of one kernel for one dtype.

    Args:
        name: The kernel.
        kernel: Its line of the table.
        real: The dtype that it is compiled for.
    """

    def __init__(self, name: str, kernel: Kernel, real: np.dtype[Any]) -> None:
        self.name = name
        self.kernel = kernel
        self.types = [_dtype(argument, real) for argument in kernel.arguments]
        record = 255 if kernel.struct_position is None else kernel.struct_position
        entries = (
            byte
            for argument, dtype in zip(kernel.arguments, self.types, strict=True)
            for byte in self._encode(argument, dtype)
        )
        self._program = bytes([record, *entries])

    def _encode(self, argument: Argument, dtype: np.dtype[Any] | None) -> list[int]:
        """An entry of a program of bind.c."""
        if argument.is_struct:
            return [_RECORD, 0, 1, len(structs()[argument.kind].names or ())]
        if dtype is None:
            return [_PLAIN, 0, 0]
        flags = _OPTIONAL * argument.optional
        flags |= _SIZED * (argument.factors is not None)
        flags |= _STRIDED * (argument.kind == "view")
        factors = [self._encode_factor(factor) for factor in argument.factors or ()]
        # bfloat16 has a number beyond a byte: left to `check`
        return [min(dtype.num, _OTHER), flags, len(factors), *factors]

    def _encode_factor(self, factor: str | int) -> int:
        if isinstance(factor, int):
            return _NUMBER + factor
        name, _, field = factor.partition(".")
        position = self.kernel.position[name]
        if not field:
            return position
        names = structs()[self.kernel.arguments[position].kind].names or ()
        return _FIELD + names.index(field)

    def pointers(self, args: tuple[Any, ...]) -> tuple[Any, ...]:
        """`args` with the address of its memory for each array.

        Raises:
            BackendError: An argument does not fit the table.
        """
        if _pointers is not None:
            bound: tuple[Any, ...] | None = _pointers(self._program, args)
            if bound is not None:
                return bound
        self.check(args)
        return tuple(arg.ctypes.data if isinstance(arg, np.ndarray) else arg for arg in args)

    def check(self, args: tuple[Any, ...]) -> None:
        """Raise BackendError naming the first argument that does not fit; for either backend."""
        if len(args) != len(self.types):
            raise self._error(f"takes {len(self.types)} arguments, got {len(args)}", "")
        record = self.kernel.struct_position
        if record is not None:  # first: the sizes of arrays are read from it
            self._check_record(self.kernel.arguments[record], args[record])
        for argument, dtype, arg in zip(self.kernel.arguments, self.types, args, strict=True):
            if dtype is not None and not (arg is None and argument.optional):
                self._check_array(argument, dtype, arg)
                self._check_size(argument, arg, args)

    def _check_record(self, argument: Argument, arg: Any) -> None:
        if not isinstance(arg, np.ndarray) or arg.dtype != structs()[argument.kind] or arg.ndim:
            raise self._error(
                f"takes a {argument.kind} as {argument.name!r}, got {type(arg).__name__}",
                "pass the record of a geometry",
            )

    def _check_array(self, argument: Argument, dtype: np.dtype[Any], arg: Any) -> None:
        name = argument.name
        if not hasattr(arg, "dtype") or not hasattr(arg, "flags"):
            raise self._error(
                f"takes an array as {name!r}, got {type(arg).__name__}", "pass an array"
            )
        if arg.dtype != dtype:
            remedy = "all arrays of a model have its dtype: convert with array.astype(...)"
            raise self._error(f"takes {dtype} as {name!r}, got {arg.dtype}", remedy)
        if not getattr(arg.flags, "aligned", True):  # CuPy's always are
            raise self._error(
                f"takes an aligned array as {name!r}, got a field of records or odd bytes", _COPY
            )
        if argument.kind != "view" and not arg.flags.c_contiguous:
            raise self._error(
                f"takes a C-contiguous array as {name!r}, got one of shape {arg.shape}, "
                f"strides {arg.strides}",
                _COPY,
            )

    def _check_size(self, argument: Argument, arg: Any, args: tuple[Any, ...]) -> None:
        if argument.factors is None:
            return
        count = math.prod(
            factor if isinstance(factor, int) else self.kernel.size(factor, args)
            for factor in argument.factors
        )
        if arg.size != count:
            names = " x ".join(str(factor) for factor in argument.factors)
            raise self._error(
                f"takes {count} elements ({names}) as {argument.name!r}, "
                f"got {arg.size} of shape {arg.shape}",
                "check the shapes that go into the operation",
            )

    def _error(self, what: str, remedy: str) -> BackendError:
        return BackendError(f"the kernel {what}", where=f"kernel {self.name}", remedy=remedy)


def _dtype(argument: Argument, real: np.dtype[Any]) -> np.dtype[Any] | None:
    """The dtype that an argument must have; None for numbers and records."""
    if not argument.is_array:
        return None
    if argument.kind in ("real", "view"):
        return real
    return accumulator(real) if argument.kind == "acc" else np.dtype(argument.kind)
