"""How long ranks of a pipeline wait, beside what the schedule promises.

    mpirun -n 4 python scripts/bench/step/bubble.py

Layers sleep instead of computing, so that ranks may share processor cores.
"""

from __future__ import annotations

import argparse
import time
from typing import Any

import numpy as np

from mpidl.backend import Array, create_ops
from mpidl.comm.context import Context, init
from mpidl.nn import Dense, Layer, Model, MSELoss
from mpidl.nn.layer import Backward, Shape
from mpidl.optim import SGD
from mpidl.parallel.pipeline.schedule import SCHEDULES
from mpidl.parallel.pipeline.simulate import simulate
from mpidl.parallel.ranks import Division
from mpidl.parallel.section import ParallelConfig
from mpidl.report.table import markdown_table
from mpidl.sync import AllReduce
from mpidl.train.step.divided import DividedStep
from mpidl.train.step.engine import StepBatch, StepOptions

WIDTH = 8


class Sleep(Layer):
    """Takes some time in each pass, and twice as long on the way back, half of it for weights."""

    kind = "sleep"
    seconds = 0.0

    def output_shape(self, shape: Shape) -> Shape:
        return shape

    def forward(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        time.sleep(self.seconds)

        def backward(dy: Array) -> Array:
            time.sleep(self.seconds)
            self.compute_gradients(lambda: time.sleep(self.seconds))
            return dy

        return x, backward


def measure(context: Context, schedule: str, chunks: int, count: int, seconds: float) -> float:
    """Seconds of a step, the best of some."""
    layers: list[Layer] = []
    for _ in range(context.size * chunks):
        layers += [Dense(WIDTH), Sleep()]
        layers[-1].seconds = seconds / chunks  # type: ignore[attr-defined]
    config = ParallelConfig(
        pipeline=context.size, schedule=schedule, chunks=chunks, cut="parameters"
    )
    division = Division.of(config, context)
    own, part = division.divide(layers, (WIDTH,))
    model = Model(own, (WIDTH,), create_ops("numpy", context.local_rank, 1), part=part)
    model.parameters.initialize(0)
    division.connect(model)
    strategy = AllReduce(model.parameters, division.replicas)
    strategy.start()
    optimizer, options = SGD(strategy.shard, model.ops), StepOptions(micro_batches=count)
    step = DividedStep(model, MSELoss(model.ops), strategy, optimizer, division, options)
    pair: Any = (np.ones((1, WIDTH), np.float32),) * 2
    times = []
    for number in range(4):
        context.barrier()
        begin = time.perf_counter()
        step.run(iter([StepBatch([pair] * count, count, count)]), 0.0, step=number)
        times.append(max(context.allgather_object(time.perf_counter() - begin, float)))
    return min(times[1:])


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--micro-batches", type=int, default=8)
    parser.add_argument("--ms", type=float, default=20.0, help="of a forward pass of a rank")
    args = parser.parse_args()
    context = init()
    even = [args.ms / 1e3] * context.size
    rows: list[dict[str, object]] = []
    for name in SCHEDULES:
        chunks = 2 if name == "interleaved" else 1
        twice = [2 * each for each in even]
        wanted = simulate(SCHEDULES[name], args.micro_batches, even, twice, chunks=chunks)
        found = measure(context, name, chunks, args.micro_batches, even[0])
        rows.append(
            {
                "schedule": name,
                "idle, predicted": f"{100 * wanted.bubble:.1f} %",
                "idle": f"{100 * (1 - wanted.busy[0] / found):.1f} %",
                "step, predicted, ms": 1e3 * wanted.seconds,
                "step, ms": 1e3 * found,
            }
        )
    if context.is_root:
        print(markdown_table(rows))


if __name__ == "__main__":
    main()
