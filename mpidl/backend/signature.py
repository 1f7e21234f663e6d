"""Kernel signatures: the syntax of the entries in `mpidl.backend.table`, and argument checking.

An argument is written `name:kind`, or `name:kind(size)` for an array of known size. A question mark
after the kind marks an optional array, passed as a null pointer if None. The size is the number of
elements, written as a product (with *) of integers and size arguments. The kinds are:

- real: array of REAL, the dtype that the kernel is compiled for
- acc: array of the accumulation dtype: float32 if REAL is 16-bit, otherwise REAL
- view: array of REAL whose strides are given by other arguments
- int64, uint8, float64, ...: array of that dtype
- conv_geometry, pool_geometry, ...: a struct of `kernels/geometry.h`, passed by pointer in C and by
  value in CUDA. Its fields can be used as sizes: `argument.field`
- size: integer
- number: scalar of the accumulation dtype (a double in C)
- double: double-precision scalar
- code: flag or enum value of `kernels/codes.h`

Kernels receive raw addresses, so a wrong dtype, a non-contiguous view or a short array would cause
wrong results or a crash. Every call is therefore checked by `kernels/python/bind.c` (about 20 ns
per array). `Binder.check` produces the error messages, and replaces bind.c if that is not built.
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
        name: Name of the argument, the same in all backends.
        kind: One of the kinds listed in the module docstring.
        optional: Whether it may be None.
        factors: Size names and integers whose product is the number of elements, or None if the
            size is not checked.
    """

    name: str
    kind: str
    optional: bool
    factors: tuple[str | int, ...] | None

    @property
    def is_struct(self) -> bool:
        """True if the argument is a geometry struct."""
        return self.kind in structs()

    @property
    def is_array(self) -> bool:
        """True if the argument is an array, as opposed to a scalar or struct."""
        return self.kind not in SCALARS and not self.is_struct


@dataclass(frozen=True)
class Cover:
    """The launch configuration of a CUDA kernel: how its grid is derived from the arguments.

    Attributes:
        shape: Name of the launch scheme. The function of that name in this module describes the
            scheme.
        sizes: Names of the kernel arguments whose product is the number of elements or work items.
            For the scheme "strips", the arguments that give the numbers of columns, of strips (row
            ranges) and of segments.
        items: For the scheme "groups", the number of work items per thread block. For the scheme
            "rows", the number of 16-byte vectors of a row that each thread keeps in registers.
    """

    shape: str
    sizes: tuple[str, ...]
    items: int = 8


def each(*sizes: str) -> Cover:
    """Return a CUDA launch configuration for a grid-stride loop over prod(sizes) elements."""
    return Cover("each", sizes)


def warps(*sizes: str) -> Cover:
    """Return a CUDA launch configuration for prod(sizes) work items, one per warp."""
    return Cover("warps", sizes)


def groups(*sizes: str, items: int = 8) -> Cover:
    """Return a CUDA launch configuration with one thread block for every `items` work items.

    The last name in `sizes` is the argument that counts these work items.
    """
    return Cover("groups", sizes, items)


def blocks(*sizes: str) -> Cover:
    """Return a CUDA launch configuration for prod(sizes) work items, one per thread block."""
    return Cover("blocks", sizes)


def packs(*sizes: str) -> Cover:
    """Launch a loop over prod(sizes) elements, each thread handling several 16-byte vectors."""
    return Cover("packs", sizes)


def strips(*sizes: str) -> Cover:
    """Launch one thread block for each tile of a (segments, rows, cols) array.

    A tile covers one strip (a range of rows) of one segment, and is 512 bytes wide.
    """
    return Cover("strips", sizes)


def columns(cols: str) -> Cover:
    """Return a CUDA launch configuration with one block per 32 columns, to sum a few rows."""
    return Cover("columns", (cols,))


def rows(count: str, cols: str, *, held: int = 8) -> Cover:
    """Launch enough threads to keep each row in registers, `held` 16-byte vectors per thread."""
    return Cover("rows", (count, cols), held)


def tiles(blocks: str) -> Cover:
    """Launch as many 128-thread blocks as the argument named `blocks` specifies."""
    return Cover("tiles", (blocks,))


