"""Predicts the requests of a ZeRO-3 pass, so that they need no negotiation and can be prefetched.

A pass here ends with a round in which no rank requests a bucket. If all ranks made the same
requests in a pass, these become the plan of the next pass that begins in the same way. Every rank
performs all requests of a plan, whether it needs them or not, and negotiates again afterwards. A
wrong plan therefore costs time, but cannot cause a hang or lose a gradient.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

Request = tuple[int, int, int]  # kind, index and size
# The request before a pass and its first one: with tied weights, the forward and the backward pass
# begin with the same bucket.
_Beginning = tuple[Request | None, Request]


class PassPlans:
    """The recorded passes of a module. They are the same on all ranks.

    Attributes:
        ahead: The requests of the current plan that are still to be performed.
        has_deviated: This rank has performed a request of the current plan that it did not make.
    """

    def __init__(self) -> None:
        self.ahead: deque[Request] = deque()
        self.has_deviated = False
        self._plans: dict[_Beginning, list[Request]] = {}
        self._latest: Request | None = None
        self._beginning: _Beginning | None = None  # None between passes
        self._recorded: list[Request] | None = None  # None if this pass cannot become a plan

    def take(self, wanted: Request | None) -> Request | None:
        """Return the next planned request, if any, given the request that this rank makes."""
        if not self.ahead:
            return None
        self._latest = self.ahead.popleft()
        self.has_deviated |= self._latest != wanted
        return self._latest

    def note_round(self, performed: Sequence[Request], *, is_uniform: bool) -> None:
        """Record a round of negotiation, which may begin or end a pass.

        Args:
            performed: The requests that the ranks have performed in the round.
            is_uniform: All ranks made the same request, and none has deviated from the plan.
        """
        if self._beginning is not None:
            if not is_uniform:
                self._recorded = None
            elif self._recorded is not None:
                self._recorded += performed
            if not performed:
                self._end_pass(self._beginning)
        elif performed:
            self._beginning = self._latest, performed[0]
            plan = self._plans.get(self._beginning, [])
            self._recorded = list(plan) if is_uniform else None
            self.ahead = deque(plan if is_uniform else ())
        self._latest = performed[-1] if performed else self._latest
        self.has_deviated = False

    def _end_pass(self, beginning: _Beginning) -> None:
        self._plans[beginning] = self._recorded or []
        self._beginning = None
