"""A sweep over the shapes of convolutions, norms and matmuls, which lists where mpidl is slow.

    python scripts/bench/kernels/shapes.py [--all] [--only TEXT] [--seed 1]

Each layer runs its forward and backward pass, with input and parameter gradients, on one thread.
PyTorch runs in the faster of its two memory formats. Another seed draws other shapes.
"""

from __future__ import annotations

import argparse
import copy
import math
import random
import statistics
from collections.abc import Callable, Iterator
from typing import NamedTuple

import numpy as np
import torch
from families import FORMATS, measure
from torch import nn

from mpidl import nn as layers
from mpidl.adapter.memory import keep_memory
from mpidl.backend import create_ops
from mpidl.nn.ownership import borrowing
from mpidl.report.table import markdown_table

SLOW = 1.25  # shapes that take longer than this, relative to PyTorch, are listed
CHANNELS = 1, 3, 5, 8, 12, 16, 17, 24, 32, 33, 48, 50, 64, 96, 100, 128, 192, 256, 384, 512
SIZES = {1: (50, 256, 1000, 4096), 2: (4, 7, 14, 28, 33, 56, 128), 3: (4, 8, 15, 32)}
MAX_FLOPS, MAX_ELEMENTS = 2e9, 4e6


class Case(NamedTuple):
    """One layer in mpidl and in PyTorch, and the shape of its batch, channels last."""

    name: str
    layer: layers.Layer
    module: nn.Module
    batch: tuple[int, ...]


def draw_convolution(draw: random.Random) -> Case | None:
    """Draw a convolution, or return None if it is too large."""
    axes = draw.choice((1, 2, 2, 2, 3))
    size, n = draw.choice(SIZES[axes]), draw.choice((2, 8, 32))
    kernel = draw.choice((1, 3, 3, 3, 5) if axes == 3 else (1, 3, 3, 3, 5, 7))
    stride, dilation = draw.choice(((1, 1), (1, 1), (2, 1), (1, 2), (1, 6)))
    inputs, outputs, groups = draw.choice(CHANNELS), draw.choice(CHANNELS), 1
    if draw.random() < 0.4:
        width = draw.choice((1, 1, 1, 2, 4, 8, 16, 24))
        groups = max(2, inputs // width)
        inputs, outputs = groups * width, groups * width * draw.choice((1, 1, 1, 2))
    pixels = n * size**axes
    flops = 2 * pixels * (kernel / stride) ** axes * inputs * outputs / groups
    if flops > MAX_FLOPS or pixels * max(inputs, outputs) > MAX_ELEMENTS:
        return None
    options = {"stride": stride, "dilation": dilation, "groups": groups}
    layer = getattr(layers, f"Conv{axes}D")(outputs, kernel, **options)
    padding = dilation * (kernel // 2)
    module = getattr(nn, f"Conv{axes}d")(inputs, outputs, kernel, padding=padding, **options)
    details = "".join(f", {name} {value}" for name, value in options.items() if value > 1)
    name = f"conv{axes}d to {outputs}, kernel {kernel}{details}"
    return Case(name, layer, module, (n, *[size] * axes, inputs))


def draw_norm(draw: random.Random) -> Case | None:
    """Draw a batch, group or layer norm, or return None if it is too large."""
    n, size, channels = draw.choice((2, 8, 32)), draw.choice(SIZES[2]), draw.choice(CHANNELS)
    if n * size * size * channels > MAX_ELEMENTS:
        return None
    images, groups = (n, size, size, channels), math.gcd(channels, draw.choice((1, 8, 32)))
    cases = (
        Case("batch norm", layers.BatchNorm(), nn.BatchNorm2d(channels), images),
        Case(
            f"group norm, {groups} groups",
            layers.GroupNorm(groups),
            nn.GroupNorm(groups, channels),
            images,
        ),
        Case("layer norm", layers.LayerNorm(), nn.LayerNorm(channels), (n, size**2, channels)),
    )
    return draw.choice(cases)


def draw_matmul(draw: random.Random) -> Case | None:
    """Draw a dense layer, or return None if it is too large."""
    rows = draw.choice((1, 4, 17, 64, 500, 4096, 30_000))
    inputs, outputs = (draw.choice((*CHANNELS, 768, 1000, 1024, 2048, 4096)) for _ in range(2))
    if 2 * rows * inputs * outputs > MAX_FLOPS or rows * max(inputs, outputs) > MAX_ELEMENTS:
        return None
    name = f"dense to {outputs}"
    return Case(name, layers.Dense(outputs), nn.Linear(inputs, outputs), (rows, inputs))


def draw_cases(seed: int) -> Iterator[Case]:
    draw = random.Random(seed)
    for make, count in ((draw_convolution, 160), (draw_norm, 50), (draw_matmul, 90)):
        cases = filter(None, iter(lambda make=make: make(draw), object()))
        yield from (next(cases) for _ in range(count))


def make_passes(case: Case) -> dict[str, Callable[[], object]]:
    """Return the forward and backward pass in mpidl, and in each memory format of PyTorch."""
    model = layers.Model([case.layer], case.batch[1:], create_ops("numpy"), input_gradient=True)
    model.parameters.initialize(0)
    space, rng = model.ops.workspace(), np.random.default_rng(0)
    x = space.get("x", case.batch, np.float32)
    dy = space.get("dy", (len(x), *model.output_shape), np.float32)
    x[...], dy[...] = (rng.standard_normal(array.shape, np.float32) for array in (x, dy))

    def run_layer() -> None:
        with borrowing:  # a layer within a model copies neither its input nor its output
            model.forward(x, train=True)[1](dy, None)

    passes = {"mpidl": run_layer}
    is_last = isinstance(case.module, nn.Linear | nn.LayerNorm)
    for layout in {torch.contiguous_format, FORMATS.get(x.ndim, torch.contiguous_format)}:
        module = copy.deepcopy(case.module).to(memory_format=layout)
        tensors = (torch.tensor(array).movedim(-1, -1 if is_last else 1) for array in (x, dy))
        inputs, slope = (tensor.contiguous(memory_format=layout) for tensor in tensors)
        wanted = [inputs.requires_grad_(), *module.parameters()]
        passes[str(layout)] = lambda m=module, w=wanted, s=slope: torch.autograd.grad(m(w[0]), w, s)
    return passes


def compare(case: Case, seconds: float) -> dict[str, object]:
    passes = make_passes(case)
    measure(passes, 0, 1)
    times = measure(passes, seconds, 3)
    ours, theirs = times.pop("mpidl"), min(times.values())
    batch = " x ".join(map(str, case.batch))
    return {
        "layer": case.name,
        "input": batch,
        "mpidl, ms": ours,
        "PyTorch, ms": theirs,
        "time ratio": ours / theirs,
    }


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--all", action="store_true", help="list every shape")
    parser.add_argument("--only", default="", help="run the layers whose name contains this")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--seconds", type=float, default=0.1, help="time to measure each shape")
    args = parser.parse_args()
    keep_memory()
    torch.set_num_threads(1)
    rows = [compare(case, args.seconds) for case in draw_cases(args.seed) if args.only in case.name]
    rows.sort(key=lambda row: -row["time ratio"])
    listed = [row for row in rows if args.all or row["time ratio"] > SLOW] or rows[:1]
    median = statistics.median(row["time ratio"] for row in rows)
    summary = dict.fromkeys(rows[0], "") | {"layer": f"median of {len(rows)}", "time ratio": median}
    print(markdown_table([*listed, summary]))


if __name__ == "__main__":
    main()
