"""`mpidl.backend.cuda.checks.trials` on the stand-in, of a few kernels and with faults.

MPIDL_TEST_FAULTS is a list such as "relu_forward=wrong,bias_act=hang".
"""

from __future__ import annotations

import os
import sys
import time
from dataclasses import replace
from itertools import cycle
from typing import Any

import numpy as np

from tests.gpu.mock_cupy import fake_cupy
from tests.gpu.mock_cupy.errors import CUDARuntimeError
from tests.gpu.mock_cupy.kernels import CompileException

KERNELS = ("relu_forward", "relu_backward", "bias_act", "maxpool2d_forward")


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
        if fault == "hang":
            time.sleep(60)
        launch(ops, name, *args)
        if fault == "wrong":
            [*_, result] = [arg for arg in args if hasattr(arg, "device")]
            result += 1

    return run


def main() -> int:
    """Returns the exit status."""
    fake_cupy.install()
    from mpidl.backend.cuda.checks import trials
    from mpidl.backend.cupy_ops import CupyOps
    from mpidl.backend.examples import operations

    faults = dict(pair.split("=") for pair in os.environ["MPIDL_TEST_FAULTS"].split(",") if pair)
    CupyOps.launch = faulty(CupyOps.launch, faults)  # type: ignore[method-assign]
    trials.CASES = {name: trials.CASES[name] for name in KERNELS}
    trials.OPERATIONS = {"sums": operations.whole_sum}
    trials.FAST_PATHS = {
        name: replace(path, trial=operations.whole_sum, others=())
        for name, path in trials.FAST_PATHS.items()
    }
    trials.compile_all = lambda ops: {}
    trials.list_variants = lambda ops, path=None: [trials.KernelVariant(np.dtype(np.float32))]
    if "cublaslt" in faults:  # the library kills the process whenever it is enabled
        try_fast_path = trials._try_fast_path
        trials._try_fast_path = lambda ops, *path: (
            os.abort() if ops.fast_paths["cublaslt"] else try_fast_path(ops, *path)
        )
    if "exclusive" in faults:
        CupyOps.synchronize = unavailable  # type: ignore[method-assign]
    measured = cycle((0.2, 0.1) if faults.get("slow") else (0.1, 0.2))
    trials.measure = lambda ops, work: next(measured)
    return trials.run(int(sys.argv[1]), frozenset(sys.argv[2:]))


if __name__ == "__main__":
    sys.exit(main())
