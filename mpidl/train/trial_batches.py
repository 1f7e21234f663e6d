"""Tries a new run's largest and smallest batches before its first step.

The passes run on each rank without collectives, so a failure cannot block other ranks. Afterwards
the weights are copied back and PyTorch modules are constructed again, so the run is not affected.
Runs with model parallelism, ZeRO stage 3 or differential privacy are not tried.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from typing import Any

from mpidl.assembly.python_state import modules_of
from mpidl.base.usercode.python_state import PythonState
from mpidl.errors import DataError, MpidlError, NumericsError, is_out_of_memory
from mpidl.task.spec import CUSTOM
from mpidl.train.assemble import Parts
from mpidl.train.step.engine import passes_of

Attempt = Callable[[int], object]  # runs the first (0) or the last (-1) batch; collective


def fits_memory(parts: Parts) -> bool:
    """Return whether a full training batch and validation batch fit into memory. Collective."""
    if not _can_try(parts):
        return True
    with _leaving_no_trace(parts):
        train = partial(_train, parts, with_backward=not parts.strategy.reduces_micro_batches)
        attempts: list[Callable[[int], None]] = [train]
        if parts.evaluator is not None and parts.task.spec.task == CUSTOM:
            attempts.append(parts.evaluator.try_batch)
        failures = [is_out_of_memory(_find_error(parts, attempt, 0)) for attempt in attempts]
    return not any(parts.data.context.allgather_object(any(failures), bool))


def try_last_batches(parts: Parts, planned_steps: int) -> None:
    """Run the user's code on the incomplete batch at the end of each dataset. Collective.

    An error is ignored if the first batch fails too. It may then be caused by the trial, and
    otherwise the run reports it.

    Raises:
        MpidlError: Only the last batch fails; on all ranks.
    """
    if not (_can_try(parts) and parts.step.shared.python.is_active):
        return
    attempts: dict[str, tuple[Attempt, str]] = {}
    sampler, evaluator = parts.feed.sampler, parts.evaluator
    samples = sampler.count(parts.steps - 1)
    if samples < sampler.count(0) and parts.steps <= planned_steps:
        remedy = "set data.drop_last = true, choose another train.global_batch, or "
        attempts[f"each epoch, with {samples} sample(s),"] = partial(_train, parts), remedy
    while evaluator is not None:
        if evaluator.has_untried_last_batch():
            attempts[f"the dataset {evaluator.reader.place}"] = evaluator.try_batch, ""
        evaluator = evaluator.final_test
    with _leaving_no_trace(parts) if attempts else ExitStack():
        for name, (attempt, remedy) in attempts.items():
            if (error := _find_error(parts, attempt, -1)) and not _find_error(parts, attempt, 0):
                what = f"the last batch of {name} fails: {error.what}"
                raise error.replace(what=what, remedy=remedy + error.remedy) from error


def _can_try(parts: Parts) -> bool:
    is_sharded = parts.step.division is not None or parts.model.parameters.gathers_in_passes
    return not is_sharded and parts.private is None


def _find_error(parts: Parts, attempt: Attempt, index: int) -> MpidlError | None:
    try:
        attempt(index)
    except MpidlError as error:
        # Only the ranks whose read has failed would repeat it, which hangs a collective read.
        is_collective = parts.plan.config.data.driver == "mpio-collective"
        if not error.agreed or (is_collective and isinstance(error, DataError)):
            raise
        return error
    return None


@contextmanager
def _leaving_no_trace(parts: Parts) -> Iterator[None]:
    """Undo what the passes in a `with` block do to the model and the loss. Collective."""
    model, loss = parts.model, parts.step.loss
    modules, runtime = modules_of(model).values(), model.runtime
    arrays = [model.parameters.statistics, *([model.parameters.values] if modules else [])]
    with parts.data.context.fail_together("saving the state of the model"):
        copies = [model.ops.to_host(array).copy() for array in arrays]
        holders = [*modules, *([loss] if isinstance(loss, PythonState) else [])]
        restores = [holder.begin_trial() for holder in holders]
    reduce, weight = runtime.reduce, runtime.sample_weight
    yield
    runtime.reduce, runtime.sample_weight = reduce, weight
    with parts.data.context.fail_together("restoring the state of the model"):
        parts.step.dynamic.end_step()
        for array in arrays:
            array[...] = model.ops.to_device(copies.pop(0))
        if modules:
            from mpidl.adapter.memory import trim_heap

            trim_heap()
        for restore in restores:
            restore()


def _train(parts: Parts, index: int, *, with_backward: bool = False) -> None:
    """Run the micro-batches of the first (0) or the last (-1) step of an epoch. Collective."""
    context, model, activity = parts.data.context, parts.model, "trying a training batch"
    passes = passes_of(parts.step)
    with closing(parts.feed.epoch(0, index % parts.steps)) as batches:
        with context.fail_together(activity):
            micro_batches = iter(next(batches).micro_batches)
        for _ in range(parts.step.micro_batches):
            with context.fail_together(activity):
                pair = next(micro_batches)
            size = 0 if pair is None else len(pair[1])
            sizes = context.allgather_object(size, int)
            is_shared = model.needs_collective and sum(sizes) > size > 0
            # Synchronized batch norm gets the sums of as many samples as all ranks have.
            model.runtime.reduce = partial(_scale, sum(sizes) / size) if is_shared else None
            # These statistics have too little variance, which may make the loss NaN.
            ignored = (NumericsError,) if is_shared else ()
            with context.fail_together(activity), suppress(*ignored):
                if pair is not None and size:
                    passes.try_pass(pair, with_backward=with_backward)


def _scale(factor: float, sums: Any) -> None:
    sums *= factor
