"""What a trace (`train.trace`) costs: real runs whose blocks of steps are traced in turns.

    mpirun -n 2 python scripts/bench/step/trace.py [NAME ...]

Needs the sample data (make data). Each run alternates between short blocks with and without a
trace. Printed are the medians of the ratios of neighboring blocks, with their quartiles: of the
processor time of rank 0, which a busy machine disturbs least, and of the time that passed. Writing
the trace happens once, and is timed by itself.
"""

from __future__ import annotations

import statistics
import sys
import tempfile
import time
from dataclasses import replace
from pathlib import Path

from msgspec import structs

from mpidl.comm.context import Context, init
from mpidl.config import load_config
from mpidl.train.observers.defaults import FlightObserver
from mpidl.train.observers.events import Observer, RunStart, StepRecord
from mpidl.train.observers.trace import TraceObserver
from mpidl.train.trainer import Trainer

EXAMPLES = Path(__file__).parents[3] / "examples" / "fashion-mnist"
STEPS = 8  # of a block
# Configuration, blocks, and settings; "short": the shortest step that anybody trains
RUNS = {
    "short": ("mlp.toml", 600, ["model.hidden=[16]", "train.global_batch=32"]),
    "mlp.toml": ("mlp.toml", 160, []),
    "cnn.toml": ("cnn.toml", 40, []),
}


class Turns(Observer):
    """Traces every second block of steps, and times all.

    Args:
        context: The ranks.
    """

    def __init__(self, context: Context) -> None:
        self._context = context
        self._folder = Path(tempfile.mkdtemp())
        self._trace: TraceObserver | None = None
        self._begun = (0.0, 0.0)
        self.times: dict[bool, list[tuple[float, float]]] = {False: [], True: []}

    def run_started(self, start: RunStart) -> None:
        """Keep what a trace is started with."""
        self._start = start

    def step_finished(self, record: StepRecord) -> None:
        """After the last step of a block: note its times, and begin the next one."""
        block, rest = divmod(record.step, STEPS)
        if rest:
            if self._trace is not None:
                self._trace.step_finished(record)
            return
        ended = time.process_time(), time.perf_counter()
        spent = (ended[0] - self._begun[0], ended[1] - self._begun[1])
        self.times[self._trace is not None].append(spent)
        self.close()
        steps = (record.step + 1, record.step + STEPS)
        self._trace = TraceObserver(self._folder, self._context, steps)
        self._trace.run_started(replace(self._start, step=record.step))
        if block % 4 in (0, 3):  # neither is always the first, and both begin alike
            self.close()
        self._begun = time.process_time(), time.perf_counter()

    def close(self) -> None:
        """End a trace without writing it."""
        if self._trace is not None:
            self._trace.close()
            self._trace = None


def measure(name: str, context: Context, *own: str) -> None:
    """Run one configuration, and print what its traces cost."""
    file, blocks, settings = RUNS[name]
    output = context.bcast_object(tempfile.mkdtemp(), str)
    usual = [f"train.max_steps={STEPS * blocks}", "train.epochs=1000", f"train.output={output}/run"]
    config = load_config(EXAMPLES / file, [*usual, *settings, *own])
    config = structs.replace(config, data=structs.replace(config.data, test=None))
    turns = Turns(context)
    trainer = Trainer(config, context, observers=[FlightObserver(Path(output), context), turns])
    trainer.prepare()
    trainer.run()
    trainer.close()
    if context.is_root:
        pairs = [*zip(turns.times[True][2:], turns.times[False][2:], strict=False)]
        for kind, at in (("processor time", 0), ("time", 1)):
            low, middle, high = statistics.quantiles([on[at] / off[at] for on, off in pairs], n=4)
            step = 1e6 * statistics.median(off[at] for _, off in pairs) / STEPS
            print(
                f"{' '.join([name, *own])}, {context.size} rank(s): {kind} {step:,.0f} us a step, "
                f"with a trace x {middle:.4f} (quartiles {low:.4f} to {high:.4f}, "
                f"{len(pairs)} pairs)",
                flush=True,
            )


def main() -> None:
    context = init()
    for name in sys.argv[1:] or RUNS:
        measure(name, context)
        if context.size > 1:  # by messages, as between nodes
            measure(name, context, "sync.algorithm=ring")


if __name__ == "__main__":
    main()
