"""Time the dense workloads in JAX: python -m scripts.bench.gpu.jax_peer [--small] NAME...

A round is one compiled `scan` over steps in full float32, with the samples on the GPU. The faster
of a plain and an unrolled `scan` counts.
"""

from __future__ import annotations

import statistics
import sys
from collections.abc import Callable
from functools import partial
from itertools import pairwise
from typing import Any

import jax
import numpy as np
import optax

from scripts.bench.gpu.workloads import (
    RATE,
    Workload,
    find_workload,
    report,
    time_rounds,
    wait_for_turn,
)

OPTIMIZER = optax.adamw(RATE)
MAX_STEPS = 1024  # of a round
dot = partial(jax.numpy.dot, precision="highest")


def loss(layers: Any, x: Any, y: Any) -> Any:
    for weight, bias in layers[:-1]:
        x = jax.nn.silu(dot(x, weight) + bias)
    return ((dot(x, layers[-1][0]) + layers[-1][1] - y) ** 2).mean()


def train(state: Any, x: Any, y: Any, order: Any, unroll: int) -> Any:
    def step(state: Any, rows: Any) -> Any:
        value, gradients = jax.value_and_grad(loss)(state[0], x[rows], y[rows])
        updates, moments = OPTIMIZER.update(gradients, state[1], state[0])
        return (optax.apply_updates(state[0], updates), moments), value

    return jax.lax.scan(step, state, order, unroll=unroll)


def compile_round(workload: Workload, unroll: int) -> Callable[[], object]:
    """Return a function that takes the steps of a round, and waits for them."""
    rng = np.random.default_rng(0)
    widths = pairwise([*workload.shape, *workload.options["hidden"], workload.outputs])
    layers = [(rng.normal(0, i**-0.5, (i, j)).astype("f4"), np.zeros(j, "f4")) for i, j in widths]
    shape = min(workload.steps, MAX_STEPS), workload.batch
    order = rng.integers(0, workload.samples, shape, np.int32)
    arguments = jax.device_put(((layers, OPTIMIZER.init(layers)), *workload.draw(), order))
    program = jax.jit(partial(train, unroll=unroll)).lower(*arguments).compile()
    return lambda: jax.block_until_ready(program(*arguments))


def main() -> None:
    is_small = "--small" in sys.argv
    if not is_small and jax.default_backend() != "gpu":
        sys.exit("JAX has no GPU")
    wait_for_turn()  # XLA times its candidates on the GPU while it compiles
    for name in (name for name in sys.argv[1:] if name != "--small"):
        workload = find_workload(name, small=is_small)
        steps = min(workload.steps, MAX_STEPS)
        times = [time_rounds(compile_round(workload, unroll), steps) for unroll in (1, 4)]
        report(name, "jax", min(times, key=statistics.median))


if __name__ == "__main__":
    main()
