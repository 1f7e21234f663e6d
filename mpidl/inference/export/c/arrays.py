"""Writes arrays as constants of C."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from mpidl.inference.chain.graph import NotDenseError


def format_array(name: str, values: NDArray[np.number], real_type: str, is_loadable: bool) -> str:
    """Return the definition of an array, with digits that give each value exactly.

    Args:
        real_type: Its type in C, unless it holds integers.
        is_loadable: Whether a load replaces its values, unless they are integers.
    """
    kind = real_type if is_loadable else f"const {real_type}"
    if values.dtype.kind == "i":
        kind = "const int"
    if not np.isfinite(values).all():
        raise NotDenseError("it has a weight or a constant that is NaN or infinite")
    if values.dtype == np.float32:
        numbers = [f"{value:.8e}f" if value else "0" for value in values.ravel().tolist()]
    else:
        numbers = list(map(repr, values.ravel().tolist()))
    step = 96 // (max(map(len, numbers)) + 2)
    lines = (", ".join(numbers[first : first + step]) for first in range(0, len(numbers), step))
    return f"static {kind} {name}[{len(numbers)}] = {{\n    " + ",\n    ".join(lines) + "};"
