"""Infers why a job ended from the last recorded activity of its ranks (the flight records)."""

from __future__ import annotations

import math
import signal
import time
from collections.abc import Sequence
from dataclasses import dataclass

from mpidl.base.files.outages import HEADLINE
from mpidl.base.messages import list_names
from mpidl.comm.fault.flight import PATIENCE, Event, Flight, delay
from mpidl.comm.phases import ALL_ARRIVED

LATE = 3.0  # a rank is late if its heartbeat is this many seconds older than the newest
PLACES = {
    "setup": "in the set-up",
    "read": "waiting for samples",
    "forward": "in the forward pass",
    "backward": "in the backward pass",
    "reduce": "in the exchange of gradients",
    "update": "in the update of the parameters",
    "evaluate": "in the evaluation",
    "checkpoint": "writing a checkpoint",
    "script": "in the script's own code",
    "finish": "at the end of the run",
}
# Errors that result from another rank's failure
CONSEQUENCES = ("Exception: MPI_ERR", "Exception: MPIX_ERR", "RankLostError")
SILENCED = "BrokenPipeError"  # raised when the launcher has exited and closed the rank's output


@dataclass(frozen=True)
class Verdict:
    """Diagnosis of how a job ended.

    Attributes:
        what: "finished", "stopped", "running", "error", "crashed" (for example a segmentation
            fault), "killed", "frozen", "hung", "awaited" (a running job waits for a rank that may
            be slow or hung), "network", or "ended" (all ranks received an external signal).
        sentence: One-sentence summary: which ranks, where, since when, and which ranks waited.
        ranks: Ranks that caused the failure.
        phase: Phase that those ranks were in.
        step: Training step.
        nodes: Nodes that a new job should exclude.
    """

    what: str
    sentence: str
    ranks: tuple[int, ...] = ()
    phase: str = ""
    step: int = 0
    nodes: tuple[str, ...] = ()


def diagnose(flights: Sequence[Flight], *, runs: bool = False) -> Verdict:
    """Determine how a job ended, or what it is doing if it is still running.

    Args:
        flights: The recorded activity of each rank; at least one.
        runs: Whether the job still runs.
    """
    for how in ("finished", "stopped"):
        if all(flight.end == how for flight in flights):
            step = flights[0].last.step
            words = "ended in order" if how == "finished" else "saved and stopped after a signal"
            return Verdict(how, f"the job {words}, at step {step}", step=step)
    for flight in flights:
        if flight.end == "error" and flight.reason.startswith(HEADLINE):
            event = _failed_in(flight)
            sentence = f"the job failed {PLACES[event.phase]}{_of_step(event.step)}: "
            return Verdict(
                "error", sentence + flight.headline, flight.causes, event.phase, event.step
            )
    if reported := [flight for flight in flights if flight.end == "watchdog" and flight.causes]:
        named = [flight for flight in flights if flight.rank in reported[0].causes]
        then = reported[0].ended  # ranks that were stopped may have run again since
        if frozen := _frozen(named, then):
            return _blame("frozen", frozen, flights, then)
        all_arrived = all(
            _entered_collective(other, reported[0]) or _misses_result(other, flights)
            for other in named
        )
        return _blame("network" if all_arrived else "hung", named, flights, then)
    if reporter := next((flight for flight in flights if flight.end == "watchdog"), None):
        return _timed_out(reporter, flights)
    if not runs and (lost := _on_lost_nodes(flights)):
        return _blame("killed", lost, flights)
    raised = [flight for flight in flights if flight.end == "error"]
    last = max((flight.last for flight in flights), key=lambda event: event.step)
    if raised and all(flight.reason.startswith(SILENCED) for flight in raised):
        return _ended(last)
    if first := [other for other in raised if not other.reason.startswith(CONSEQUENCES)]:
        return _error(min(first, key=lambda flight: flight.ended), flights)
    if crashed := [flight for flight in flights if flight.stack.crash]:
        return _blame("crashed", crashed, flights)
    if raised and (early := [flight for flight in flights if flight.end == "finished"]):
        sentence = f"{name(early)} left the script while {name(raised, nodes=False)} needed it"
        return Verdict("error", sentence, tuple(flight.rank for flight in early), step=last.step)
    if killed := _killed(flights):
        return _blame("killed", killed, flights)
    newest = max(flight.seen for flight in flights)
    late = _allow_lateness(flights)
    if frozen := _frozen(flights, newest, late):
        return _blame("frozen", frozen, flights, newest)
    if behind := _missing_from_collective(flights, newest, late):
        return _blame("awaited" if runs else "hung", behind, flights)
    if runs:
        return Verdict("running", f"the job runs; it is at step {last.step}", step=last.step)
    if not any(flight.signals or flight.stack.calls for flight in flights):
        return _blame("killed", flights, flights)
    return _ended(last)


