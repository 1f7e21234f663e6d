"""The tables of `scripts/bench/gpu/run.py` that need a GPU."""

from __future__ import annotations

import gc
import time
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np

from mpidl.backend.cuda.checks.trials import measure
from mpidl.backend.cupy_ops import CupyOps
from mpidl.backend.examples import CASES
from mpidl.backend.examples.compare import on_device
from scripts.bench.gpu.bare import has
from scripts.bench.gpu.steps import REAL, Example, Session, build, run_epoch

# Kernels that do little but move memory, with rows, columns and the third size of their case
MOVING = {
    "relu_forward": (1 << 17, 1024, 1),
    "relu_backward": (1 << 17, 1024, 1),
    "bias_act": (1 << 17, 1024, 1),
    "act_forward": (1 << 17, 1024, 2),
    "act_backward": (1 << 16, 1024, 2),
    "column_sums": (1 << 17, 1024, 1),
    "row_norm_forward": (1 << 17, 768, 1),
    "row_norm_backward": (1 << 16, 768, 1),
    "row_norm_parameters": (1 << 16, 768, 1),
    "segment_moments": (1 << 19, 256, 1),
    "segment_affine": (1 << 18, 256, 1),
    "segment_dots": (1 << 18, 256, 1),
    "softmax_forward": (1 << 17, 1024, 2),
    "softmax_cross_entropy": (1 << 12, 50257, 1),
    "controlled_adam": (1 << 17, 512, 1),
}
EPOCH_STEPS, EPOCH_VALIDATIONS = 20, 2  # full batches; one half batch lies between them
COPIED = 1 << 28  # elements
PRODUCTS = {  # rows, inputs, outputs
    "GPT-2 small, qkv": (8192, 768, 2304),
    "GPT-2 small, wide": (8192, 768, 3072),
    "GPT-2 small, logits": (8192, 768, 50304),  # 50,257 tokens, padded
    "square": (8192, 8192, 8192),
}


class Drawn:
    """A generator whose large arrays repeat a drawn block: drawing takes longer than measuring."""

    def __init__(self) -> None:
        self._real = np.random.default_rng(0)
        self._block = self._real.standard_normal(1 << 20)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._real, name)

    def standard_normal(self, shape: Any) -> Any:
        return np.resize(self._block, shape)


def measure_all(chosen: Callable[..., Any], args: Any, end: float) -> None:
    """Print all tables; begin nothing after `end`, a time of `time.monotonic`."""
    from scripts.bench.gpu.run import row

    ops = CupyOps()
    half = (np.dtype(np.float32), *ops.half_types)[-1]
    print(f"{ops.describe()}, compute capability {'.'.join(map(str, ops.capability))}, {half}\n")
    examples = chosen(REAL, args.models)
    if _torch() is None:
        print("no comparison: that needs a CUDA build of PyTorch\n")
    times = _steps(ops, half, examples, row, end)
    _products(ops, half, row, end)
    _kernels(ops, half, row, end)
    if _torch() is not None and not args.no_compile:  # last, because compiling takes minutes
        _compiled_steps(ops, half, examples, times, row, end)


def _products(ops: Any, half: Any, row: Callable[..., None], end: float) -> None:
    row("products, TFLOP/s", str(half), "PyTorch", "float32", "PyTorch")
    for name, sizes in PRODUCTS.items():
        if time.monotonic() > end:
            return
        cells: list[Any] = []
        for dtype in (half, np.dtype(np.float32)):
            rows, inputs, outputs = sizes
            a, b = (_random(ops, shape, dtype) for shape in ((rows, inputs), (inputs, outputs)))
            out, work = ops.xp.empty((rows, outputs), dtype), 2e-12 * rows * inputs * outputs
            cells.append(work / measure(ops, lambda a=a, b=b, out=out: ops.matmul(a, b, out)))  # type: ignore[misc]
            cells.append(_torch_product(ops, sizes, dtype, work))
        row(name, *cells)
    print()


def _random(ops: Any, shape: tuple[int, ...], dtype: Any) -> Any:
    count = int(np.prod(shape))
    block = np.random.default_rng(0).standard_normal(1 << 20, np.float32)
    return ops.to_device(np.resize(block, count).reshape(shape).astype(dtype))


def _torch() -> Any:
    """PyTorch, where it computes on GPUs."""
    if not has("torch"):
        return None
    import torch

    return torch if torch.cuda.is_available() else None


