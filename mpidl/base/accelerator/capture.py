"""Keeps mpidl's threads from invalidating a CUDA graph that the program is capturing.

`torch.cuda.graph` captures in the mode "global" by default. A call such as an event query then
fails in every other thread and ends the capture, unless that thread has changed its own capture
mode. Neither PyTorch nor CuPy offers that function to Python.
"""

from __future__ import annotations

import ctypes
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache

RELAXED = 2  # CU_STREAM_CAPTURE_MODE_RELAXED and hipStreamCaptureModeRelaxed
_LIBRARIES = {
    "cuThreadExchangeStreamCaptureMode": ("libcuda.so.1",),
    "hipThreadExchangeStreamCaptureMode": (
        "libamdhip64.so",
        "libamdhip64.so.7",
        "libamdhip64.so.6",
    ),
}


@cache
def _find_exchange() -> Callable[[object], object]:
    """Return the function that swaps a thread's capture mode, from a library that is loaded."""
    for function, libraries in _LIBRARIES.items():
        for library in libraries:
            with suppress(OSError, AttributeError):
                return ctypes.CDLL(library, os.RTLD_NOLOAD)[function]
    return lambda mode: None


@contextmanager
def ignoring_captures() -> Iterator[None]:
    """Let this thread query and wait for the GPU while another thread captures a graph.

    The process must already have used its GPU.
    """
    exchange, mode = _find_exchange(), ctypes.pointer(ctypes.c_int(RELAXED))
    exchange(mode)
    try:
        yield
    finally:
        exchange(mode)
