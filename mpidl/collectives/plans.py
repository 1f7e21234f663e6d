"""Caches the rounds of collectives, since generating a round takes longer than a short message."""

from __future__ import annotations

import random
from collections.abc import Iterable
from functools import cached_property
from itertools import chain, islice

from mpidl.collectives.schedule import Algorithm, Exchange, Round, Shared
from mpidl.comm import mpi

PLANS = 256  # maximum number of cached plans
LONGEST = 64  # rounds by which a cached plan may exceed a ring; longer plans have large messages
KEPT_ROUNDS = 1 << 15  # of all plans of a group; a round takes about 600 bytes
# An exchange as arguments of `Sendrecv`: its number, the destination and the sent elements, the
# source and the received elements, their count, and whether they are reduced
ReadyExchange = tuple[int, int, slice, int, slice, int, bool]


class Plan(list[Round]):
    """The list of communication rounds that one rank runs for a collective.

    Attributes:
        before: The shared-memory rounds at the start.
        after: The shared-memory rounds at the end.
        is_simple: Whether there are exchanges between those, and no other rounds.
        largest: Number of elements of the largest message.
    """

    def __init__(self, rounds: Iterable[Round]) -> None:
        super().__init__(rounds)
        exchanges = [step for step in self if type(step) is Exchange]
        self.before = _leading_shared(self)
        self.after = _leading_shared(reversed(self))[::-1]
        self.is_simple = 0 < len(exchanges) == len(self) - len(self.before) - len(self.after)
        ranges = (span for step in exchanges for span in (step.send, step.receive))
        self.largest = max((stop - start for start, stop in ranges), default=0)

    @cached_property
    def exchanges(self) -> list[ReadyExchange]:
        """The exchanges, with MPI.PROC_NULL as the peer of each empty message."""
        nobody = mpi.load().PROC_NULL
        ready = []
        for number, step in enumerate(self, 1):
            if type(step) is Exchange:
                dest, send, source, receive, reduce = step
                count = receive[1] - receive[0]
                if send[0] == send[1]:
                    dest = nobody
                if not count:
                    source = nobody
                ready.append((number, dest, slice(*send), source, slice(*receive), count, reduce))
        return ready


def _leading_shared(rounds: Iterable[Round]) -> list[Shared]:
    leading = []
    for step in rounds:
        if type(step) is not Shared:
            break
        leading.append(step)
    return leading


class PlanCache:
    """Caches this rank's plans: `KEPT_ROUNDS` rounds in all, or else a single plan."""

    def __init__(self, rank: int, size: int) -> None:
        self.rank = rank
        self.size = size
        self._plans: dict[tuple[Algorithm, int], Plan] = {}
        self._random = random.Random(0)

    def __call__(self, algorithm: Algorithm, length: int) -> Iterable[Round]:
        """Return this rank's rounds for `length` elements. Long schedules are not cached."""
        key = (algorithm, length)
        cached = self._plans.get(key)
        if cached is not None:
            return cached
        schedule = algorithm(self.rank, self.size, length)
        limit = 2 * self.size + LONGEST
        plan = Plan(islice(schedule, limit + 1))
        if len(plan) > limit:
            return chain(plan, schedule)
        self._make_room(len(plan))
        self._plans[key] = plan
        return plan

    def _make_room(self, rounds: int) -> None:
        plans = self._plans
        if len(plans) >= PLANS:
            plans.clear()
        rounds += sum(map(len, plans.values()))
        while plans and rounds > KEPT_ROUNDS:
            # A loop repeats its calls in order, so the oldest plan is the next that it needs.
            rounds -= len(plans.pop(self._random.choice(list(plans))))
