"""The data types, literals and rounding modes of PTX."""

from functools import cache

import ml_dtypes
import numpy as np

UNSIGNED = {size: np.dtype(f"u{size}") for size in (1, 2, 4, 8)}
U16, U32, U64 = (UNSIGNED[size] for size in (2, 4, 8))
S32, S64, F32, F64, PRED = map(np.dtype, ("i4", "i8", "f4", "f8", "?"))
BF16 = np.dtype(ml_dtypes.bfloat16)
TYPES = {
    **{f"{kind}{8 * size}": dtype for kind in "ub" for size, dtype in UNSIGNED.items()},
    **{f"s{8 * size}": np.dtype(f"i{size}") for size in UNSIGNED},
    "f16": np.dtype("f2"),
    "f32": F32,
    "f64": F64,
    "bf16": BF16,
    "pred": PRED,
    **dict.fromkeys(("tf32", "f16x2", "bf16x2"), U32),
}
TF32_BITS = np.uint32(0xFFFFE000)


def is_float(dtype):
    return dtype.kind == "f" or dtype == BF16


@cache
def literal(text, dtype):
    """Return a literal as an array of one element."""
    if text[:2].lower() in ("0f", "0d") and len(text) > 9:  # the bits of a float or a double
        bits = np.array([int(text[2:], 16)], U32 if text[1] in "fF" else U64)
        if bits.itemsize == dtype.itemsize:
            return bits.view(dtype)
        return bits.view(f"f{bits.itemsize}").astype(dtype)
    if "." in text:
        return np.array([float(text)], dtype)
    value = np.array([int(text.rstrip("U"), 0) % 2**64], U64)
    return value != 0 if dtype == PRED else value.astype(UNSIGNED[dtype.itemsize]).view(dtype)


def flush(values):
    """Replace subnormal float32 values by zero, as the modifier `ftz` does."""
    if values.dtype != F32:
        return values
    return np.where(np.abs(values) < np.finfo(F32).tiny, values * 0, values)


def round_to(exact, dtype, modifiers):
    """Round to a floating-point type in the mode among `modifiers`; by default, to nearest."""
    nearest = exact.astype(dtype)
    if "rz" in modifiers:
        is_beyond, toward = np.abs(nearest.astype(exact.dtype)) > np.abs(exact), 0
    elif "rm" in modifiers:
        is_beyond, toward = nearest.astype(exact.dtype) > exact, -np.inf
    elif "rp" in modifiers:
        is_beyond, toward = nearest.astype(exact.dtype) < exact, np.inf
    else:
        return nearest
    return np.where(is_beyond, np.nextafter(nearest, dtype.type(toward)), nearest)
