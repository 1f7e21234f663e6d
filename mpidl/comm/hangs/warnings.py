"""Prints a warning once for all ranks that have it, without a collective.

Rank 0 prints at once. Another rank's watchdog first claims the warning from rank 0's watchdog,
which grants each warning once. A repetition on the same rank counts as a new warning.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable

from mpidl.base.log import logger
from mpidl.comm.activity import hash_key

HEAD_START = 2.0  # seconds in which rank 0 may find the same fault


class SharedWarnings:
    """The warnings of one watchdog's ranks. Any thread may add one.

    Args:
        rank: This rank among those of the watchdog.
        job_rank: This rank in MPI.COMM_WORLD.

    Attributes:
        pending: The time and the text of each warning that awaits its claim, by its key.
    """

    def __init__(self, rank: int, job_rank: int) -> None:
        self._rank = rank
        self._job_rank = job_rank
        self._counts: Counter[str] = Counter()
        self._owners: dict[bytes, int] = {}
        self.pending: dict[bytes, tuple[float, str]] = {}

    def add(self, text: str) -> None:
        """Print a warning, or queue it for `settle`."""
        self._counts[text] += 1
        key = hash_key((ascii(text), self._counts[text]))
        if self._rank:
            self.pending[key] = time.monotonic(), text
        elif self.grant(key, 0):
            logger.warning(text)

    def grant(self, key: bytes, rank: int) -> bool:
        """On rank 0, return whether `rank` is the first to claim a warning."""
        return self._owners.setdefault(key, rank) == rank

    def settle(self, claim: Callable[[list[bytes]], list[bytes]], *, is_urgent: bool) -> None:
        """Print the queued warnings whose keys `claim` returns, and drop the others."""
        latest = time.monotonic() - (0 if is_urgent else HEAD_START)
        due = [key for key, (since, _) in self.pending.copy().items() if since <= latest]
        granted = claim(due) if due else []
        for key in due:
            if (entry := self.pending.pop(key, None)) and key in granted:
                logger.warning(f"on rank {self._job_rank}, {entry[1]}")

    def flush(self) -> None:
        """Print all queued warnings, because no further claim is possible."""
        self.settle(list, is_urgent=True)