@dataclass(frozen=True)
class Kernel:
    """An entry of the kernel table.

    Attributes:
        family: Name of the source file in `kernels/cpu` and `kernels/cuda`.
        signature: The arguments, in the syntax described in the module docstring.
        cover: CUDA launch configuration, or None if there is no CUDA kernel.
        backends: The implementations that exist: "plain" (NumPy), "c" and "cuda".
        passes: The CUDA kernels that together implement this entry. They use the same argument
            names as this entry.
        constants: Pairs (macro name, argument name). The CUDA kernel is compiled with each macro
            defined as the value of that size argument.
        indexes: The size argument, or the array whose rows, the kernel's labels or ids refer to.
            The CUDA kernel then takes two more sizes: the limit of the indices, and the address at
            which it reports an invalid index.
    """

    family: str
    signature: str
    cover: Cover | None
    backends: tuple[str, ...] = EVERYWHERE
    passes: tuple[str, ...] = ()
    constants: tuple[tuple[str, str], ...] = ()
    indexes: str = ""

    @cached_property
    def arguments(self) -> tuple[Argument, ...]:
        """The parsed signature."""
        parsed = []
        for text in self.signature.split():
            match = _ARGUMENT.fullmatch(text)
            if match is None:
                raise ValueError(
                    f"invalid argument {text!r} in kernel signature {self.signature!r}"
                )
            name, kind, optional, size = match.groups()
            factors = None if size is None else tuple(_factor(text) for text in size.split("*"))
            parsed.append(Argument(name, kind, bool(optional), factors))
        return tuple(parsed)

    @cached_property
    def position(self) -> dict[str, int]:
        """The index of each argument, by name."""
        return {argument.name: index for index, argument in enumerate(self.arguments)}

    @cached_property
    def struct_position(self) -> int | None:
        """The index of the geometry struct argument, if there is one."""
        return next((i for i, a in enumerate(self.arguments) if a.is_struct), None)

    def size(self, name: str, args: tuple[Any, ...]) -> int:
        """Return the value of size argument `name` (or `argument.field`) in a call."""
        argument, _, field = name.partition(".")
        value = args[self.position[argument]]
        return int(value[field] if field else value)

    def defines(self, args: tuple[Any, ...]) -> tuple[str, ...]:
        """Return the compiler options that define `constants` for a call."""
        return tuple(f"-D{macro}={self.size(size, args)}" for macro, size in self.constants)

    @cached_property
    def real_position(self) -> int | None:
        """The index of the argument that determines the kernel's dtype; None means float32."""
        reals = (i for i, a in enumerate(self.arguments) if a.kind in ("real", "view"))
        return next(reals, None)

    def dtype_of(self, args: tuple[Any, ...]) -> np.dtype[Any]:
        """Return the dtype that the kernel must be compiled for to accept `args`."""
        position = self.real_position
        return _FLOAT32 if position is None else getattr(args[position], "dtype", _FLOAT32)


def _factor(text: str) -> str | int:
    return int(text) if text.isdigit() else text


try:
    from mpidl._kernels.bind import pointers as _pointers
except ImportError:  # built without Python.h
    _pointers = None

# Flags and codes of bind.c
_OPTIONAL, _SIZED, _STRIDED = 1, 2, 4
_FIELD, _NUMBER, _RECORD, _OTHER, _PLAIN = 64, 128, 253, 254, 255
_FLOAT32 = np.dtype(np.float32)
_COPY = "copy it with array.copy()"


class Binder:
    """Checks the arguments of one kernel for one dtype, and converts arrays to addresses.

    Args:
        name: Name of the kernel.
        kernel: Its entry in the kernel table.
        real: The dtype that the kernel is compiled for.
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
        """Encode one argument in the byte format that bind.c interprets."""
        if argument.is_struct:
            return [_RECORD, 0, 1, len(structs()[argument.kind].names or ())]
        if dtype is None:
            return [_PLAIN, 0, 0]
        flags = _OPTIONAL * argument.optional
        flags |= _SIZED * (argument.factors is not None)
        flags |= _STRIDED * (argument.kind == "view")
        factors = [self._encode_factor(factor) for factor in argument.factors or ()]
        # The type number of bfloat16 does not fit a byte, so bind.c defers to `check`.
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
        """Check `args` and return them with each array replaced by its address.

        Raises:
            BackendError: An argument does not match the signature.
        """
        if _pointers is not None:
            bound: tuple[Any, ...] | None = _pointers(self._program, args)
            if bound is not None:
                return bound
        self.check(args)
        return tuple(arg.ctypes.data if isinstance(arg, np.ndarray) else arg for arg in args)

    def check(self, args: tuple[Any, ...]) -> None:
        """Raise BackendError for the first argument that does not match the signature."""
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
                "pass the record of a geometry, a 0-d structured NumPy array of that type",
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
            raise self._error(f"takes an aligned array as {name!r}, got a misaligned view", _COPY)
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
                "check the shapes of the operation's inputs",
            )

    def _error(self, what: str, remedy: str) -> BackendError:
        return BackendError(f"the kernel {what}", where=f"kernel {self.name}", remedy=remedy)


def _dtype(argument: Argument, real: np.dtype[Any]) -> np.dtype[Any] | None:
    """Return the dtype that an argument must have, or None for scalars and structs."""
    if not argument.is_array:
        return None
    if argument.kind in ("real", "view"):
        return real
    return accumulator(real) if argument.kind == "acc" else np.dtype(argument.kind)
