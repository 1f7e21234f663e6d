"""Runs GPU self-tests: `python -m mpidl.backend.cuda.checks.trials DEVICE REQUEST`.

Kernels and operations are compared with NumPy, and fast paths are timed against their fallbacks.
A separate process lets a run survive a test that crashes, hangs, or makes the device unusable by an
invalid memory access. It prints a JSON line before and after each test, so the parent knows which
test failed. `format_request` writes its argument.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import suppress
from copy import copy
from itertools import product
from typing import Any

import numpy as np

from mpidl.backend.cuda.checks.fast_paths import FAST_PATHS, OPERATIONS
from mpidl.backend.cuda.checks.needs import GpuTrial, KernelVariant
from mpidl.backend.cuda.checks.verdict import COMPILING
from mpidl.backend.self_test_inputs.compare import Draw, gap, try_kernel
from mpidl.backend.self_test_inputs.operations import ExampleInputs, Operation
from mpidl.backend.table import KERNELS

MARK = "TRIAL "
AGAIN = 3  # exit status: the CUDA context is broken, so the remaining tests need a new process
BUSY = 4  # exit status: the GPU is in exclusive mode, and another process has it
UNAVAILABLE = 46  # cudaErrorDevicesUnavailable
DRAWS: tuple[Draw, ...] = ((10, 20, 3, 0), (69, 33, 4, 1), (400, 70, 5, 2))
LARGE = 64  # size multiplier for timed operations
Report = Callable[..., None]  # takes the fields of a record, as `say` does


def say(**record: Any) -> None:
    """Print one JSON record for the parent process."""
    print(MARK + json.dumps(record), flush=True)


def format_request(trials: Sequence[GpuTrial], disabled: Iterable[str], *, compiles: bool) -> str:
    """Return the argument with which the process runs `trials`.

    Args:
        disabled: The fast paths that have failed, which the other tests must avoid.
        compiles: Whether to compile all kernels in parallel first.
    """
    rows = [(subject, variant.dtype.name, *variant[1:]) for subject, variant in trials]
    return json.dumps([rows, list(disabled), compiles])


def _configure(ops: Any, variant: KernelVariant, compile_kernel: Any = None) -> Any:
    """Return a backend that runs `variant`. `compile_kernel`, if given, replaces compilation."""
    from mpidl.backend.cuda.launch import KernelLauncher

    launcher = KernelLauncher(long_indices=variant.long_indices)
    if compile_kernel is not None:
        launcher.function = compile_kernel  # type: ignore[method-assign]
    ops = ops.with_launcher(launcher)
    ops.tf32 = variant.tf32
    return ops


def _list_compilations(ops: Any, trials: Sequence[GpuTrial]) -> list[tuple[Any, ...]]:
    """List the CUDA modules that the tests need, as arguments for `KernelLauncher.function`."""
    needed: dict[tuple[Any, ...], str] = {}

    def record(name: str, *options: Any) -> Callable[..., None]:
        needed.setdefault((KERNELS[name].family, *options), name)
        return lambda *args: None

    for subject, variant in trials:
        kind, _, name = subject.partition(" ")
        if kind == "kernel":
            launched = (KERNELS[name].passes or (name,))[0]
            if not KERNELS[launched].constants:
                index = "-DIDX=i64" if variant.long_indices else "-DIDX=int"
                record(launched, variant.dtype, index)
        elif kind == "way" and FAST_PATHS[name].kernels:
            for operation, device in _list_workloads(_configure(ops, variant, record), name):
                operation(ExampleInputs(device, variant.dtype), 1)()
    return [(name, *options) for (_, *options), name in needed.items()]


def _list_workloads(ops: Any, name: str) -> list[tuple[Operation, Any]]:
    """Return the operations of a fast path, each with a copy of `ops` that has certain tiles."""
    path, devices = FAST_PATHS[name], [ops]
    if "conv" in path.families and not path.single:
        devices.append(copy(ops))
        devices[1].large_tiles = True
    return list(product((path.trial, *path.others), devices))


def compile_all(ops: Any, trials: Sequence[GpuTrial]) -> None:
    """Compile the kernels of `trials` in parallel, which can take minutes sequentially.

    CuPy caches the results. Compile errors are ignored here and reappear in the kernel's test.
    """
    from cupy.cuda import Device

    from mpidl.backend.cuda.launch import KernelLauncher

    with suppress(OSError):  # the other ranks of the node wait: their cores are free
        os.sched_setaffinity(0, range(os.cpu_count() or 1))
    cores = len(os.sched_getaffinity(0))  # a cgroup can allow fewer
    with ThreadPoolExecutor(cores, initializer=Device(ops.device).use) as pool:
        modules = _list_compilations(ops, trials)
        for _ in as_completed([pool.submit(KernelLauncher().function, *how) for how in modules]):
            say(begin=COMPILING)  # heartbeat that resets the parent's timeout


def run_trial(ops: Any, trial: GpuTrial, report: Report) -> dict[str, Any]:
    """Run one test, and return the fields of its `TrialResult`, also if it raises an error."""
    from cupy.cuda import compiler

    kind, _, name = trial.subject.partition(" ")
    try:
        if kind == "kernel":
            device, dtype = _configure(ops, trial.variant), trial.variant.dtype
            result: dict[str, Any] = {
                "gap": max(try_kernel(device, name, dtype, draw) for draw in DRAWS)
            }
        elif kind == "way":
            result = _try_fast_path(ops, name, trial, report)
        else:
            result = _try_operation(ops, OPERATIONS[trial.subject][1], trial.variant)
    except Exception as error:
        lines = str(error).strip().splitlines() or [""]
        problem = f"{type(error).__name__}: {lines[0]}"[:300]
        result = {"problem": problem, "compiles": not isinstance(error, compiler.CompileException)}
    if kind == "way" and ("problem" in result or not result["gap"] <= 1):
        ops.fast_paths[name] = False
    return result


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


def _try_operation(ops: Any, operation: Operation, variant: KernelVariant) -> dict[str, Any]:
    """Test an operation with all fast paths disabled."""
    fast_paths = dict(ops.fast_paths)
    ops.fast_paths.update(dict.fromkeys(fast_paths, False))
    try:
        return {"gap": _compare(ops, operation, variant)}
    finally:
        ops.fast_paths.update(fast_paths)


def _try_fast_path(ops: Any, name: str, trial: GpuTrial, report: Report) -> dict[str, Any]:
    """Compare a fast path with NumPy, and time it against its fallback."""
    path, variant = FAST_PATHS[name], trial.variant
    if missing := [other for other in path.needs if not ops.fast_paths[other]]:
        return {"problem": f"it needs {missing[0]}"}
    ops.fast_paths[name] = True
    gaps = []
    for operation, device in _list_workloads(ops, name):
        report(begin=trial.name)  # heartbeat
        gaps.append(_compare(device, operation, variant))
    result: dict[str, Any] = {"gap": max(gaps)}
    seconds, dtype = [], np.dtype(np.float32) if path.single else ops.half_types[-1]
    if not path.timed or variant != KernelVariant(dtype):
        return result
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


def run(device: int, request: str) -> int:
    """Run the tests of a request on a device, and return the exit status."""
    from cupy.cuda import runtime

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
    rows, disabled, compiles = json.loads(request)
    trials = [
        GpuTrial(subject, KernelVariant(np.dtype(name), *rest)) for subject, name, *rest in rows
    ]
    ops.fast_paths.update(dict.fromkeys(disabled, False))
    if compiles:
        say(begin=COMPILING)
        compile_all(ops, trials)
    for trial in trials:
        say(begin=trial.name)
        result = run_trial(ops, trial, say)
        say(end=trial.name, **result)
        if "problem" in result and not _is_usable(ops):
            return AGAIN
    return 0


def _is_usable(ops: Any) -> bool:
    """Return whether this process can still use the device."""
    try:
        ops.synchronize()
    except Exception:
        return False
    return True


if __name__ == "__main__":
    sys.exit(run(int(sys.argv[1]), sys.argv[2]))