def _timed_out(reporter: Flight, flights: Sequence[Flight]) -> Verdict:
    """Return the diagnosis for a job that a watchdog has ended without naming a rank."""
    then = reporter.ended
    if ALL_ARRIVED in reporter.reason:
        return _blame("network", flights, flights, then)
    # The ranks were in a deadlock, or the watchdog could not query them.
    late = _allow_lateness(flights)
    if frozen := _frozen(flights, then, late):
        return _blame("frozen", frozen, flights, then)
    return _blame("hung", _missing_from_collective(flights, then, late) or flights, flights, then)


def _allow_lateness(flights: Sequence[Flight]) -> float:
    """Return `LATE` plus the seconds that the records of other nodes may take to arrive."""
    return LATE + 2 * delay(flights[0].ranks, len({flight.node for flight in flights}))


def _ended(last: Event) -> Verdict:
    """Return the diagnosis for a job that was terminated from outside, as by a time limit."""
    what = f"all ranks were ended from outside, at step {last.step}: a time limit, or scancel"
    return Verdict("ended", what, phase=last.phase, step=last.step)


def _entered_collective(suspect: Flight, waits: Flight) -> bool:
    """Return whether rank `suspect` has entered the collective in which rank `waits` is blocked."""
    call = waits.call
    if call is None:
        return False

    def begun(flight: Flight) -> int:
        """Count a rank's collectives with the same name, size and step as the blocked call."""
        wanted = call.what, call.nbytes, call.step
        return sum((each.what, each.nbytes, each.step) == wanted for each in flight.collectives)

    return begun(suspect) >= begun(waits)


def _misses_result(suspect: Flight, flights: Sequence[Flight]) -> bool:
    """Return whether a rank is behind only since it waits in an all-reduce that all have entered.

    Other records may span work of the rank itself, such as writing a file.
    """
    call = suspect.call
    if call is None or not call.what.lower().startswith(("all_reduce", "allreduce")):
        return False
    return all(_entered_collective(other, suspect) for other in flights)


def _on_lost_nodes(flights: Sequence[Flight]) -> list[Flight]:
    """Return the ranks of the nodes that fell silent first, if all other nodes outlived them.

    The end of the other ranks is then a consequence, even if they were killed without a signal.
    """
    latest: dict[str, float] = {}
    for flight in flights:
        latest[flight.node] = max(latest.get(flight.node, -math.inf), flight.seen)
    # Nodes that fail together have flushed their records at different times.
    cutoff = min(latest.values()) + delay(flights[0].ranks, len(latest)) + PATIENCE
    lost = [flight for flight in flights if latest[flight.node] <= cutoff]
    has_record = (f.end or f.stack.crash or signal.SIGTERM in f.signals for f in lost)
    return [] if len(lost) == len(flights) or any(has_record) else lost


def _killed(flights: Sequence[Flight]) -> list[Flight]:
    """Return the ranks that died without recording their exit or receiving SIGTERM.

    If that is true of every rank, none stands out, and the list is empty.
    """
    notified = [
        flight
        for flight in flights
        if flight.end or signal.SIGTERM in flight.signals or flight.stack.calls
    ]
    silent = [flight for flight in flights if flight not in notified]
    return silent if notified else []


def _frozen(flights: Sequence[Flight], newest: float, late: float = LATE) -> list[Flight]:
    """Return the ranks that had no heartbeat in the `late` seconds before `newest`."""
    return [
        flight
        for flight in flights
        if newest - flight.alive > late
        or (flight.frozen and flight.frozen[0] < newest - late < flight.frozen[1])
    ]


def _missing_from_collective(flights: Sequence[Flight], newest: float, late: float) -> list[Flight]:
    """Return the ranks that are not in a collective while others have long been waiting in one."""
    waiting, absent = False, []
    for flight in flights:
        is_long = newest - (flight.call.begun if flight.call else flight.last.time) > late
        if flight.may_wait:
            waiting |= is_long
        elif is_long:
            absent.append(flight)
    return absent if waiting else []


