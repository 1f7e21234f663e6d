"""Simulates a pipeline schedule to find its step time, idle time, memory use and deadlocks."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from mpidl.errors import ConfigError
from mpidl.parallel.pipeline.schedule import Action, Schedule, most_in_flight, plan_passes

# What a rank has to do with a micro-batch before another pass of it
BEFORE: dict[str, Literal["forward", "backward"]] = {"backward": "forward", "weights": "backward"}


@dataclass(frozen=True)
class Timeline:
    """The result of simulating one pipeline step.

    Attributes:
        seconds: Duration of the step, including the gradient all-reduce.
        busy: Seconds that each rank spends computing or all-reducing.
        in_flight: For each rank, the peak number of micro-batches whose activations a stage stores.
    """

    seconds: float
    busy: tuple[float, ...]
    in_flight: tuple[int, ...]

    @property
    def bubble(self) -> float:
        """Return the mean fraction of the time in which a rank is idle."""
        return 1 - sum(self.busy) / (len(self.busy) * self.seconds)


def simulate(
    schedule: Schedule,
    micro_batches: int,
    forward: Sequence[float],
    backward: Sequence[float],
    transfer: float = 0.0,
    *,
    chunks: int = 1,
    weights: float = 0.5,
    exchange: Sequence[float] = (),
) -> Timeline:
    """Simulate one step of a pipeline schedule.

    Args:
        schedule: An entry of `PIPELINE_SCHEDULES`, or a custom schedule function.
        forward: Forward time of one micro-batch on each rank, in seconds.
        backward: Backward time of one micro-batch on each rank, including weight gradients.
        transfer: Seconds to send a result to the neighboring stage.
        chunks: Number of stages per rank.
        weights: Fraction of the backward time spent on weight gradients, if the schedule defers
            them.
        exchange: Gradient all-reduce time of each rank, in seconds; zero by default.

    Raises:
        ConfigError: The schedule deadlocks, violates a dependency or omits a pass.
    """
    ranks = len(forward)
    plans = [plan_passes(schedule, rank, ranks, micro_batches, chunks) for rank in range(ranks)]
    apart = any(action.what == "weights" for action in plans[0])
    exchange = exchange or [0.0] * ranks
    shares = {"forward": 1.0, "backward": 1 - weights * apart, "weights": weights, "exchange": 1.0}
    times = {"forward": forward, "backward": backward, "weights": backward, "exchange": exchange}
    done: dict[tuple[int, Action], float] = {}
    clocks, positions = [0.0] * ranks, [0] * ranks
    moved = True
    while moved:
        moved = False
        for rank, plan in enumerate(plans):
            while positions[rank] < len(plan):
                action = plan[positions[rank]]
                needed = [
                    done.get(dependency) for dependency in _needs(rank, ranks, action, chunks)
                ]
                before = BEFORE.get(action.what)
                if None in needed or (before and (rank, action._replace(what=before)) not in done):
                    break
                ready = max((at + transfer for at in needed if at is not None), default=0.0)
                takes = times[action.what][rank]
                clocks[rank] = max(clocks[rank], ready) + takes * shares[action.what] / chunks
                done[rank, action] = clocks[rank]
                positions[rank] += 1
                moved = True
    _check_complete(plans, positions, micro_batches, chunks, apart=apart)
    busy = tuple(
        micro_batches * (forward[rank] + backward[rank]) + exchange[rank] for rank in range(ranks)
    )
    return Timeline(max(clocks), busy, tuple(map(most_in_flight, plans)))


def _needs(rank: int, ranks: int, action: Action, chunks: int) -> list[tuple[int, Action]]:
    """Return the passes of other ranks on which an action depends."""
    if action.what in ("weights", "exchange"):
        return []
    step = -1 if action.what == "forward" else 1
    stage = action.chunk * ranks + rank + step
    if not 0 <= stage < ranks * chunks:
        return []
    return [(stage % ranks, action._replace(chunk=stage // ranks))]


def _check_complete(
    plans: list[list[Action]],
    positions: list[int],
    micro_batches: int,
    chunks: int,
    *,
    apart: bool,
) -> None:
    stuck = {
        rank: plan[at]
        for rank, (plan, at) in enumerate(zip(plans, positions, strict=True))
        if at < len(plan)
    }
    if stuck:
        raise ConfigError(f"deadlock in the pipeline schedule: these ranks wait forever: {stuck}")
    passes = ("forward", "backward", *(["weights"] if apart else []))
    whole = {
        (what, index, chunk)
        for what in passes
        for index in range(micro_batches)
        for chunk in range(chunks)
    } | {Action("exchange", micro_batches - 1, chunk) for chunk in range(chunks)}
    for rank, plan in enumerate(plans):
        if len(plan) != len(whole) or set(plan) != whole:
            raise ConfigError(
                f"in this pipeline schedule, rank {rank} does not run each pass exactly once"
            )


# The public name
simulate_pipeline = simulate
