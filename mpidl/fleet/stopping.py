"""When a loop should save and end: a signal of the batch system, or its time is over."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable

from mpidl.comm.signals import StopRequest

_begun = time.monotonic()


class Stops:
    """What this process knows of requests to stop.

    Attributes:
        agreed: The ranks have told each other of one, in a step.
        apart: Ranks take steps without meeting: each listens to its own signals.
        carried: A training step has carried the requests of all ranks.
        poll: Returns whether any rank passes True. Collective. PyTorch loops use it until a step
            carries the requests, which never happens if mpidl does not average their gradients.
    """

    def __init__(self) -> None:
        self.agreed = False
        self.apart = False
        self.carried = False
        self.poll: Callable[[bool], bool] | None = None
        self._signals: StopRequest | None = None
        self._until: float | None = None

    @property
    def requested(self) -> bool:
        """Whether this rank is asked to stop."""
        late = self._until is not None and time.monotonic() > self._until
        return late or (self._signals is not None and self._signals.stop_requested)

    def record(self, requests: float) -> None:
        """Note the sum of `requested` over all ranks that a step has computed."""
        self.carried = True
        self.agreed |= bool(requests)

    def listen(self, seconds: float | None) -> None:
        """From now on signals only ask for a stop. For the main thread, as all handlers."""
        self._until = None if seconds is None else _begun + seconds
        if self._signals is None and threading.current_thread() is threading.main_thread():
            self._signals = StopRequest()
            self._signals.install()


# one per process, as its signals are
stops = Stops()


def should_stop(*, after: float | None = None) -> bool:
    """Whether the loop should save and end now: the same on all ranks, after each step.

    From the first call on SIGUSR1 and SIGTERM, which batch systems send before the time limit of a
    job, do not end the process any more. They travel with the next step, and all ranks learn of
    them together. Ranks that take steps without waiting for each other stop each by itself.
    In a loop of `mpidl.torch`, call it on all ranks.

    Args:
        after: Also so many seconds after this program has begun; None: never for that.
    """
    stops.listen(after)
    if stops.poll is not None and not (stops.carried or stops.apart):
        stops.agreed |= stops.poll(stops.requested)
    return stops.agreed or (stops.apart and stops.requested)
