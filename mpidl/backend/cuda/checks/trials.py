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
from functools import partial
from itertools import product
from typing import Any, NamedTuple

import numpy as np

from mpidl.backend.cuda.checks.fast_paths import FAST_PATHS, OPERATIONS, GpuFastPath
from mpidl.backend.cuda.checks.verdict import COMPILING
from mpidl.backend.examples import CASES
from mpidl.backend.examples.compare import Draw, gap, stores_halves, try_kernel
from mpidl.backend.examples.operations import ExampleInputs, Operation
from mpidl.backend.signature import CUDA
from mpidl.backend.table import KERNELS

MARK = "TRIAL "
DISABLED = "disabled "  # prefix of a skipped fast path that has failed, so other tests avoid it
AGAIN = 3  # exit status: the CUDA context is broken, so the remaining tests need a new process
BUSY = 4  # exit status: the GPU is in exclusive mode, and another process has it
UNAVAILABLE = 46  # cudaErrorDevicesUnavailable
DRAWS: tuple[Draw, ...] = ((10, 20, 3, 0), (69, 33, 4, 1), (400, 70, 5, 2))
LARGE = 64  # size multiplier for timed operations
Trial = Callable[[], dict[str, Any]]


def say(**record: Any) -> None:
    """Print one JSON record for the parent process."""
    print(MARK + json.dumps(record), flush=True)


class KernelVariant(NamedTuple):
    """A dtype and compile options with which the self-test runs a kernel.

    Attributes:
        tf32: Whether float32 operands are rounded to TF32.
        large_tiles: Whether to use the tiles of large convolutions.
        long_indices: Whether to use the 64-bit indices of very large arrays.
    """

    dtype: np.dtype[Any]
    tf32: bool = False
    large_tiles: bool = False
    long_indices: bool = False


def list_variants(ops: Any, path: GpuFastPath | None = None) -> list[KernelVariant]:
    """Return the kernel variants to test for the fast path `path`, or for any kernel if None."""
    single = np.dtype(np.float32)
    dtypes = single, *(() if path is not None and path.single else ops.half_types)
    variants = [KernelVariant(dtype) for dtype in dtypes]
    if path is not None and path.capability >= (8, 0) and not path.single:  # tensor-core kernels
        variants[0] = KernelVariant(single, tf32=True)  # full precision is a separate fast path
        if "conv" in path.families:
            variants += [variant._replace(large_tiles=True) for variant in variants]
    if path is None or path.families:
        variants.append(KernelVariant(dtypes[-1], long_indices=True))
    return variants


def _configure(ops: Any, variant: KernelVariant, compile_kernel: Any = None) -> Any:
    """Return a backend that runs `variant`. `compile_kernel`, if given, replaces compilation."""
    from mpidl.backend.cuda.launch import KernelLauncher

    launcher = KernelLauncher(long_indices=variant.long_indices)
    if compile_kernel is not None:
        launcher.function = compile_kernel  # type: ignore[method-assign]
    ops = ops.with_launcher(launcher)
    ops.tf32, ops.large_tiles = variant.tf32, variant.large_tiles
    return ops


def _list_compilations(ops: Any) -> list[tuple[Any, ...]]:
    """List the CUDA modules that the tests need, as arguments for `KernelLauncher.function`."""
    needed: dict[tuple[Any, ...], str] = {}

    def record(name: str, *options: Any) -> Callable[..., None]:
        needed.setdefault((KERNELS[name].family, *options), name)
        return lambda *args: None

    for name, kernel in KERNELS.items():
        if CUDA in kernel.backends and not kernel.constants:
            for variant in list_variants(ops):
                record(name, variant.dtype, "-DIDX=i64" if variant.long_indices else "-DIDX=int")
    for path in FAST_PATHS.values():
        if path.families and ops.capability >= path.capability:
            for variant in list_variants(ops, path):
                make = ExampleInputs(_configure(ops, variant, record), variant.dtype)
                for operation in (path.trial, *path.others):
                    operation(make, 1)()
    return [(name, *options) for (_, *options), name in needed.items()]


def compile_all(ops: Any) -> dict[str, Any]:
    """Compile all kernel variants in parallel, which would take minutes sequentially.

    CuPy caches the results. Compile errors are ignored here and reappear in the kernel's test.
    """
    from cupy.cuda import Device

    from mpidl.backend.cuda.launch import KernelLauncher

    with suppress(OSError):  # the other ranks of the node wait: their cores are free
        os.sched_setaffinity(0, range(os.cpu_count() or 1))
    cores = len(os.sched_getaffinity(0))  # a cgroup can allow fewer
    with ThreadPoolExecutor(cores, initializer=Device(ops.device).use) as pool:
        compiled = [pool.submit(KernelLauncher().function, *how) for how in _list_compilations(ops)]
        for _ in as_completed(compiled):
            say(begin=COMPILING)  # heartbeat that resets the parent's timeout
    return {}


