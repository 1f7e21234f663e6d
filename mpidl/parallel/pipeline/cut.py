"""Where the layers of a model are cut into stages."""

from __future__ import annotations

import copy
import math
import time
from collections.abc import Sequence
from itertools import accumulate, pairwise

import numpy as np

from mpidl.backend import Ops
from mpidl.errors import ConfigError
from mpidl.nn import Layer, Model
from mpidl.nn.layer import Shape
from mpidl.nn.model import declare_layers

SETTING = "parallel.pipeline"
SAMPLES = 4  # of a measured pass
MOVED = 10  # operations that take as long as moving one activation


def cut_layers(
    layers: Sequence[Layer], shape: Shape, stages: int, by: str, seconds: Sequence[float] = ()
) -> list[range]:
    """Ranges of layers that cost about the same.

    Args:
        stages: Number of ranges.
        by: "compute": floating-point operations and memory traffic of a pass; "parameters"; or
            "measured": `seconds`.
        seconds: What passes of each layer take, see `measure_layers`.

    Raises:
        ConfigError: There are more stages than layers with parameters.
    """
    counts, operations = [], []
    for layer in layers:
        own = [spec for spec in layer.declare(shape) if spec.trainable and not spec.tied]
        counts.append(sum(spec.size for spec in own))
        # what layers without products cost is the moving of their values
        operations.append(layer.flops(shape) + MOVED * layer.activation_elements(shape))
        shape = layer.output_shape(shape)
    every: dict[str, Sequence[float]] = {
        "compute": operations,
        "parameters": counts,
        "measured": seconds,
    }
    starts, costs = _group(counts, every[by])
    if stages > len(costs):
        raise ConfigError(
            f"the model has {len(costs)} layer(s) with parameters, too few for {stages} stages",
            setting=SETTING,
            remedy=f"set {SETTING} to at most {len(costs)}, or choose a deeper model",
        )
    edges = [*starts, len(layers)]
    return [range(edges[part.start], edges[part.stop]) for part in balance(costs, stages)]


def _group(counts: Sequence[int], costs: Sequence[float]) -> tuple[list[int], list[float]]:
    """Join layers without parameters to their neighbors.

    Returns:
        The first layer of each group, and what it costs.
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
    """Ranges of layers that begin where somebody has said.

    Args:
        layers: All layers of the model; they get their names.
        names: Names of the first layer of each range but the first one.
        stages: Number of ranges.

    Raises:
        ConfigError: They are not so many, in the order of the model, or one has no parameters.
    """
    declared, _ = declare_layers(layers, shape)
    known = [layer.name for layer in layers]
    places = [known.index(name) if name in known else -1 for name in names]
    edges = [0, *places, len(layers)]
    if len(names) != stages - 1 or any(low >= high for low, high in pairwise(edges)):
        raise ConfigError(
            f"{', '.join(names)} do not begin the {stages - 1} stage(s) after the first",
            setting="parallel.cut_at",
            remedy=f"name {stages - 1} of these, in their order: {', '.join(known[1:])}",
            agreed=True,
        )
    found = [range(low, high) for low, high in pairwise(edges)]
    for part in found:
        specs = [spec for index in part for spec in declared[index]]
        if not any(spec.trainable and not spec.tied for spec in specs):
            raise ConfigError(
                f"the stage of {', '.join(known[index] for index in part)} has no parameters of "
                "its own to train",
                setting="parallel.cut_at",
                remedy="move these layers to the previous or the next stage",
                agreed=True,
            )
    return found


def measure_layers(layers: Sequence[Layer], shape: Shape, ops: Ops) -> list[float]:
    """Seconds that the passes of each layer take for a few samples.

    No more than one layer is in memory at a time.

    Args:
        layers: All layers of the model; they are not changed.
    """
    found = []
    for index in range(len(layers)):
        own = copy.deepcopy(list(layers))
        model = Model(own, shape, ops, part=[range(index, index + 1)])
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
        found.append(min(times))
    return found


def balance(costs: Sequence[float], parts: int) -> list[range]:
    """Cut a sequence so that the most expensive part costs as little as possible.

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
        found, begin = [math.inf] * (count + 1), [0] * (count + 1)
        for stop in range(part + 1, count + 1):
            for start in range(part, stop):
                largest = max(least[start], sums[stop] - sums[start])
                if largest < found[stop]:
                    found[stop], begin[stop] = largest, start
        least = found
        begins.append(begin)
    edges = [count]
    for begin in reversed(begins):
        edges.append(begin[edges[-1]])
    return [range(low, high) for low, high in pairwise(reversed(edges))]
