"""What the flight recorder and the learned limits cost: steps with and without, in turns.

    mpirun -n 2 python scripts/bench/step/recorder.py

Rounds with and without alternate in time; each round is as slow as its slowest rank. Printed are
the fastest rounds, which a busy machine disturbs least, and the median of the ratios of neighboring
rounds with its quartiles. The
model is the MLP of train_step.py, the shortest step there; the all-reduces are of 4 bytes, through
shared memory and by messages.
"""

from __future__ import annotations

import statistics
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import numpy as np
from train_step import MODELS, build, make_batches, our_stepper

from mpidl.collectives import all_reduce
from mpidl.comm import phases
from mpidl.comm.context import Context, init
from mpidl.fault.limits import Limits
from mpidl.fault.recorder import Recorder
from mpidl.observe.table import markdown_table

ROUNDS = 600
WARM = 8


def timed(work: Callable[[], None], repeats: int, context: Context) -> float:
    """Seconds of one repetition on the slowest rank."""
    context.barrier()
    begin = time.perf_counter()
    for _ in range(repeats):
        work()
    spent = np.array([time.perf_counter() - begin])
    all_reduce(spent, comm=context.comm, op="max")
    return float(spent[0]) / repeats


def compare(
    name: str, work: Callable[[], None], repeats: int, context: Context
) -> dict[str, object]:
    """What the recorder costs `work`: the row of the table."""
    folder = Path(context.bcast_object(tempfile.mkdtemp(), str))
    times: dict[bool, list[float]] = {False: [], True: []}
    for turn in range(2 * ROUNDS):
        on = turn % 4 in (1, 2)  # neither is always the first
        if on:
            recorder = Recorder(folder, context.rank, context.size)
            limits = Limits(None, {})
            phases.listen(limits.entered)
        for _ in range(min(repeats, WARM)):  # the pages of the file appear with the first rounds
            work()
        times[on].append(timed(work, repeats, context))
        if on:
            recorder.close()
            phases.forget(limits.entered)
    ratios = [on / off for on, off in zip(times[True], times[False], strict=True)]
    low, middle, high = statistics.quantiles(ratios, n=4)
    off, on_ = (1e6 * min(times[each]) for each in (False, True))
    return {
        "what": name,
        "without, us": off,
        "with, us": on_,
        "relative time": f"{middle:.4f}",
        "quartiles": f"{low:.4f} to {high:.4f}",
    }


def main() -> None:
    context = init()
    _, _, _, batch, lr = MODELS["mlp"]
    step = our_stepper(context, build("mlp", context), lr)
    batches = make_batches("mlp", batch, context.rank)
    turn = iter(range(1 << 40))
    value, reduce = np.ones(1, np.float32), partial(all_reduce, comm=context.comm)
    rows = [
        compare("MLP step", lambda: void(step(*batches[next(turn) % 8])), 8, context),
        compare("all-reduce of 4 B", lambda: reduce(value), 1000, context),
        compare("the same by messages", lambda: reduce(value, algorithm="doubling"), 300, context),
    ]
    if context.is_root:
        print(markdown_table(rows))
        folder = Path(tempfile.mkdtemp())
        recorder = Recorder(folder, 0, 1)
        begin = time.perf_counter()
        for index in range(100_000):
            phases.enter("read", index)
        print(f"one phase: {10 * (time.perf_counter() - begin):.2f} us")
        recorder.close()


def void(value: float) -> None:
    """Drop a result."""


if __name__ == "__main__":
    main()
