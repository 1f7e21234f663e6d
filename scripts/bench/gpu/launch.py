"""Host time of kernel launches and products on a GPU, without one.

python scripts/bench/gpu/launch.py

Calls every CUDA kernel of the table on CuPy arrays whose memory is never touched, with a function
in place of the compiled kernel that does nothing. So the times are those of mpidl's own Python code
for one launch, in microseconds: the least of several rounds, and CuPy's own part is not in them.
Products call cuBLASLt, which refuses at once since it has no device.
It needs CuPy (pip install ".[cuda12]"), and neither a GPU nor a driver.
"""

from __future__ import annotations

import argparse
import math
import time
from collections.abc import Callable
from timeit import repeat
from types import SimpleNamespace
from typing import Any

import cupy as cp
import numpy as np

from mpidl.backend.cuda.launch import KernelLauncher
from mpidl.backend.cuda.matmul.cublaslt import CublasLt, Epilogue
from mpidl.backend.cuda.matmul.gemm import Products
from mpidl.backend.cuda.matmul.plan import ProductPlan
from mpidl.backend.kernels import structs
from mpidl.backend.signature import CUDA, Argument, Binder
from mpidl.backend.table import KERNELS

MEMORY = cp.cuda.UnownedMemory(1 << 32, 1 << 20, None, 0)
FLOAT32 = np.dtype(np.float32)


def array(count: int, dtype: np.dtype[Any]) -> Any:
    """A contiguous array that nothing may read."""
    return cp.ndarray(count, dtype, memptr=cp.cuda.MemoryPointer(MEMORY, 0))


def example(argument: Argument, dtype: np.dtype[Any] | None) -> Any:
    """An argument where every size is 1."""
    if argument.is_struct:
        return np.ones((), structs()[argument.kind])
    if dtype is None:
        return 1 if argument.kind in ("size", "code") else 0.5
    numbers = [factor for factor in argument.factors or () if isinstance(factor, int)]
    return array(math.prod(numbers), dtype)


def measure(name: str, rounds: int) -> float:
    """Microseconds of a launch of kernel `name`."""
    launcher = KernelLauncher()
    launcher.function = lambda *_: lambda *_: None  # type: ignore[method-assign]
    kernel = KERNELS[name]
    types = Binder(name, kernel, FLOAT32).types
    args = [
        example(argument, dtype) for argument, dtype in zip(kernel.arguments, types, strict=True)
    ]
    return least(lambda: launcher(name, *args), rounds)


def without_device() -> Products:
    """Products whose plans are made without a device; the library is called as on one."""
    cp.cuda.get_current_stream = lambda: SimpleNamespace(ptr=0)
    cp.get_default_memory_pool = lambda: SimpleNamespace(malloc=lambda _: SimpleNamespace(ptr=1))
    create = CublasLt.create
    CublasLt.create = lambda lt, name, *args: (  # type: ignore[method-assign]
        0 if name == "cublasLtCreate" else create(lt, name, *args)
    )
    CublasLt.check = lambda *_: None  # type: ignore[method-assign]
    ProductPlan._choose = lambda *_: True  # type: ignore[method-assign]
    return Products()


def measure_products(rounds: int) -> dict[str, float]:
    """Microseconds of a product, as layers ask for it."""
    products = without_device()
    x, w, dy, dw, dx = (
        array(rows * cols, FLOAT32).reshape(rows, cols)
        for rows, cols in ((64, 32), (32, 48), (64, 48), (32, 48), (64, 32))
    )
    bias = array(48, FLOAT32)
    cases: dict[str, Callable[[], object]] = {
        "x @ w": lambda: products(x, w, dy),
        "gelu(x @ w + bias)": lambda: products(x, w, dy, Epilogue.GELU_AUX_BIAS, bias, dy),
        "x.T @ dy, sums of dy": lambda: products(x.T, dy, dw, Epilogue.BGRADA, bias),
        "dy @ w.T": lambda: products(dy, w.T, dx),
    }
    return {name: least(call, rounds) for name, call in cases.items()}


def least(call: Callable[[], object], rounds: int) -> float:
    """Microseconds of processor time of a call."""
    call()
    return min(repeat(call, timer=time.process_time, number=1000, repeat=rounds)) * 1e3


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=20, help="of 1000 launches each")
    rounds = parser.parse_args().rounds
    names = [name for name, kernel in KERNELS.items() if CUDA in kernel.backends]
    times = {name: measure(name, rounds) for name in names}
    for name, taken in sorted(times.items(), key=lambda item: -item[1]):
        print(f"{name:30s} {len(KERNELS[name].arguments):3d} arguments {taken:6.2f} us")
    for name, taken in measure_products(rounds).items():
        print(f"{name:30s} {'product':>13s} {taken:6.2f} us")
    print(f"{'largest of the kernels':30s} {'':13s} {max(times.values()):6.2f} us")


if __name__ == "__main__":
    main()
