"""The observers of a run, unless a program names others."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from pathlib import Path

from mpidl.comm.context import Context
from mpidl.config import Config
from mpidl.log import logger
from mpidl.optim import RunState
from mpidl.sync import SynchronousStrategy
from mpidl.task import Evaluation
from mpidl.train.observers.events import Observer
from mpidl.train.observers.flight import FlightObserver
from mpidl.train.observers.metrics import CurvesObserver, MetricsObserver, ProgressObserver
from mpidl.train.observers.report import ReportObserver
from mpidl.train.observers.stopping import ResumeHint, StopObserver

CALLBACK_STATE = "callbacks"  # section of the state of a run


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
        from mpidl.train.observers.trace import TraceObserver, read_steps

        steps = read_steps(config.train.trace)
        found.append(TraceObserver(output, context, steps, together=together))
    return found


class NoCallbacks(Observer):
    """Takes the place of a `CallbackRunner` in a run without callbacks."""

    hooks: frozenset[str] = frozenset()
    trackers: Sequence[Observer] = ()
    adds_metrics = has_failed = has_stopped = is_ending = False

    def __init__(self, context: Context) -> None:
        self._context = context

    def _do_nothing(self, *args: object) -> None:
        pass

    add_state = agree = disable = end_epoch = finish = raise_failure = _do_nothing

    def is_epoch_due(self, step: int) -> bool:
        return False

    def extend(self, result: Evaluation, step: int) -> Evaluation:
        return result

    def load_state(self, state: RunState) -> None:
        note_missing_callbacks(state.take_section(CALLBACK_STATE).shared, self._context)


def note_missing_callbacks(names: Collection[str], context: Context) -> None:
    """Log the callbacks that have a state in the checkpoint, but are not part of this job."""
    if names and context.is_root:
        logger.info(f"the run had the callbacks {', '.join(names)}, but this job does not")
