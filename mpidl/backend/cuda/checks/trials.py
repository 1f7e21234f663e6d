"""The GPU self-test: `python -m mpidl.backend.cuda.checks.trials DEVICE [SKIPPED...]`.

Every kernel and operation is compared with NumPy, and fast paths are timed against their fallbacks.
The test runs in a separate process because a kernel may crash or hang, and an invalid memory access
makes the device unusable for that process. It prints a JSON line before and after each test, so the
parent knows which test failed.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import suppress
from typing import Any

import numpy as np

from mpidl.backend.cuda.checks.verdict import COMPILING
from mpidl.backend.cuda.checks.ways import OPERATIONS, WAYS, GpuWay
from mpidl.backend.examples import CASES
from mpidl.backend.examples.compare import Draw, gap, stores_halves, try_kernel
from mpidl.backend.examples.operations import ExampleInputs, Operation
from mpidl.backend.signature import CUDA
from mpidl.backend.table import KERNELS

MARK = "TRIAL "
AGAIN = 3  # exit status: the CUDA context is broken, so the remaining tests need a new process
DRAWS: tuple[Draw, ...] = ((10, 20, 3, 0), (69, 33, 4, 1), (400, 70, 5, 2))
LARGE = 64  # size multiplier for timed operations
Trial = Callable[[], dict[str, Any]]


def say(**record: Any) -> None:
    """Print one JSON record for the parent process."""
    print(MARK + json.dumps(record), flush=True)


def compile_all(ops: Any) -> dict[str, Any]:
    """Compile all kernel families in parallel, which would take half a minute sequentially.

    CuPy caches the results. Compile errors are ignored here and reappear in the kernel's test.
    """
    from cupy.cuda import Device

    from mpidl.backend.cuda.launch import KernelLauncher

    first = {kernel.family: name for name, kernel in KERNELS.items() if CUDA in kernel.backends}
    with suppress(OSError):  # the other ranks of the node wait: their cores are free
        os.sched_setaffinity(0, range(os.cpu_count() or 1))
    with ThreadPoolExecutor(initializer=Device(ops.device).use) as pool:
        compiled = [
            pool.submit(KernelLauncher().function, name, dtype, "-DIDX=int")
            for name in first.values()
            for dtype in (np.dtype(np.float32), *ops.half_types[-1:])
        ]
        for _ in as_completed(compiled):
            say(begin=COMPILING)  # heartbeat that resets the parent's timeout
    return {}


def trials(ops: Any) -> Iterator[tuple[str, Trial]]:
    """Yield the name and function of every test, simplest first."""
    yield COMPILING, lambda: compile_all(ops)
    for name in sorted(CASES):
        if CUDA in KERNELS[name].backends or KERNELS[name].passes:
            yield f"kernel {name}", lambda name=name: _try_kernel(ops, name)  # type: ignore[misc]
    for name, operation in OPERATIONS.items():
        yield name, lambda run=operation: _try_operation(ops, run)  # type: ignore[misc]
    for name, way in WAYS.items():
        if ops.capability >= way.capability:
            yield f"way {name}", lambda name=name, way=way: _try_way(ops, name, way)  # type: ignore[misc]


def _try_kernel(ops: Any, name: str) -> dict[str, Any]:
    """Test a kernel in float32 and in the device's preferred 16-bit dtype."""
    halves = ops.half_types[-1:] if stores_halves(name) else ()
    gaps = [
        try_kernel(ops, name, dtype, draw)
        for dtype in (np.dtype(np.float32), *halves)
        for draw in DRAWS
    ]
    return {"gap": max(gaps)}


def _compare(ops: Any, operation: Operation, dtype: Any) -> float:
    """Return the error of an operation against NumPy, relative to the rounding tolerance."""
    from mpidl.backend.numpy_ops import NumpyOps

    plain = operation(ExampleInputs(NumpyOps(use_c=False), rounded=dtype), 1)()
    results = operation(ExampleInputs(ops, dtype, dtype), 1)()
    return max(
        gap(np.asarray(wanted), ops.to_host(got), min(got.dtype, dtype, key=_size))
        for wanted, got in zip(plain, results, strict=True)
    )


def _size(dtype: Any) -> int:
    return int(np.dtype(dtype).itemsize)


def _try_operation(ops: Any, operation: Operation) -> dict[str, Any]:
    """Test an operation with all fast paths disabled."""
    ways = dict(ops.ways)
    ops.ways.update(dict.fromkeys(ways, False))
    try:
        dtypes = (np.dtype(np.float32), *ops.half_types[-1:])
        return {"gap": max(_compare(ops, operation, dtype) for dtype in dtypes)}
    finally:
        ops.ways.update(ways)


def _try_way(ops: Any, name: str, way: GpuWay) -> dict[str, Any]:
    """Compare a fast path with NumPy, and time it against its fallback."""
    ops.ways[name] = True
    dtypes = (np.dtype(np.float32), *(() if way.single else ops.half_types[-1:]))
    result: dict[str, Any] = {"gap": max(_compare(ops, way.trial, dtype) for dtype in dtypes)}
    if not way.timed:
        return result
    seconds = []
    for ops.ways[name] in (True, False):
        seconds.append(measure(ops, way.trial(ExampleInputs(ops, dtypes[-1], dtypes[-1]), LARGE)))
    ops.ways[name] = True
    return result | {"seconds": seconds[0], "without": seconds[1]}


def measure(ops: Any, work: Callable[[], Any], rounds: int = 7) -> float:
    """Return the median run time of `work` on the device in seconds, after one warm-up run."""
    work()
    taken = []
    for _ in range(rounds):
        ops.synchronize()
        begin = time.perf_counter()
        work()
        ops.synchronize()
        taken.append(time.perf_counter() - begin)
    return sorted(taken)[rounds // 2]


def run(device: int, skipped: frozenset[str]) -> int:
    """Run all tests except `skipped` on a device, and return the exit status."""
    from mpidl.backend.cupy_ops import CupyOps

    say(begin="start")
    ops = CupyOps(device)
    ops.synchronize()
    say(end="start")
    for name, trial in trials(ops):
        if name in skipped:
            continue
        say(begin=name)
        try:
            result = trial()
        except Exception as error:
            lines = str(error).strip().splitlines() or [""]
            say(end=name, problem=f"{type(error).__name__}: {lines[0]}"[:300])
            if not _is_usable(ops):
                return AGAIN
        else:
            say(end=name, **result)
    return 0


def _is_usable(ops: Any) -> bool:
    """Return whether this process can still use the device."""
    try:
        ops.synchronize()
    except Exception:
        return False
    return True


if __name__ == "__main__":
    sys.exit(run(int(sys.argv[1]), frozenset(sys.argv[2:])))
