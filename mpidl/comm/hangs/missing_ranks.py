"""Describes the ranks that a stalled collective waits for, from their answers to the watchdog."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Sequence

from mpidl.comm import mpi
from mpidl.comm.activity import (
    ANY_PEER,
    CREATION,
    PROGRAM_ENDED,
    Activity,
    RankActivity,
    find_activity,
    hash_key,
    retired,
)
from mpidl.comm.hangs.stacks import at_line, read_stacks
from mpidl.comm.phases import ALL_ARRIVED

NAMED = 20  # maximum number of lines in a report, and of ranges of ranks in a line
SILENT = "does not answer: it has ended, is stopped, or computes without letting Python run"
DEADLOCK_REMEDY = (
    "make the same collective calls on all ranks, in the same order and with the same "
    "arguments; look for a branch or a loop length that depends on the rank"
)
_PLURALS = {"has": "have", "is": "are", "does": "do", "waits": "wait"}


def explain_setup(entry_points: Iterable[str]) -> str:
    """Return the remedy if a call between some ranks waits for the set-up of its group, or "".

    Args:
        entry_points: The functions of mpidl within which ranks are creating a group.
    """
    for name in entry_points:
        if name in ("send", "recv", "run_rounds"):
            return (
                f"call mpidl.collectives.get_group(comm) once on all ranks before this {name}: "
                "mpidl's first call on a communicator needs all its ranks"
            )
    return ""


def _explain_setup_of(states: dict[int, RankActivity]) -> str:
    return explain_setup(state.entry_point for state in states.values() if state.call == CREATION)


def describe_activity(
    group_id: bytes, wanted: int, helpers: Sequence[Callable[[], str]]
) -> RankActivity:
    """Return this rank's state; include its stack if it has not reached collective `wanted`.

    Args:
        helpers: Describe the processes that this rank waits for.
    """
    group = find_activity(group_id)
    count, call = group.awaited() if group is not None else (-1, None)
    stack = PROGRAM_ENDED if mpi.is_ending() else ""
    main = read_stacks().get(threading.main_thread().ident)
    line = "" if main is None else main.user_line
    if wanted >= 0 and not stack and main is not None and (call is None or count < wanted):
        stack = main.entry_point or main.innermost
        for describe in helpers[:1]:
            stack = f"a wait for {describe()}"
    if group is None:
        final = (total for key, total in list(retired) if hash_key(key) == group_id)
        return RankActivity(count, "", stack, next(final, -1), line=line)
    peer = group.peer if group.is_lockstep else ANY_PEER
    entry_point = "" if main is None else main.entry_point
    collectives = count - group.pairwise
    return RankActivity(count, str(call or ""), stack, collectives, peer, line, entry_point)


def find_missing_ranks(group: Activity, answers: dict[int, RankActivity]) -> dict[int, str]:
    """Return {rank: description of its state} for ranks that are not in the collective."""
    missing = {}
    count, call, *_ = answers[group.rank]
    for rank in range(group.size):
        state = answers.get(rank)
        if state is None:
            missing[rank] = SILENT
        elif state.call and not group.is_lockstep:
            continue  # it waits too
        elif state.begun < count or not state.call:
            if state.stack == PROGRAM_ENDED:
                missing[rank] = f"has not arrived: {PROGRAM_ENDED}"
            else:
                missing[rank] = f"has not arrived; it is in {state.stack}{at_line(state.line)}"
        elif state.call != call:
            missing[rank] = f"is in another collective: {state.call}{at_line(state.line)}"
    silent = {rank: text for rank, text in missing.items() if rank not in answers}
    return silent if silent and not group.is_lockstep else missing


def format_missing_ranks(states: dict[int, str]) -> list[str]:
    """Return a line for each set of ranks with the same state, which starts with a verb."""
    by_state: dict[str, list[int]] = {}
    for rank, state in sorted(states.items()):
        by_state.setdefault(state, []).append(rank)
    lines = []
    for state, ranks in list(by_state.items())[:NAMED]:
        if len(ranks) > 1:
            verb, rest = state.split(" ", 1)
            state = f"{_PLURALS[verb]} {rest}".replace(" it ", " each ").replace(" its ", " their ")
        lines.append(f"{format_rank_list(ranks)} {state}")
    if unlisted := sum(map(len, list(by_state.values())[NAMED:])):
        lines.append(f"and {unlisted} more ranks")
    return lines


def format_rank_list(ranks: Sequence[int]) -> str:
    """Format ascending ranks, such as "rank 1" or "ranks 0, 2-1023"."""
    if len(ranks) == 1:
        return f"rank {ranks[0]}"
    runs: list[list[int]] = []
    for rank in ranks:
        if not runs or runs[-1][-1] != rank - 1:
            runs.append([])
        runs[-1].append(rank)
    names = [
        f"{run[0]}-{run[-1]}" if len(run) > 2 else ", ".join(map(str, run)) for run in runs[:NAMED]
    ]
    unlisted = sum(map(len, runs[NAMED:]))
    return f"ranks {', '.join(names)}" + (f" and {unlisted} others" if unlisted else "")


def describe_timeout(
    group: Activity,
    seconds: float,
    answers: dict[int, RankActivity],
    missing: dict[int, str] | None,
    *,
    is_deadlock: bool,
) -> str:
    """Return the report of a timeout. `missing` is None if the other ranks could not be asked."""
    head = f"{answers[group.rank].call} has waited for over {seconds:g} s in group {group.name!r}"
    if missing is None:
        lines = ["without MPI_THREAD_MULTIPLE, the other ranks cannot be asked where they are"]
    elif missing or is_deadlock:
        lines = format_missing_ranks(missing)
    else:
        lines = [ALL_ARRIVED]
    arrived = {rank: state for rank, state in answers.items() if rank not in (missing or ())}
    if setup := _explain_setup_of(answers):
        remedy = f"what to do: {setup}"
    elif is_deadlock:
        remedy = f"this is a deadlock\n  what to do: {DEADLOCK_REMEDY}"
    else:
        option = "MPIDL_WATCHDOG, in seconds" if group.timeout is None else "timeout= of the group"
        remedy = (
            f"what to do: check those ranks; if they are only slow, set a longer limit ({option})"
        )
    return "\n  ".join([head, *lines, *_format_lines(arrived), remedy])


def _format_lines(states: dict[int, RankActivity]) -> list[str]:
    return format_missing_ranks(
        {
            rank: f"{'waits' if state.call else 'is'} at {state.line}"
            for rank, state in states.items()
            if state.line and state.stack != PROGRAM_ENDED
        }
    )


def describe_ended_rank(
    group: Activity, finished: int, rank: int, states: dict[int, RankActivity]
) -> str:
    """Return the report that `rank` waits for the rank `finished`, whose program has ended."""
    who = f"rank {finished}"
    if group.world[finished] != finished:
        who += f" (rank {group.world[finished]} of the job)"
    head = f"the program of {who} has ended, and rank {rank} waits for it in {states[rank].call}"
    remedy = _explain_setup_of(states) or (
        "run the same steps on all ranks, and base the decision to stop on a "
        "value that all ranks share, such as the mean of a loss (mpidl.distributed.all_reduce)"
    )
    return "\n  ".join([head, *_format_lines(states), f"what to do: {remedy}"])
