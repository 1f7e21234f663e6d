"""CuPy accepts the arguments of every kernel: the launcher runs with the real CuPy up to the point
where the driver would take over. Device arrays lie over host memory meanwhile.
"""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from mpidl.backend.contract.basic import accumulator
from mpidl.backend.examples import CASES
from mpidl.backend.signature import CUDA
from mpidl.backend.table import KERNELS

LAUNCHED = sorted(name for name in CASES if CUDA in KERNELS[name].backends)


def over_host_memory(host: np.ndarray) -> Any:
    """A device array that no kernel may touch."""
    import cupy

    memory = cupy.cuda.UnownedMemory(host.ctypes.data, max(1, host.nbytes), host, device_id=0)
    return cupy.ndarray(host.shape, host.dtype, cupy.cuda.MemoryPointer(memory, 0))


def converted(name: str, dtype: Any) -> list[Any]:
    """An example of the arguments of a kernel, as they are on a GPU."""
    made = CASES[name](np.random.default_rng(0), 10, 20, 3)
    kinds = {"real": dtype, "view": dtype, "acc": accumulator(dtype)}
    for index, (argument, arg) in enumerate(zip(KERNELS[name].arguments, made, strict=True)):
        if argument.is_array and arg is not None:
            made[index] = over_host_memory(np.array(arg, kinds.get(argument.kind, arg.dtype)))
    return made


def pack(grid: Any, block: Any, args: Any, **more: Any) -> None:
    """Launch a kernel that is none: CuPy packs the arguments, and then asks for the driver."""
    from cupy.cuda import function

    assert len(grid) <= 3 and all(type(extent) is int for extent in (*grid, *block))
    empty = function.Function.__new__(function.Function)
    empty(tuple(grid), tuple(block), args, 0, SimpleNamespace(ptr=0))


@pytest.mark.parametrize("real", ["float32", "float64", "float16"])
@pytest.mark.parametrize("name", LAUNCHED)
def test_cupy_takes_what_the_launcher_passes(
    name: str, real: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    import cupy

    from mpidl.backend.cuda.launch import KernelLauncher

    module = SimpleNamespace(get_function=lambda name: pack)
    monkeypatch.setattr(cupy, "RawModule", lambda **code: module)
    with pytest.raises((cupy.cuda.runtime.CUDARuntimeError, cupy.cuda.driver.CUDADriverError)):
        KernelLauncher()(name, *converted(name, np.dtype(real)))
