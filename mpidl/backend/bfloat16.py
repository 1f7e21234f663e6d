"""How a CPU multiplies factors that are rounded to bfloat16: the ways of kernels/cpu/bfloat16.c."""

from __future__ import annotations

import ctypes
from dataclasses import dataclass

import ml_dtypes
import numpy as np

from mpidl import environment
from mpidl.backend.array import Array
from mpidl.errors import BackendError

BFLOAT16 = np.dtype(ml_dtypes.bfloat16)
FEW_CHANNELS = 32  # below that columns of a convolution cost more than its products


@dataclass(frozen=True)
class ProductWay:
    """One way.

    Attributes:
        name: Its name in MPIDL_BFLOAT16.
        code: Its number in kernels/cpu/mpidl.h.
        text: For the first line of a run.
        by_columns: Whether convolutions go by columns and a product, too. Otherwise their own
            kernels for float32 are faster.
    """

    name: str
    code: int
    text: str
    by_columns: bool = False


EMULATED = ProductWay("plain", 1, "without instructions for them: slower than float32")
WAYS = (
    ProductWay("amx", 3, "by AMX", by_columns=True),
    ProductWay("avx512", 2, "by AVX512-BF16"),
    EMULATED,
)


def find_way(library: ctypes.CDLL | None) -> ProductWay:
    """The fastest way of this processor, or the one that MPIDL_BFLOAT16 names.

    Args:
        library: The C kernels; None: there are none.

    Raises:
        BackendError: The processor does not have the one that is named.
    """
    wanted = environment.BFLOAT16.value
    for way in WAYS:
        if wanted in ("", way.name) and _has(library, way):
            return way
    raise BackendError(
        f"this processor has no instructions for {wanted!r}",
        where=environment.BFLOAT16.name,
        remedy="unset it: the fastest way that there is will be taken",
    )


def _has(library: ctypes.CDLL | None, way: ProductWay) -> bool:
    return way is EMULATED if library is None else library.mpidl_find_bfloat16(way.code) == way.code


def round_factor(x: Array) -> Array:
    """A float32 array with values of bfloat16, without C kernels."""
    found: Array = x.astype(BFLOAT16).astype(np.float32)
    return found
