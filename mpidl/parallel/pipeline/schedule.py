"""Pipeline schedules: the order of a rank's forward and backward passes over micro-batches.

A schedule generates the actions of one rank. The model-parallel training step executes them over
MPI; `mpidl.parallel.pipeline.simulate` simulates all ranks to find deadlocks, idle time and memory
use.

A rank may hold several stages ("chunks"): chunk c of rank r is stage c * ranks + r.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from functools import cache
from typing import Literal, NamedTuple

from mpidl.errors import ConfigError
from mpidl.parallel.section import SCHEDULES as SCHEDULES


class Action(NamedTuple):
    """One unit of work of a pipeline rank.

    Attributes:
        what: "forward" or "backward" pass; "weights" computes the weight gradients, if the schedule
            separates them from the backward pass; "exchange" all-reduces the final gradients over
            the data-parallel ranks (see `plan_passes`).
        micro_batch: Index of the micro-batch in the step.
        chunk: Index of the stage among this rank's stages.
    """

    what: Literal["forward", "backward", "weights", "exchange"]
    micro_batch: int
    chunk: int = 0


# (rank, ranks, micro-batches, chunks) -> the passes of the rank; for each chunk, the gradients of
# parameters in the order of the micro-batches, in which they are summed
Schedule = Callable[[int, int, int, int], Iterator[Action]]


def gpipe(rank: int, ranks: int, micro_batches: int, chunks: int = 1) -> Iterator[Action]:
    """Run all forward passes, then all backward passes (GPipe: Huang et al., 2019).

    Keeps the activations of all micro-batches.
    """
    for chunk in range(chunks):
        for index in range(micro_batches):
            yield Action("forward", index, chunk)
    for chunk in reversed(range(chunks)):
        for index in range(micro_batches):
            yield Action("backward", index, chunk)


def one_forward_one_backward(
    rank: int, ranks: int, micro_batches: int, chunks: int = 1
) -> Iterator[Action]:
    """Alternate forward and backward passes (1F1B, PipeDream-Flush: Narayanan et al., 2019).

    This takes as long as `gpipe`, but stores the activations of at most `ranks - rank`
    micro-batches.

    Raises:
        ConfigError: There are several chunks.
    """
    if chunks > 1:
        raise ConfigError(
            f"this schedule supports one stage on each rank, not {chunks}",
            setting="parallel.schedule",
            remedy='set parallel.schedule = "interleaved", or parallel.chunks = 1',
            agreed=True,
        )
    forwards = [Action("forward", index) for index in range(micro_batches)]
    backwards = [Action("backward", index) for index in range(micro_batches)]
    yield from _alternate(forwards, backwards, ranks - rank - 1)


def interleaved(rank: int, ranks: int, micro_batches: int, chunks: int = 1) -> Iterator[Action]:
    """Run 1F1B with several stages per rank (Megatron-LM: Narayanan et al., 2021).

    This divides the idle time by `chunks` and multiplies the communication by `chunks`.

    Raises:
        ConfigError: The number of micro-batches is not a multiple of the ranks.
    """
    if micro_batches % ranks:
        raise ConfigError(
            f"{micro_batches} micro-batch(es) cannot be interleaved on {ranks} ranks",
            setting="train.micro_batches",
            remedy=f"choose a multiple of {ranks} for each replica, or set parallel.schedule = "
            '"1f1b" and parallel.chunks = 1',
            agreed=True,
        )
    order = [
        (group + index, chunk)
        for group in range(0, micro_batches, ranks)
        for chunk in range(chunks)
        for index in range(ranks)
    ]
    forwards = [Action("forward", index, chunk) for index, chunk in order]
    backwards = [Action("backward", index, chunks - 1 - chunk) for index, chunk in order]
    ahead = 2 * (ranks - rank - 1) + (chunks - 1) * ranks if chunks > 1 else ranks - rank - 1
    yield from _alternate(forwards, backwards, ahead)


def _alternate(forwards: list[Action], backwards: list[Action], ahead: int) -> Iterator[Action]:
    """Yield `ahead` warmup forward passes, then alternate passes, then the remaining backwards."""
    ahead = min(ahead, len(forwards))
    yield from forwards[:ahead]
    for forward, backward in zip(forwards[ahead:], backwards, strict=False):
        yield forward
        yield backward
    yield from backwards[len(forwards) - ahead :]


def zero_bubble(rank: int, ranks: int, micro_batches: int, chunks: int = 1) -> Iterator[Action]:
    """Fill idle time with weight gradient computation (Qi et al., 2023).

    If all three kinds of pass take equally long, no rank idles after its start. Rank r keeps the
    activations of 2 * ranks - 1 - r micro-batches.

    Raises:
        ConfigError: There are several chunks.
    """
    if chunks > 1:
        one_forward_one_backward(rank, ranks, micro_batches, chunks).__next__()
    yield from _fill_bubbles(ranks, micro_batches)[rank]


@cache
def _fill_bubbles(ranks: int, micro_batches: int) -> tuple[tuple[Action, ...], ...]:
    """Build the zero-bubble schedule of all ranks greedily, assuming all passes take equal time.

    A rank prefers a backward pass, then a forward pass, then a weight gradient computation.
    """
    plans: list[list[Action]] = [[] for _ in range(ranks)]
    done: dict[tuple[int, str], int] = {}  # how many micro-batches, by rank and pass
    while any(len(plan) < 3 * micro_batches for plan in plans):
        finished = dict(done)
        for rank, plan in enumerate(plans):
            count = {what: done.get((rank, what), 0) for what in ("forward", "backward", "weights")}
            given = finished.get((rank - 1, "forward"), 0) if rank else micro_batches
            behind = (rank + 1, "backward") if rank < ranks - 1 else (rank, "forward")
            room = 2 * ranks - 1 - rank + count["weights"]
            what = ""
            if count["backward"] < finished.get(behind, 0):
                what = "backward"
            elif count["forward"] < min(given, room):
                what = "forward"
            elif count["weights"] < count["backward"]:
                what = "weights"
            if what:
                plan.append(Action(what, count[what]))  # type: ignore[arg-type]
                done[rank, what] = count[what] + 1
    return tuple(map(tuple, plans))


def plan_passes(
    schedule: Schedule, rank: int, ranks: int, micro_batches: int, chunks: int = 1
) -> list[Action]:
    """Return a rank's actions in one step; each stage ends with a gradient all-reduce."""
    passes = list(schedule(rank, ranks, micro_batches, chunks))
    last = _last_pass(passes)
    plan = []
    for action in passes:
        plan.append(action)
        if action.what == last and action.micro_batch == micro_batches - 1:
            plan.append(action._replace(what="exchange"))
    return plan


