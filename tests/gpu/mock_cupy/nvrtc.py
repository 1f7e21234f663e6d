"""Compiles CUDA sources with NVRTC, and caches the results by source, options and compiler."""

from __future__ import annotations

import hashlib
import os
from pathlib import Path

from scripts import kernel_report
from tests.paths import cache_folder


def compile_cubin(code: str, options: list[str]) -> tuple[bytes, str]:
    """Return the machine code and the compiler's log, as `kernel_report.compile_cubin` does."""
    from cuda.bindings import nvrtc

    script = Path(kernel_report.__file__).read_bytes()
    inputs = code, options, nvrtc.nvrtcVersion()[1:], script
    path = cache_folder("nvrtc") / hashlib.sha256(repr(inputs).encode()).hexdigest()
    if not path.exists():
        cubin, log = kernel_report.compile_cubin(code, options)
        partial = path.with_suffix(f".{os.getpid()}.partial")
        partial.write_bytes(log.rstrip("\0").encode() + b"\0" + cubin)
        partial.replace(path)
    log_bytes, _, cubin = path.read_bytes().partition(b"\0")
    return cubin, log_bytes.decode()


def report(family: str, real: str, architecture: str, *options: str):
    """Return `kernel_report.report`, from the cache if possible."""
    return kernel_report.report(family, real, architecture, *options, compiler=compile_cubin)
