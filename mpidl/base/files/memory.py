"""Creates files that exist only in memory."""

from __future__ import annotations

import ctypes
import os

MFD_CLOEXEC = 1


def create_memory_file(name: str) -> int:
    """Return the descriptor of a new anonymous file, as `os.memfd_create` does.

    A Python that was built for an old C library, such as conda-forge's, lacks that function.
    """
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name)
    descriptor: int = ctypes.CDLL(None, use_errno=True).memfd_create(name.encode(), MFD_CLOEXEC)
    if descriptor < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return descriptor
