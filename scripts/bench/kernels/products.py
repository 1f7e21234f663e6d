"""Matrix products of the shapes that models use, beside NumPy's OpenBLAS and PyTorch's MKL.

    OMP_NUM_THREADS=1 python scripts/bench/kernels/products.py

One thread each; the contenders take turns, and the speed is that of the median call. Forward: x w;
input gradient: dy w^T; weight gradient: what x^T dy adds to.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable

import numpy as np

import mpidl  # noqa: F401  (MPI before anything else)
from mpidl.backend import create_ops
from mpidl.observe.table import markdown_table

SHAPES = {  # rows, inputs, outputs
    "gpt, attention": (1024, 256, 768),
    "gpt, MLP up": (1024, 256, 1024),
    "gpt, MLP down": (1024, 1024, 256),
    "mlp, first layer": (64, 784, 256),
    "resnet18, 1x1": (784, 64, 128),
}
SECONDS = 1.0  # for each product


def contenders(rows: int, inputs: int, outputs: int) -> dict[str, dict[str, Callable[[], object]]]:
    """The three products of a layer, by who computes them."""
    import torch

    torch.set_num_threads(1)
    rng = np.random.default_rng(0)
    x, dy, w = (
        rng.standard_normal(shape, np.float32)
        for shape in ((rows, inputs), (rows, outputs), (inputs, outputs))
    )
    y, dx, dw = np.empty_like(dy), np.empty_like(x), np.zeros_like(w)
    ops = create_ops("numpy")
    tx, tdy, tw, ty, tdx, tdw = map(torch.from_numpy, (x, dy, w, y, dx, dw))
    return {
        "forward": {
            "mpidl": lambda: ops.matmul(x, w, y),
            "NumPy": lambda: np.matmul(x, w, out=y),
            "PyTorch": lambda: torch.mm(tx, tw, out=ty),
        },
        "input gradient": {
            "mpidl": lambda: ops.matmul(dy, w.T, dx),
            "NumPy": lambda: np.matmul(dy, w.T, out=dx),
            "PyTorch": lambda: torch.mm(tdy, tw.T, out=tdx),
        },
        "weight gradient": {
            "mpidl": lambda: ops.matmul(x.T, dy, dw, accumulate=True),
            "NumPy": lambda: np.add(dw, x.T @ dy, out=dw),
            "PyTorch": lambda: tdw.addmm_(tx.T, tdy),
        },
    }


def measure(calls: dict[str, Callable[[], object]], flops: int) -> dict[str, float]:
    """10^9 operations a second of each contender."""
    times: dict[str, list[float]] = {name: [] for name in calls}
    end = time.perf_counter() + SECONDS
    while time.perf_counter() < end:
        for name, call in calls.items():
            begin = time.perf_counter()
            call()
            times[name].append(time.perf_counter() - begin)
    return {name: flops / statistics.median(found) / 1e9 for name, found in times.items()}


def main() -> None:
    rows = []
    for name, shape in SHAPES.items():
        for product, calls in contenders(*shape).items():
            speeds = measure(calls, 2 * shape[0] * shape[1] * shape[2])
            best = max(speeds["NumPy"], speeds["PyTorch"])
            rows.append(
                {
                    "layer": name,
                    "matmul": product,
                    **{f"{who}, GFLOP/s": f"{speed:.0f}" for who, speed in speeds.items()},
                    "relative to the best baseline": f"{speeds['mpidl'] / best:.2f}",
                }
            )
    print(markdown_table(rows))


if __name__ == "__main__":
    main()
