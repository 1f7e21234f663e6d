"""Arrays that are only shapes, and a backend that writes down what would be launched on them.

So a step of a large model takes neither memory nor time.
"""

from __future__ import annotations

import math
import mmap
from types import SimpleNamespace
from typing import Any

import numpy as np

from mpidl.backend.cupy_ops import CupyOps
from mpidl.backend.table import KERNELS, TICKETS

# Addresses for 8 GiB, of which nothing is ever read or written
_SPACE = mmap.mmap(-1, 8 << 30, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS, mmap.PROT_READ)


class Outline(np.ndarray):
    """An array without memory of its own; what is computed with it is another."""

    @property
    def data(self) -> Any:
        return SimpleNamespace(ptr=0)

    def __array_ufunc__(
        self, ufunc: Any, method: str, *inputs: Any, out: Any = None, **how: Any
    ) -> Any:
        if out is not None:
            return out[0]
        shape = np.broadcast_shapes(*(np.shape(value) for value in inputs))
        if method == "reduce":
            axes, kept = how.get("axis"), how.get("keepdims", False)
            axes = range(len(shape)) if axes is None else np.atleast_1d(axes) % len(shape)
            shape = tuple(
                1 if i in axes else n for i, n in enumerate(shape) if kept or i not in axes
            )
        return outline(shape, how.get("dtype") or self.dtype)

    def __setitem__(self, key: Any, value: Any) -> None:
        """Nothing is held."""

    def astype(self, dtype: Any, *args: Any, **how: Any) -> Any:
        return outline(self.shape, dtype)


def outline(shape: Any, dtype: Any = np.float64, *args: Any) -> Any:
    """An array of a shape, without memory for its elements."""
    shape = tuple(np.atleast_1d(shape).tolist()) if shape != () else ()
    return np.ndarray.__new__(Outline, shape, dtype, _SPACE)


class Outlines:
    """Stands for the module cupy."""

    ndarray = Outline
    empty = zeros = ones = staticmethod(outline)

    @staticmethod
    def ascontiguousarray(array: Any, dtype: Any = None) -> Any:
        return outline(array.shape, dtype or array.dtype)

    def __getattr__(self, name: str) -> Any:
        return getattr(np, name)


class LibraryProducts:
    """Stands for products by a library, which divides its work itself."""

    def __call__(self, *args: Any, **how: Any) -> bool:
        return True

    def add_product(self, *args: Any) -> bool:
        """Accept a fused residual addition."""
        return True

    def is_worth_copying(self, x: Any, count: int) -> bool:
        """Matrices are taken as they are."""
        return False


class Notes:
    """Takes the place of what launches kernels.

    Attributes:
        launches: Kernel, blocks and elements of its largest array, for each launch.
    """

    def __init__(self) -> None:
        self.launches: list[tuple[str, int, int]] = []
        self.tickets = outline((TICKETS,), np.uint32)

    def check(self, name: str, args: tuple[Any, ...]) -> None:
        """Accept any arguments."""

    def require(self, families: Any, dtype: Any) -> None:
        """Test no kernels."""

    def __call__(self, name: str, *args: Any) -> None:
        from mpidl.backend.cuda.launch import cover

        kernel = KERNELS[name]
        for part in kernel.passes:
            places = [kernel.position[argument.name] for argument in KERNELS[part].arguments]
            self(part, *(args[place] for place in places))
        if not kernel.passes:
            sizes = [arg.size for arg in args if hasattr(arg, "dtype")]
            self.launches.append((name, math.prod(cover(kernel, args)[0]), max(sizes)))


class OutlineOps(CupyOps):
    """The backend for GPUs on outlines.

    Attributes:
        launches: See `Notes`.
    """

    def __init__(self) -> None:
        super().__init__()
        self.xp = Outlines()
        notes: Any = Notes()
        notes.faults = self._launcher.faults
        self._launcher, self.launches = notes, notes.launches
        self._products: Any = LibraryProducts()

    def to_device(self, host: Any) -> Any:
        return outline(np.shape(host), host.dtype)