def _torch_product(ops: Any, sizes: tuple[int, int, int], dtype: Any, work: float) -> Any:
    torch = _torch()
    if torch is None:
        return "-"
    kind = getattr(torch, str(dtype))
    a, b = torch.randn(sizes[:2], device="cuda"), torch.randn(sizes[1:], device="cuda")
    a, b = a.to(kind), b.to(kind)
    seconds = measure(ops, lambda: torch.matmul(a, b))
    torch.cuda.empty_cache()
    return work / seconds


Times = tuple[float, float]  # milliseconds of a step and of an epoch
HEADINGS = ("batch", "step", "PyTorch", "ratio", "epoch", "PyTorch", "ratio")


def _steps(
    ops: Any, half: Any, examples: dict[str, Example], row: Any, end: float
) -> dict[str, Times]:
    """Print the times of mpidl and of eager PyTorch, and return mpidl's."""
    row("training, ms", *HEADINGS)
    times = {}
    for name, example in examples.items():
        if time.monotonic() > end:
            row(name, "no time left")
            continue
        try:
            times[name] = _time(Session(example, build(example, ops, half)), example, ops)
        except Exception as error:  # the other tables are worth having
            row(name, example.batch, f"{type(error).__name__}: {error}"[:90])
            continue
        finally:
            gc.collect()
            ops.trim_memory()
        row(name, example.batch, *_compare(times[name], _time_torch(example, ops, half)))
    print()
    return times


def _compiled_steps(
    ops: Any, half: Any, examples: dict[str, Example], times: dict[str, Times], row: Any, end: float
) -> None:
    print()
    row("torch.compile, ms", *HEADINGS)
    for name, ours in times.items():
        if time.monotonic() > end:
            row(name, "no time left: raise --minutes")
        else:
            theirs = _time_torch(examples[name], ops, half, compiled=True)
            row(name, examples[name].batch, *_compare(ours, theirs))


def _compare(ours: Times, theirs: Times | str) -> list[Any]:
    if isinstance(theirs, str):
        return [ours[0], theirs, "-", ours[1], "-", "-"]
    return [cell for a, b in zip(ours, theirs, strict=True) for cell in (a, b, b / a)]


def _time(session: Any, example: Example, ops: Any) -> Times:
    run_epoch(session, example.batch, 4, 1)  # compiles and tunes for all shapes
    started = time.perf_counter()
    run_epoch(session, example.batch, EPOCH_STEPS, EPOCH_VALIDATIONS)
    epoch = time.perf_counter() - started
    for _ in range(4):  # captures the graphs of both input buffers again
        session.train()()
    return 1e3 * measure(ops, session.train), 1e3 * epoch


def _time_torch(example: Example, ops: Any, half: Any, *, compiled: bool = False) -> Times | str:
    torch = _torch()
    if torch is None:
        return "-"
    from mpidl.backend.numpy_ops import NumpyOps
    from scripts.bench.gpu.torch_steps import TorchSession

    if len(example.shape) == 1:  # PyTorch's users pad the vocabulary for the tensor cores
        example = replace(example, outputs=example.outputs + -example.outputs % 64)
    try:
        model, kind = build(example, NumpyOps()), getattr(torch, str(half))
        return _time(TorchSession(example, model, "cuda", kind, compiled=compiled), example, ops)
    except Exception as error:
        return type(error).__name__
    finally:
        gc.collect()
        torch.cuda.empty_cache()


def _kernels(ops: Any, half: Any, row: Callable[..., None], end: float) -> None:
    """Bytes a second, beside those of a plain copy of a large array."""
    roof = _copy_rate(ops)
    row("kernels, GB/s", "float32", str(half), "of a copy's")
    row("copy", roof, "", "100 %")
    for name, sizes in MOVING.items():
        if time.monotonic() > end:
            return
        rates = [_rate(ops, name, sizes, dtype) for dtype in (np.dtype(np.float32), half)]
        row(name, *rates, f"{100 * max(rates) / roof:.0f} %")


def _copy_rate(ops: Any) -> float:
    x = ops.xp.zeros(COPIED, np.float32)
    y = ops.xp.empty_like(x)
    return 2e-9 * float(x.nbytes) / measure(ops, lambda: y.__setitem__(..., x))


def _rate(ops: Any, name: str, sizes: tuple[int, int, int], dtype: Any) -> float:
    if name == "controlled_adam":
        dtype = np.dtype(np.float32)
    args = on_device(ops, name, CASES[name](Drawn(), *sizes), dtype)  # type: ignore[arg-type]
    moved = sum(arg.nbytes for arg in args if isinstance(arg, ops.xp.ndarray))
    return 1e-9 * moved / measure(ops, lambda: ops.launch(name, *args))
