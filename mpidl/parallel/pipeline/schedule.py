"""Schedules of a pipeline: in which order a rank does the passes of its micro-batches.

A schedule is a generator of actions, written from the point of view of one rank. Interpreters give
the actions a meaning: `mpidl.train.step.divided` runs them over MPI,
`mpidl.parallel.pipeline.simulate` plays all ranks in one process and finds deadlocks, idle time and
memory.

A rank may have several stages of the model ("chunks"): chunk c of rank r is stage c * ranks + r.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from functools import cache
from typing import Literal, NamedTuple

from mpidl.errors import ConfigError
from mpidl.parallel.section import SCHEDULES as SCHEDULES


class Action(NamedTuple):
    """What a rank does for one of its stages.

    Attributes:
        what: "forward": take the activations of the stage before, and hand on the output;
            "backward": take the gradient of the output from the next stage, and hand back that of
            the input; "weights": compute the gradients of the parameters. In a schedule without
            that action the backward pass does so too. "exchange": sum the gradients, which are
            complete, over the ranks that have other samples; see `plan_passes`.
        micro_batch: Number of the micro-batch in the step.
        chunk: Number of the stage among those of this rank.
    """

    what: Literal["forward", "backward", "weights", "exchange"]
    micro_batch: int
    chunk: int = 0


# (rank, ranks, micro-batches, chunks) -> the passes of the rank; for each chunk, the gradients of
# parameters in the order of the micro-batches, in which they are summed
Schedule = Callable[[int, int, int, int], Iterator[Action]]


def gpipe(rank: int, ranks: int, micro_batches: int, chunks: int = 1) -> Iterator[Action]:
    """All forward passes, then all backward passes (Huang et al., 2019).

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
    """A backward pass as soon as there can be one (Narayanan et al., 2019, PipeDream-Flush).

    Takes as long as `gpipe`, and keeps the activations of `ranks - rank` micro-batches at most.

    Raises:
        ConfigError: There are several chunks.
    """
    if chunks > 1:
        raise ConfigError(
            f"this schedule has one stage on each rank, not {chunks}",
            setting="parallel.schedule",
            remedy='set parallel.schedule = "interleaved", or parallel.chunks = 1',
            agreed=True,
        )
    forwards = [Action("forward", index) for index in range(micro_batches)]
    backwards = [Action("backward", index) for index in range(micro_batches)]
    yield from _alternate(forwards, backwards, ranks - rank - 1)


def interleaved(rank: int, ranks: int, micro_batches: int, chunks: int = 1) -> Iterator[Action]:
    """As "1f1b" with several stages on each rank (Narayanan et al., 2021, Megatron-LM).

    The pipeline fills and drains in smaller steps: ranks wait 1 / chunks as long, and exchange
    chunks times as many activations.

    Raises:
        ConfigError: The number of micro-batches is not a multiple of the ranks.
    """
    if micro_batches % ranks:
        raise ConfigError(
            f"{micro_batches} micro-batch(es) cannot be interleaved on {ranks} ranks",
            setting="train.micro_batches",
            remedy=f'choose a multiple of {ranks} for each replica, or parallel.schedule = "1f1b"',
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
    """Some forward passes, then one of each in turn, then the backward passes that are left."""
    ahead = min(ahead, len(forwards))
    yield from forwards[:ahead]
    for forward, backward in zip(forwards[ahead:], backwards, strict=False):
        yield forward
        yield backward
    yield from backwards[len(forwards) - ahead :]


def zero_bubble(rank: int, ranks: int, micro_batches: int, chunks: int = 1) -> Iterator[Action]:
    """Gradients of parameters are computed while a rank would wait (Qi et al., 2023).

    Once it has begun no rank waits, if the three passes take equally long; rank r keeps the
    activations of 2 * ranks - 1 - r micro-batches.

    Raises:
        ConfigError: There are several chunks.
    """
    if chunks > 1:
        one_forward_one_backward(rank, ranks, micro_batches, chunks).__next__()
    yield from _fill_bubbles(ranks, micro_batches)[rank]


@cache
def _fill_bubbles(ranks: int, micro_batches: int) -> tuple[tuple[Action, ...], ...]:
    """Play all ranks with passes of one time unit; each does what is most urgent and possible."""
    plans: list[list[Action]] = [[] for _ in range(ranks)]
    done: dict[tuple[int, str], int] = {}  # how many micro-batches, by rank and pass
    time = 0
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
        time += 1
    return tuple(map(tuple, plans))


def plan_passes(
    schedule: Schedule, rank: int, ranks: int, micro_batches: int, chunks: int = 1
) -> list[Action]:
    """All that a rank does in a step: its passes, and an exchange as soon as a stage has done them.

    Args:
        schedule: Gives the order of the passes.
        rank: Number of the rank in the pipeline.
        ranks: Number of ranks of the pipeline.
        chunks: Stages of each rank.
    """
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
    """Refuse a schedule that the model or the strategy cannot follow.

    Args:
        plan: What a rank does in a step.
        chunks: Stages of each rank.
        defers: Whether the gradients of parameters can be computed later.
        reduces: Whether the strategy takes the gradients of each micro-batch.
        gathers: Whether parameters are there only while a pass is at their layer.
    """
    apart = any(action.what == "weights" for action in plan)
    what, remedy = "", 'set parallel.schedule = "1f1b"'
    if apart and not defers:
        what = (
            "the gradients of parameters cannot wait: recomputed blocks (recompute) overwrite "
            "what they depend on, and some layers compute all gradients at once"
        )
    elif reduces and chunks > 1:
        what = (
            "this strategy sends the gradients of each micro-batch from the last layer to the "
            "first, but the stages of a rank (chunks) pass several micro-batches in turn"
        )
        remedy += ', or sync.strategy = "allreduce"'
    elif apart and gathers:
        what = "in stage 3 of zero parameters are there only while a pass is at their layer"
        remedy += ", or sync.stage = 2"
    if what:
        raise ConfigError(what, setting="parallel.schedule", remedy=remedy)


def _last_pass(plan: list[Action]) -> str:
    """After which a micro-batch has left a stage."""
    return "weights" if any(action.what == "weights" for action in plan) else "backward"


def most_in_flight(plan: Iterable[Action]) -> int:
    """The most micro-batches of a chunk that a rank has begun and not finished at any time."""
    actions = list(plan)
    last = _last_pass(actions)
    held: dict[int, int] = {}
    most = 0
    for what, _, chunk in actions:
        held[chunk] = held.get(chunk, 0) + (what == "forward") - (what == last)
        most = max(most, held[chunk])
    return most


# The public name
PIPELINE_SCHEDULES = SCHEDULES
