"""`mpidl plan --split` compared with measured steps, for all ways to divide a model.

mpirun -n 4 python scripts/bench/step/split.py [--rounds 15] [--model gpt]

The meshes take their steps in turn, so that all see the same load of the machine; medians of the
slowest rank. The machine is measured in the same run.
"""

from __future__ import annotations

import argparse
import statistics
import time
from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy as np

from mpidl.backend.numpy_ops import NumpyOps
from mpidl.collectives.group import get_complete_group
from mpidl.comm.context import Context, init
from mpidl.models import MODELS, build_layers
from mpidl.nn import CrossEntropy, Model
from mpidl.optim import SGD
from mpidl.parallel.mesh import Mesh
from mpidl.parallel.ranks import Division
from mpidl.parallel.section import ParallelConfig
from mpidl.report.performance.machine import Machine
from mpidl.report.performance.measure import measure_machine
from mpidl.report.performance.split import DividedTraining, MeshPlan, compare_meshes
from mpidl.report.performance.stages import Blueprint
from mpidl.sync import AllReduce
from mpidl.train.step.divided import DividedStep
from mpidl.train.step.engine import StepBatch, StepOptions, TrainingStep


class Case(NamedTuple):
    """A model and its samples."""

    shape: tuple[int, ...]
    classes: int
    options: dict[str, Any]
    batch: int


CASES = {
    "gpt": Case((128,), 256, {"width": 128, "depth": 4, "heads": 4}, 16),
    "cnn": Case((32, 32, 1), 10, {}, 64),
    "mlp": Case((256,), 10, {"hidden": (2048, 2048, 2048, 2048)}, 32),
    "vit": Case((32, 32, 1), 10, {"patch": 4, "width": 128, "depth": 4, "heads": 4}, 32),
}
MICRO_BATCHES = 4


class Steps:
    """The training steps of one mesh.

    Args:
        name: Of the model.
        mesh: The ranks.
        context: All of them.
    """

    def __init__(self, name: str, mesh: Mesh, context: Context) -> None:
        case = CASES[name]
        layers: Any = build_layers(name, case.shape, case.classes, case.options)
        own, ranks, division = None, context, None
        kind: Any = TrainingStep
        if mesh.model > 1:
            division = Division.of(ParallelConfig(**vars(mesh)), context)
            layers, own = division.divide(layers, case.shape, MODELS[name].split)
            ranks, kind = division.replicas, DividedStep
        self.parts = mesh.data * mesh.expert
        self.model = Model(layers, case.shape, NumpyOps(), part=own)
        self.model.parameters.initialize(1)
        if division is not None:
            division.connect(self.model)
        strategy = AllReduce(self.model.parameters, ranks)
        strategy.start()
        self.step = kind(
            self.model,
            CrossEntropy(self.model.ops),
            strategy,
            SGD(strategy.shard, self.model.ops, momentum=0.9),
            division or context,
            StepOptions(micro_batches=MICRO_BATCHES // self.parts),
        )
        self.feed, self.number = self._batches(case), 0

    def _batches(self, case: Case) -> Iterator[StepBatch]:
        """The same samples in every step: their values do not matter here."""
        rng, each = np.random.default_rng(0), case.batch // self.parts
        x: Any = rng.normal(size=(each, *case.shape)).astype(np.float32)
        if self.model.ends.takes_ids:
            x = rng.integers(0, case.classes, x.shape)
        y = rng.integers(0, case.classes, (each, *self.model.ends.output_shape[:-1]))
        cuts = MICRO_BATCHES // self.parts
        while True:
            pieces = zip(np.split(x, cuts), np.split(y, cuts), strict=True)
            yield StepBatch(list(pieces), each, case.batch)

    def run(self) -> None:
        """Take one."""
        self.step.run(self.feed, 0.01, step=self.number)
        self.number += 1


def measure(name: str, ways: list[MeshPlan], context: Context, rounds: int) -> list[float]:
    """Median seconds of a step of each mesh. Collective."""
    every = [Steps(name, way.mesh, context) for way in ways]
    times: list[list[float]] = [[] for _ in every]
    for turn in range(rounds + 2):
        for steps, taken in zip(every, times, strict=True):
            context.comm.Barrier()
            start = time.perf_counter()
            steps.run()
            seconds = max(context.allgather_object(time.perf_counter() - start, float))
            if turn >= 2:  # the first steps make their memory
                taken.append(seconds)
    return [statistics.median(taken) for taken in times]


def plan(name: str, machine: Machine, ranks: int) -> list[MeshPlan]:
    """All possible meshes, the fastest first."""
    case = CASES[name]
    blueprint = Blueprint(
        lambda: build_layers(name, case.shape, case.classes, case.options),
        case.shape,
        MODELS[name].split,
    )
    job = DividedTraining(blueprint, case.batch, MICRO_BATCHES, len(SGD.buffers))
    return [way for way in compare_meshes(job, machine, ranks) if not way.refused]


def report(name: str, ways: list[MeshPlan], times: list[float]) -> None:
    """Print predictions beside measurements."""
    best = min(times)
    print(f"\n{name}: the way that is planned takes {times[0] / best:.2f} times the best one")
    print("| mesh | predicted ms | measured ms | of the best |\n| --- | --- | --- | --- |")
    for way, seconds in zip(ways, times, strict=True):
        mesh = " x ".join(f"{size} {axis}" for axis, size in vars(way.mesh).items() if size > 1)
        print(f"| {mesh} | {1e3 * way.seconds:.1f} | {1e3 * seconds:.1f} | {seconds / best:.2f} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else "")
    parser.add_argument("--rounds", type=int, default=15, help="steps of each mesh")
    parser.add_argument("--model", choices=list(CASES), action="append")
    args = parser.parse_args()
    context = init()
    machine = measure_machine(get_complete_group(context.comm))
    if context.is_root:
        print(machine)
    for name in args.model or CASES:
        ways = plan(name, machine, context.size)
        times = measure(name, ways, context, args.rounds)
        if context.is_root:
            report(name, ways, times)


if __name__ == "__main__":
    main()