def find_behind(flights: Sequence[Flight]) -> list[Flight]:
    """Return the ranks that hold up a running script; none if all are at the same point."""
    newest = max(flight.seen for flight in flights)
    late = _allow_lateness(flights)
    running = [flight for flight in flights if not flight.end]
    lowest = min((flight.last.step for flight in running), default=0)
    candidates = (
        _frozen(running, newest, late),
        _missing_from_collective(flights, newest, 0.0),
        [flight for flight in running if flight.last.step == lowest],
        [flight for flight in running if "distributed_c10d" not in "".join(flight.stack.calls)],
    )
    return next((ranks for ranks in candidates if 0 < len(ranks) < len(flights)), [])


def _error(flight: Flight, flights: Sequence[Flight]) -> Verdict:
    """Return the verdict for an exception, attributed to the rank that originally raised it."""
    event = _failed_in(next((other for other in flights if other.rank in flight.causes), flight))
    where = f"{PLACES[event.phase]}{_of_step(event.step)}"
    who = f"rank {flight.causes[0]}" if flight.causes else "the job"
    sentence = f"{who} failed {where}: {flight.headline}"
    return Verdict("error", sentence, flight.causes, event.phase, event.step)


def _failed_in(flight: Flight) -> Event:
    """Return the training phase in which a rank's error originated.

    Errors surface only at the next collective. So if the rank ended in the "reduce" or "update"
    phase, the preceding phase of the same step is returned.
    """
    later = ("reduce", "update")
    if flight.last.phase not in later:
        return flight.last
    before = (event for event in reversed(flight.events) if event.phase not in later)
    origin = next(before, flight.last)
    return origin if origin.step == flight.last.step else flight.last


def _blame(
    what: str, blamed: Sequence[Flight], flights: Sequence[Flight], then: float = math.inf
) -> Verdict:
    """Return a verdict that names the ranks `blamed` as the cause of a failure at time `then`."""
    if what == "frozen":
        # A launcher continues a stopped rank before ending it. As the ranks' clocks differ, what
        # the rank does then can appear to precede `then`.
        then -= LATE / 2
    last = min((flight.phase_at(then) for flight in blamed), key=lambda event: event.time)
    did = {
        "killed": "ended without a message (killed, out of memory, or its node was lost)",
        "crashed": f"crashed ({blamed[0].stack.crash}{_place(blamed[0])})",
        "frozen": "did not run (it was stopped, or its node hangs)",
        "hung": "made no progress",
        "awaited": "works or hangs" if len(blamed) == 1 else "work or hang",
        "network": "ran and waited as the others did, but no message arrived: the network failed",
    }[what]
    others = [flight for flight in flights if flight not in blamed]
    if what == "network" and not others:
        did = "waited for messages that were lost or very slow"
    where = f"{PLACES[last.phase]}{_of_step(last.step)}"
    at = time.strftime("%H:%M:%S", time.localtime(last.time))
    sentence = f"{name(blamed)} {did} {where}, since {at}"
    if others:
        sentence += f"; {name(others, nodes=False)} {'wait' if what == 'awaited' else 'waited'}"
        if call := next((other.call for other in others if other.call), None):
            sentence += f" in {call.what}"
    every = {flight.node for flight in flights}
    nodes = tuple(sorted({flight.node for flight in blamed}))
    return Verdict(
        what,
        sentence,
        tuple(flight.rank for flight in blamed),
        last.phase,
        last.step,
        nodes if len(nodes) < len(every) and what != "awaited" else (),
    )


def _place(flight: Flight) -> str:
    """Format the code location at which a rank crashed."""
    return f" in {flight.stack.calls[0]}" if flight.stack.calls else ""


def _of_step(step: int) -> str:
    return f" of step {step}" if step else ""


def name(flights: Sequence[Flight], *, nodes: bool = True) -> str:
    """Format ranks for a message: "rank 2 on node17", "ranks 0, 1, 2 and 61 more"."""
    shown = list_names((str(flight.rank) for flight in flights), 8)
    on = f" on {', '.join(sorted({flight.node for flight in flights})[:8])}" if nodes else ""
    return f"rank{'s' if len(flights) > 1 else ''} {shown}{on}"


def state(flight: Flight, verdict: Verdict) -> str:
    """Return a short description of a rank's last state."""
    if flight.end in ("finished", "stopped", "error"):
        return flight.end if flight.end != "error" else flight.headline
    if flight.rank in verdict.ranks:
        return verdict.what
    return f"waits in {flight.call}" if flight.call else PLACES[flight.last.phase]
