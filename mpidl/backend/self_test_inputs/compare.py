"""Run a kernel on example arguments and compare it with the float64 NumPy reference."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.backend.contract.basic import accumulator
from mpidl.backend.plain import PLAIN
from mpidl.backend.self_test_inputs.cases import CASES, PACKED, Args
from mpidl.backend.table import KERNELS

WORST = 1e30  # error reported for a NaN or infinite mismatch
Draw = tuple[int, int, int, int]  # the three sizes of a case, and the seed


def stores_halves(name: str) -> bool:
    """Return whether a kernel supports 16-bit arrays."""
    return name not in PACKED and KERNELS[name].family not in ("optim", "conv2d", "int8", "bursts")


def on_device(ops: Any, name: str, args: Args, dtype: Any) -> Args:
    """Copy example arguments to the backend, converted to `dtype`.

    Views into a shared array, such as k and v, remain views with the same strides.
    """
    moved: Args = []
    for argument, arg in zip(KERNELS[name].arguments, args, strict=True):
        if not isinstance(arg, np.ndarray) or argument.is_struct:
            moved.append(arg)
            continue
        kind = arg.dtype
        if argument.kind in ("real", "view"):
            kind = dtype
        elif argument.kind == "acc":
            kind = accumulator(dtype)
        if argument.kind == "view" and arg.base is not None and arg.base.ndim == arg.ndim + 1:
            whole = ops.to_device(np.zeros(arg.base.shape, kind))
            view = whole[:, :, 0]
            view[...] = ops.to_device(arg.astype(kind).copy())
            moved.append(view)
        else:
            moved.append(ops.to_device(np.array(arg, kind, order="C")))
    return moved


def gap(wanted: NDArray[Any], got: NDArray[Any], dtype: Any) -> float:
    """Return the largest error as a multiple of the rounding tolerance of `dtype`."""
    if not wanted.size:
        return 0.0
    if wanted.dtype == np.int8:  # a tie may be rounded either way
        relative, absolute = 0.0, 1.0
    elif dtype == np.float64:
        relative = absolute = 1e-9
    elif np.dtype(dtype).itemsize == 4:
        relative = absolute = 3e-4
    else:  # 16-bit storage with float32 arithmetic
        relative = 4 * 2.0 ** -(10 if dtype == np.float16 else 7)
        absolute = relative * max(1.0, float(np.abs(wanted).max()))
    wanted, got = wanted.astype(np.float64), got.astype(np.float64)
    with np.errstate(invalid="ignore"):
        excess = np.abs(got - wanted) / (absolute + relative * np.abs(wanted))
    same = (got == wanted) | (np.isnan(got) & np.isnan(wanted))
    excess = np.where(same, 0.0, excess)
    return float(np.nan_to_num(excess, nan=WORST, posinf=WORST).max())


def try_kernel(ops: Any, name: str, dtype: Any, draw: Draw) -> float:
    """Run a kernel on example arguments and return its error against the NumPy reference.

    The error is a multiple of the rounding tolerance, so a value above 1 is a failure.
    """
    *sizes, seed = draw
    args = CASES[name](np.random.default_rng(seed), *sizes)
    device = on_device(ops, name, args, dtype)
    for index, (argument, arg) in enumerate(zip(KERNELS[name].arguments, device, strict=True)):
        if argument.kind in ("real", "view", "acc") and isinstance(args[index], np.ndarray):
            args[index][...] = ops.to_host(arg).astype(np.float64)  # use identical inputs
    ops.launch(name, *device)
    PLAIN[name](*args)
    single = KERNELS[name].real_position is None
    return max(
        gap(wanted, ops.to_host(got), np.float32 if single else dtype)
        for wanted, got in zip(args, device, strict=True)
        if isinstance(wanted, np.ndarray) and wanted.dtype.names is None
    )
