"""Binds the C kernels of `mpidl.data`, which have no version for GPUs."""

from __future__ import annotations

import ctypes
from typing import Any

import numpy as np

from mpidl.backend.kernels import load_library
from mpidl.backend.signature import Binder, Kernel


def bind(name: str, kernel: Kernel) -> tuple[Binder, Any] | None:
    """Return the argument binder and the C function `mpidl_NAME`, or None without the C library."""
    loaded = load_library()
    if loaded is None or not hasattr(loaded[0], f"mpidl_{name}"):  # or built from older sources
        return None
    function = loaded[0][f"mpidl_{name}"]  # a new object: other threads may be calling theirs
    function.restype = ctypes.c_int64 if name != "shuffle_rows" else None
    function.argtypes = [
        ctypes.c_void_p if a.is_array else ctypes.c_int64 for a in kernel.arguments
    ]
    return Binder(name, kernel, np.dtype(np.float32)), function
