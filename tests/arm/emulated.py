"""A CPU backend whose C kernels are cross-compiled for aarch64 and run under qemu-user."""

from __future__ import annotations

import os
import runpy
import shutil
import subprocess
from pathlib import Path
from unittest import mock

import numpy as np
from numpy.lib.array_utils import byte_bounds

from mpidl.backend.numpy_ops import NumpyOps
from mpidl.backend.signature import Binder, C
from mpidl.backend.table import KERNELS
from tests.paths import ROOT

COMPILER, EMULATOR = "aarch64-linux-gnu-gcc", "qemu-aarch64"
SYSROOT = "/usr/aarch64-linux-gnu"
SHARED_BYTES, ALIGNMENT = 256 << 20, 64


def cross_compile(folder: Path) -> tuple[Path, Path]:
    """Build the kernels as setup.py does, and the program that calls them."""
    with mock.patch.dict(os.environ, CC=""):
        build = runpy.run_path(str(ROOT / "kernels/build.py"))
    (folder / "cc").write_text(f'#!/bin/sh\nexec {shutil.which(COMPILER)} "$@"\n')
    (folder / "cc").chmod(0o755)
    library, program = folder / "kernels.so", folder / "call_kernel"
    flags = [*build["FLAGS"], "-Werror", "-fopenmp", "-Wl,--wrap=GOMP_parallel"]
    with mock.patch.dict(os.environ, PATH=f"{folder}{os.pathsep}{os.environ['PATH']}"):
        try:
            build["build_library"](library, flags)
        except subprocess.CalledProcessError as error:
            raise AssertionError(error.stderr) from None
    source = Path(__file__).with_name("call_kernel.c")
    subprocess.run([COMPILER, "-O1", "-Wall", "-Werror", source, "-o", program], check=True)
    return library, program


class EmulatedOps(NumpyOps):
    """Sends every call of a C kernel to the emulator, through a file that both processes map.

    Attributes:
        calls: The number of kernel calls so far.
    """

    def __init__(self, folder: Path) -> None:
        super().__init__(threads=None, use_c=False)
        library, program = cross_compile(folder)
        self.calls = 0
        self.has_c_kernels = self.activates_in_norms = True
        self._shared = np.memmap(folder / "shared", np.uint8, "w+", shape=SHARED_BYTES)
        self._process = subprocess.Popen(
            [EMULATOR, "-L", SYSROOT, program, library, folder / "shared"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def close(self) -> None:
        self._process.communicate()

    def _run(self, name, dtype, args) -> bool:
        kernel = KERNELS[name]
        if C not in kernel.backends:
            return False
        Binder(name, kernel, dtype).check(args)
        words, copies, end = [f"mpidl_{name}_f{8 * dtype.itemsize}"], [], 0
        for argument, value in zip(kernel.arguments, args, strict=True):
            if isinstance(value, np.ndarray):
                low, high = byte_bounds(value)
                offset = end + value.ctypes.data - low
                copy = np.ndarray(value.shape, value.dtype, self._shared, offset, value.strides)
                copy[...] = value
                copies.append((value, copy))
                words.append(f"p{offset}")
                end += -(-(high - low) // ALIGNMENT) * ALIGNMENT
            elif argument.kind in ("number", "double"):
                words.append(f"d{float(value).hex()}")
            else:
                words.append(f"i{int(value or 0)}")
        print(*words, file=self._process.stdin, flush=True)
        assert self._process.stdout.readline() == "0\n", f"{name} failed under {EMULATOR}"
        for value, copy in copies:
            if value.flags.writeable:
                value[...] = copy
        self.calls += 1
        return True
