"""The observers of a run, unless a program names others."""

from __future__ import annotations

from pathlib import Path

from mpidl.comm.context import Context
from mpidl.config import Config
from mpidl.sync import SynchronousStrategy
from mpidl.train.observers.events import Observer
from mpidl.train.observers.flight import FlightObserver
from mpidl.train.observers.metrics import CurvesObserver, MetricsObserver, ProgressObserver
from mpidl.train.observers.report import ReportObserver
from mpidl.train.observers.stopping import ResumeHint, StopObserver
from mpidl.train.observers.trace import TraceObserver, read_steps


def default_observers(
    config: Config, context: Context, say: object = None, *, quiet: bool = False
) -> list[Observer]:
    """Signals on every rank; metrics, curves and, unless quiet, progress on rank 0.

    Args:
        say: Ignored: observers log their messages, which `Trainer` passes to its own `say`.
    """
    output = Path(config.train.output)
    found: list[Observer] = [FlightObserver(output, context)]
    if not context.is_root:
        found.append(StopObserver())
    else:
        hint = ResumeHint(output, context.size)
        found += [hint, StopObserver(hint.tell)]
        batch = config.train.global_batch
        title = f"{config.model.name}, {context.size} rank(s), global batch {batch}"
        found += [
            MetricsObserver(output, config.train.log_every),
            CurvesObserver(output, title),
            ReportObserver(output),
            *([] if quiet else [ProgressObserver()]),
        ]
    if config.train.trace is not None:
        together = issubclass(config.sync.chosen, SynchronousStrategy)
        steps = read_steps(config.train.trace)
        found.append(TraceObserver(output, context, steps, together=together))
    return found
