"""Describes the ranks that a stalled collective waits for, from their answers to the watchdog."""

from __future__ import annotations

from itertools import islice

from mpidl.comm.activity import PROGRAM_ENDED, Activity, RankActivity

NAMED = 20  # maximum number of ranks listed in a report


def find_missing_ranks(group: Activity, answers: dict[int, RankActivity]) -> dict[int, str]:
    """Return {rank: description of its state} for ranks that are not in the collective."""
    missing = {}
    count, call, *_ = answers[group.rank]
    for rank in range(group.size):
        state = answers.get(rank)
        if state is None:
            missing[rank] = (
                f"rank {rank} does not answer: it has ended, is stopped, or computes without "
                "letting Python run"
            )
        elif state.call and not group.is_lockstep:
            continue  # it waits too
        elif state.begun < count or not state.call:
            where = (
                f"; it is in {state.stack}"
                if state.stack != PROGRAM_ENDED
                else f": {PROGRAM_ENDED}"
            )
            missing[rank] = f"rank {rank} has not arrived{where}"
        elif state.call != call:
            missing[rank] = f"rank {rank} is in another collective: {state.call}"
    silent = {rank: text for rank, text in missing.items() if rank not in answers}
    return silent if silent and not group.is_lockstep else missing


def format_missing_ranks(missing: dict[int, str]) -> list[str]:
    """Return the report lines for the first `NAMED` missing ranks."""
    rest = len(missing) - NAMED
    return [*islice(missing.values(), NAMED), *[f"and {rest} more ranks"] * (rest > 0)]


def describe_ended_rank(group: Activity, finished: int, rank: int, call: str) -> str:
    """Return the report that `rank` waits for the rank `finished`, whose program has ended."""
    who = f"rank {finished}"
    if group.world[finished] != finished:
        who += f" (rank {group.world[finished]} of the job)"
    return (
        f"the program of {who} has ended, and rank {rank} waits for it in {call}\n"
        "  what to do: run the same steps on all ranks, and base the decision to stop on a "
        "value that all ranks share, such as the mean of a loss (mpidl.distributed.all_reduce)"
    )
