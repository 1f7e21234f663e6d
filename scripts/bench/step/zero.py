"""Steps of the strategy zero beside those of allreduce, with any number of ranks.

    mpirun -n 2 python scripts/bench/step/zero.py --model cnn

All ranks together take --batch samples a step. Rounds of the strategies alternate; each is as slow
as its slowest rank. Processor time is that of all ranks: on a busy machine it tells more.
"""

from __future__ import annotations

import argparse
import statistics
import time
from typing import Any

from train_step import MODELS, MOMENTUM, Step, build, make_batches

from mpidl.comm.context import Context, init
from mpidl.nn import CrossEntropy
from mpidl.observe.table import markdown_table
from mpidl.optim import SGD
from mpidl.sync import AllReduce
from mpidl.sync.strategy import RunInfo
from mpidl.sync.synchronous.zero import Zero
from mpidl.train.step.engine import StepBatch, TrainingStep

STAGES = {"allreduce": 0, "zero, stage 2": 2, "zero, stage 3": 3}
STEPS = 3  # of a round


def make_step(model_name: str, stage: int, context: Context) -> Step:
    """A training step of one strategy; stage 0 is allreduce."""
    model = build(model_name, context)
    strategy: Any = AllReduce(model.parameters, context)
    if stage:
        run = RunInfo(micro_batches=context.size)
        strategy = Zero(model.parameters, context, Zero.Options(stage=stage), run)
        strategy.initialize(0)
    optimizer = SGD(strategy.shard, model.ops, momentum=MOMENTUM)
    training = TrainingStep(model, CrossEntropy(model.ops), strategy, optimizer, context)
    strategy.start()

    def step(x: Any, y: Any) -> float:
        batch = StepBatch.whole(model.ops.to_device(x), model.ops.to_device(y), context.size)
        sums = training.run(iter((batch,)), MODELS[model_name][4])
        return sums.loss / sums.count

    return step


def measure_round(step: Step, batches: list[Any], context: Context) -> tuple[float, float]:
    """Milliseconds of a step on the slowest rank, and of processor time on all."""
    context.barrier()
    cpu, begin = time.process_time(), time.perf_counter()
    for number in range(STEPS):
        step(*batches[number])
    own = time.perf_counter() - begin, time.process_time() - cpu
    every = context.allgather_object(own, tuple[float, float])
    return max(wall for wall, _ in every) / STEPS * 1e3, sum(cpu for _, cpu in every) / STEPS * 1e3


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--model", choices=list(MODELS), default="cnn")
    parser.add_argument("--batch", type=int, default=128, help="of all ranks together")
    parser.add_argument("--rounds", type=int, default=21)
    args = parser.parse_args()
    context = init()
    steps = {name: make_step(args.model, stage, context) for name, stage in STAGES.items()}
    batches = make_batches(args.model, args.batch // context.size, context.rank)
    times: dict[str, list[tuple[float, float]]] = {name: [] for name in steps}
    for number in range(args.rounds + 1):
        for name, step in steps.items():
            found = measure_round(step, batches, context)
            times[name] += [found] if number else []  # the first one fills caches
    walls = {name: [wall for wall, _ in rounds] for name, rounds in times.items()}
    rows = [
        {
            "ranks": context.size,
            "strategy": name,
            "step, ms": statistics.median(walls[name]),
            "relative time": statistics.median(
                own / other for own, other in zip(walls[name], walls["allreduce"], strict=True)
            ),
            "CPU time, ms": statistics.median(cpu for _, cpu in times[name]),
        }
        for name in steps
    ]
    if context.is_root:
        print(markdown_table(rows), flush=True)


if __name__ == "__main__":
    main()