def check_plan(
    plan: Iterable[Action], chunks: int, *, defers: bool, reduces: bool, gathers: bool
) -> None:
    """Check that the model and the strategy support a schedule.

    Args:
        plan: One rank's actions in a step.
        defers: Whether the model can defer its weight gradients.
        reduces: Whether the strategy reduces gradients after every micro-batch.
        gathers: Whether parameters are gathered on demand (ZeRO stage 3).
    """
    apart = any(action.what == "weights" for action in plan)
    what, remedy = "", 'set parallel.schedule = "1f1b"'
    if apart and not defers:
        what = (
            "this schedule defers weight gradients, which is not supported by activation "
            "checkpointing (recompute) or by layers that compute all gradients at once"
        )
    elif reduces and chunks > 1:
        what = (
            "this strategy reduces gradients after every micro-batch, so it cannot be used with "
            "several stages per rank (chunks)"
        )
        remedy += ', or sync.strategy = "allreduce"'
    elif apart and gathers:
        what = "this schedule defers weight gradients, which ZeRO stage 3 does not support"
        remedy += ", or sync.stage = 2"
    if what:
        raise ConfigError(what, setting="parallel.schedule", remedy=remedy)


def _last_pass(plan: list[Action]) -> str:
    """Return the last kind of action of each micro-batch: "weights" or "backward"."""
    return "weights" if any(action.what == "weights" for action in plan) else "backward"


def most_in_flight(plan: Iterable[Action]) -> int:
    """Return the peak number of unfinished micro-batches in any of this rank's stages."""
    actions = list(plan)
    last = _last_pass(actions)
    in_flight: dict[int, int] = {}
    peak = 0
    for what, _, chunk in actions:
        in_flight[chunk] = in_flight.get(chunk, 0) + (what == "forward") - (what == last)
        peak = max(peak, in_flight[chunk])
    return peak


# The public name
PIPELINE_SCHEDULES = SCHEDULES