def trials(ops: Any) -> Iterator[tuple[str, Trial]]:
    """Yield the name and function of every test, simplest first."""
    yield COMPILING, partial(compile_all, ops)
    for name in sorted(CASES):
        if CUDA in KERNELS[name].backends or KERNELS[name].passes:
            yield f"kernel {name}", partial(_try_kernel, ops, name)
    for name, operation in OPERATIONS.items():
        yield name, partial(_try_operation, ops, operation)
    for name, path in FAST_PATHS.items():
        if ops.capability >= path.capability:
            yield f"way {name}", partial(_try_fast_path, ops, name, path)


def _try_kernel(ops: Any, name: str) -> dict[str, Any]:
    """Test a kernel in each dtype that it supports, and with 64-bit indices."""
    gaps = []
    for variant in list_variants(ops):
        if not stores_halves(name) and variant.long_indices:
            variant = variant._replace(dtype=np.dtype(np.float32))
        if stores_halves(name) or variant.dtype == np.float32:
            device = _configure(ops, variant)
            gaps += [try_kernel(device, name, variant.dtype, draw) for draw in DRAWS]
    return {"gap": max(gaps)}


def _compare(ops: Any, operation: Operation, variant: KernelVariant) -> float:
    """Return an operation's GPU error against NumPy, as a multiple of the rounding tolerance."""
    from mpidl.backend.numpy_ops import NumpyOps

    precision = np.dtype(np.float16) if variant.tf32 else variant.dtype  # both have 10 bits
    plain = operation(ExampleInputs(NumpyOps(use_c=False), rounded=precision), 1)()
    results = operation(ExampleInputs(_configure(ops, variant), variant.dtype, precision), 1)()
    return max(
        gap(np.asarray(wanted), ops.to_host(got), min(got.dtype, precision, key=_size))
        for wanted, got in zip(plain, results, strict=True)
    )


def _size(dtype: Any) -> int:
    return int(np.dtype(dtype).itemsize)


def _try_operation(ops: Any, operation: Operation) -> dict[str, Any]:
    """Test an operation with all fast paths disabled."""
    fast_paths = dict(ops.fast_paths)
    ops.fast_paths.update(dict.fromkeys(fast_paths, False))
    try:
        return {"gap": max(_compare(ops, operation, variant) for variant in list_variants(ops))}
    finally:
        ops.fast_paths.update(fast_paths)


def _try_fast_path(ops: Any, name: str, path: GpuFastPath) -> dict[str, Any]:
    """Compare a fast path with NumPy, and time it against its fallback."""
    if missing := [other for other in path.needs if not ops.fast_paths[other]]:
        return {"problem": f"it needs {missing[0]}"}
    ops.fast_paths[name] = True
    gaps = []
    for variant, operation in product(list_variants(ops, path), (path.trial, *path.others)):
        say(begin=f"way {name}")  # heartbeat
        gaps.append(_compare(ops, operation, variant))
    result: dict[str, Any] = {"gap": max(gaps)}
    if not path.timed:
        return result
    seconds, dtype = [], np.float32 if path.single else ops.half_types[-1]
    for ops.fast_paths[name] in (True, False):
        seconds.append(measure(ops, path.trial(ExampleInputs(ops, dtype, dtype), LARGE)))
    ops.fast_paths[name] = True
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
    from cupy.cuda import compiler, runtime

    from mpidl.backend.cupy_ops import CupyOps

    say(begin="start")
    try:
        ops = CupyOps(device)
        ops.synchronize()
    except runtime.CUDARuntimeError as error:
        if error.status == UNAVAILABLE:
            return BUSY
        raise
    say(end="start")
    ops.fast_paths.update(
        {name: False for name in FAST_PATHS if f"{DISABLED}way {name}" in skipped}
    )
    for name, trial in trials(ops):
        if name in skipped:
            continue
        say(begin=name)
        try:
            result = trial()
        except Exception as error:
            lines = str(error).strip().splitlines() or [""]
            result = {
                "problem": f"{type(error).__name__}: {lines[0]}"[:300],
                "compiles": not isinstance(error, compiler.CompileException),
            }
        say(end=name, **result)
        if "problem" in result and not _is_usable(ops):
            return AGAIN
        if name.startswith("way ") and ("problem" in result or not result["gap"] <= 1):
            ops.fast_paths[name.removeprefix("way ")] = False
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
