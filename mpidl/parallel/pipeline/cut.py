"""Partitions a model's layers into pipeline stages."""

from __future__ import annotations

import copy
import math
import time
from collections.abc import Sequence
from itertools import accumulate, compress, pairwise

import numpy as np

from mpidl.backend import Ops
from mpidl.errors import ConfigError
from mpidl.nn import Layer, Model
from mpidl.nn.layer import Shape
from mpidl.nn.model import declare_layers

SETTING = "parallel.pipeline"
SAMPLES = 4  # batch size for timing layers
MOVED = 10  # operations that take as long as moving one activation


def cut_layers(
    layers: Sequence[Layer], shape: Shape, stages: int, by: str, seconds: Sequence[float] = ()
) -> list[range]:
    """Split the layers into `stages` ranges of about equal cost.

    Args:
        by: "compute": floating-point operations and memory traffic of a pass; "parameters"; or
            "measured": `seconds`.
        seconds: Measured time of each layer; see `measure_layers`.

    Raises:
        ConfigError: There are more stages than layers with parameters.
    """
    counts, operations = [], []
    for layer in layers:
        trainable = [spec for spec in layer.declare(shape) if spec.trainable and not spec.tied]
        counts.append(sum(spec.size for spec in trainable))
        # layers without matmuls are memory-bound
        operations.append(layer.flops(shape) + MOVED * layer.activation_elements(shape))
        shape = layer.output_shape(shape)
    costs_by: dict[str, Sequence[float]] = {
        "compute": operations,
        "parameters": counts,
        "measured": seconds,
    }
    starts, costs = _group(counts, costs_by[by])
    if stages > len(costs):
        raise ConfigError(
            f"the model has {len(costs)} layer(s) with parameters, too few for {stages} stages",
            setting=SETTING,
            remedy=f"set {SETTING} times parallel.chunks to at most {len(costs)}, or choose a "
            "deeper model",
        )
    edges = [*starts, len(layers)]
    return [range(edges[part.start], edges[part.stop]) for part in balance(costs, stages)]


def _group(counts: Sequence[int], costs: Sequence[float]) -> tuple[list[int], list[float]]:
    """Group each layer that has parameters with the parameter-free layers around it.

    Returns:
        The index of each group's first layer, and the total cost of each group.
    """
    starts, sums, has_parameters = [0], [0.0], False
    for index, (count, cost) in enumerate(zip(counts, costs, strict=True)):
        if count and has_parameters:
            starts.append(index)
            sums.append(0.0)
        has_parameters |= count > 0
        sums[-1] += cost
    return starts, sums


def cut_at(layers: Sequence[Layer], shape: Shape, names: Sequence[str], stages: int) -> list[range]:
    """Split the layers into `stages` ranges at the named layers.

    Args:
        names: The first layer of each stage after the first.

    Raises:
        ConfigError: The names have the wrong count or order, or a stage has no parameters.
    """
    declared, _ = declare_layers(layers, shape)
    known = [layer.name for layer in layers]
    places = [known.index(name) if name in known else -1 for name in names]
    edges = [0, *places, len(layers)]
    owns = [any(spec.trainable and not spec.tied for spec in specs) for specs in declared]
    # A cut before any of these layers leaves parameters on both sides.
    cuts = list(compress(known, owns))[1:]
    remedy = f"name {stages - 1} of these layers, in their order: {', '.join(cuts)}"
    if len(cuts) < stages - 1:
        remedy = f"remove parallel.cut_at, and use at most {len(cuts) + 1} stage(s)"
    if len(names) != stages - 1 or any(low >= high for low, high in pairwise(edges)):
        raise ConfigError(
            f"parallel.cut_at must name, in order, the first layer of each of the {stages - 1} "
            f"stage(s) after the first, but it names {', '.join(names)}",
            setting="parallel.cut_at",
            remedy=remedy,
            agreed=True,
        )
    ranges = [range(low, high) for low, high in pairwise(edges)]
    for part in ranges:
        if not any(owns[index] for index in part):
            raise ConfigError(
                f"the pipeline stage with the layers {', '.join(known[index] for index in part)} "
                "has no parameters of its own to train",
                setting="parallel.cut_at",
                remedy=remedy,
                agreed=True,
            )
    return ranges


def measure_layers(layers: Sequence[Layer], shape: Shape, ops: Ops) -> list[float]:
    """Return the forward plus backward time of each layer, in seconds, on a small batch.

    Only one layer's parameters are allocated at a time, and `layers` is not modified.
    """
    seconds = []
    for index in range(len(layers)):
        copies = copy.deepcopy(list(layers))
        model = Model(copies, shape, ops, part=[range(index, index + 1)])
        model.runtime._disable_checks()
        model.parameters.initialize(0)
        size = (SAMPLES, *model.input_shape)
        x = ops.xp.zeros(size, np.int64 if model.takes_ids else np.float32)
        times = []
        for _ in range(3):
            begin = time.perf_counter()
            y, backward = model.forward(x, train=True)
            backward(ops.xp.zeros(y.shape, y.dtype), None)
            ops.synchronize()
            times.append(time.perf_counter() - begin)
        seconds.append(min(times))
    return seconds


def balance(costs: Sequence[float], parts: int) -> list[range]:
    """Split a list of costs into `parts` contiguous ranges, minimizing the largest sum.

    Args:
        costs: Cost of each item, 0 or more; at least `parts` of them.
        parts: Number of ranges, none of which is empty.
    """
    sums = [0.0, *accumulate(costs)]
    count = len(costs)
    # least[n]: the cost of the most expensive part when the first n items are cut into some parts
    least = [0.0] + [math.inf] * count
    begins: list[list[int]] = []
    for part in range(parts):
        best, begin = [math.inf] * (count + 1), [0] * (count + 1)
        for stop in range(part + 1, count + 1):
            for start in range(part, stop):
                largest = max(least[start], sums[stop] - sums[start])
                if largest < best[stop]:
                    best[stop], begin[stop] = largest, start
        least = best
        begins.append(begin)
    edges = [count]
    for begin in reversed(begins):
        edges.append(begin[edges[-1]])
    return [range(low, high) for low, high in pairwise(reversed(edges))]
