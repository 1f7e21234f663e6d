"""One slow rank: throughput with even and with measured shares.

    mpirun -n 2 python scripts/bench/step/uneven.py RUN.toml --slower 3

The last rank sleeps after each pass, in proportion to what it has computed. Prints the throughput
of both runs after the first epoch, as shares of the sum of the ranks' own speeds, measured in the
same runs; and the largest difference between the two loss curves.
"""

from __future__ import annotations

import argparse
import statistics
import time
from typing import Any

from msgspec.structs import replace

from mpidl.comm.context import Context, init
from mpidl.config import Config, load_config
from mpidl.observe.table import markdown_table
from mpidl.train.feed.shares import Speedometer
from mpidl.train.observers.events import Observer, StepRecord
from mpidl.train.step.engine import passes_of
from mpidl.train.trainer import Trainer


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("config")
    parser.add_argument("--slower", type=float, default=3.0)
    parser.add_argument(
        "--sample-ms",
        type=float,
        default=0.0,
        help="let all ranks take at least so long for a sample: for machines that are busy",
    )
    parser.add_argument("--set", action="append", default=[], dest="overrides")
    args = parser.parse_args()
    context = init()
    config = load_config(args.config, args.overrides)
    found = {way: train(config, way, context, args) for way in ("even", "measured")}
    if context.is_root:
        curves = [found[way].pop("losses") for way in found]
        difference = max(abs(a - b) for a, b in zip(*curves, strict=True))
        print(f"losses differ by {difference:.1e} at most")
        print(markdown_table([{"train.shares": way} | row for way, row in found.items()]))


class Clock(Observer):
    """Notes when steps end, and their losses."""

    def __init__(self) -> None:
        self.ends: list[float] = []
        self.losses: list[float] = []

    def step_finished(self, record: StepRecord) -> None:
        self.ends.append(time.perf_counter())
        self.losses.append(record.loss)


def train(
    config: Config, shares: Any, context: Context, args: argparse.Namespace
) -> dict[str, Any]:
    config = replace(config, train=replace(config.train, shares=shares))
    clock = Clock()
    trainer = Trainer(config, context, observers=[clock], say=print if context.is_root else _quiet)
    slow_down(trainer, args.slower if context.rank == context.size - 1 else 1, args.sample_ms / 1e3)
    meter, step = Speedometer(trainer.parts.strategy), trainer.parts.step
    step.observers = [*step.observers, meter]
    accumulator = passes_of(step).accumulator
    accumulator.send = meter.time(accumulator.send)
    trainer.prepare(overwrite=True)
    trainer.run()
    trainer.close()
    seconds = context.allgather_object(meter.report().seconds, float)
    steps = [b - a for a, b in zip(clock.ends, clock.ends[1:], strict=False)][trainer.parts.steps :]
    speed = config.train.global_batch / statistics.median(steps)
    own = sum(1 / each for each in seconds)
    return {
        "samples/s": speed,
        "ranks alone": " + ".join(f"{1 / each:,.0f}" for each in seconds),
        "relative throughput": f"{100 * speed / own:.0f} %",
        "losses": clock.losses,
    }


def slow_down(trainer: Trainer, times: float, seconds: float) -> None:
    """Let each pass of this rank take `times` as long, or as `seconds` a sample."""
    passes = passes_of(trainer.parts.step).runner
    run = passes.run

    def slow(x: Any, *rest: Any) -> Any:
        started = time.perf_counter()
        result = run(x, *rest)
        taken = time.perf_counter() - started
        time.sleep(max(times * max(taken, seconds * len(x)) - taken, 0))
        return result

    passes.run = slow  # type: ignore[method-assign]


def _quiet(text: str) -> None:
    """Say nothing."""


if __name__ == "__main__":
    main()
