"""`mpidl.backend.cuda.checks.trials` on the mock GPU, with faults.

MPIDL_TEST_FAULTS is a list such as "relu_forward=wrong,bias_act=hang". The process lists the
modules that it compiles in the file MPIDL_TEST_MODULES, if that is set.
"""

from __future__ import annotations

import os
import sys
import time
from itertools import cycle
from typing import Any
from zlib import crc32

from tests.gpu.mock_cupy import fake_cupy
from tests.gpu.mock_cupy.errors import CUDARuntimeError
from tests.gpu.mock_cupy.kernels import CompileException, RawModule


def lost(*args: Any) -> None:
    raise CUDARuntimeError(1)


def unavailable(*args: Any) -> None:
    raise CUDARuntimeError(46)


def faulty(launch: Any, faults: dict[str, str]) -> Any:
    """`ops.launch` on a GPU on which some kernels misbehave."""

    from mpidl.backend.cupy_ops import CupyOps

    def run(ops: Any, name: str, *args: Any) -> None:
        fault = faults.get(name, "")
        if fault == "raise":
            raise RuntimeError("an illegal instruction")
        if fault == "memory":
            raise MemoryError("Out of memory allocating 512 bytes")
        if fault == "compile":
            raise CompileException("identifier is undefined")
        if fault == "lose":  # as after an invalid access: nothing works any more
            CupyOps.synchronize = lost  # type: ignore[method-assign]
            lost()
        if fault == "crash":
            os.abort()
        if fault == "hang" and f"kernel {name}" in sys.argv[2]:  # not in every later test too
            time.sleep(60)
        launch(ops, name, *args)
        if fault == "wrong":
            [*_, result] = [arg for arg in args if hasattr(arg, "device")]
            result += 1

    return run


def logging_modules(path: str) -> Any:
    """Return a `RawModule` that appends a line to a file, which identifies the module."""

    def create(code: str, options: Any) -> RawModule:
        with open(path, "a") as file:
            print(crc32(code.encode()), *options, file=file)
        return RawModule(code, options)

    return create


def main() -> int:
    """Returns the exit status."""
    fake_cupy.install()
    from mpidl.backend.cuda.checks import trials
    from mpidl.backend.cupy_ops import CupyOps

    faults = dict(pair.split("=") for pair in os.environ["MPIDL_TEST_FAULTS"].split(",") if pair)
    CupyOps.launch = faulty(CupyOps.launch, faults)  # type: ignore[method-assign]
    if "cublaslt" in faults:  # the library kills the process whenever it is enabled
        try_fast_path = trials._try_fast_path
        trials._try_fast_path = lambda ops, *path: (
            os.abort() if ops.fast_paths["cublaslt"] else try_fast_path(ops, *path)
        )
    if "exclusive" in faults:
        CupyOps.synchronize = unavailable  # type: ignore[method-assign]
    if log := os.environ.get("MPIDL_TEST_MODULES"):
        sys.modules["cupy"].RawModule = logging_modules(log)
    trials.DRAWS, trials.LARGE = trials.DRAWS[:1], 1
    measured = cycle((0.2, 0.1) if faults.get("slow") else (0.1, 0.2))
    trials.measure = lambda ops, work: next(measured)
    return trials.run(int(sys.argv[1]), sys.argv[2])


if __name__ == "__main__":
    sys.exit(main())
