"""The test cases of the kernel table."""

from __future__ import annotations

from typing import Any

from mpidl.backend.signature import CUDA, C
from mpidl.backend.signature import PLAIN as REFERENCE
from mpidl.backend.table import KERNELS


def has(ops: Any, name: str) -> bool:
    """Whether the backend has a kernel, or passes that do the same."""
    kernel = KERNELS[name]
    if ops.name == "cupy":
        return CUDA in kernel.backends or bool(kernel.passes)
    return (REFERENCE if ops.level == "none" else C) in kernel.backends
