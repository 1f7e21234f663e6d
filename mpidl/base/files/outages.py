"""The rule for outages of a file system, whose error numbers are `mpidl.errors.OUTAGE_CODES`.

Such an error says nothing about the program, its data or its checkpoints, and often passes within a
minute. The operation is therefore repeated from the start, with newly opened files, after pauses
of 0.05, 0.1, 0.2, ... and at most 5 seconds. A process that runs a job (`declare_job`) continues
for MPIDL_RETRY_SECONDS. Any other process has a person waiting for it, and gives up after a second.

`mpidl.errors.outage_code` recognizes these errors, also if they are wrapped or from another rank.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial, wraps
from typing import ParamSpec, TypeVar
from weakref import finalize

from mpidl.base.environment import RETRY_SECONDS
from mpidl.base.files.sharedfs.kinds import find_mount, mounts
from mpidl.base.log import logger
from mpidl.errors import ConfigError, outage_code, strerror, walk_causes

P = ParamSpec("P")
T = TypeVar("T")

FIRST_PAUSE = 0.05
LONGEST_PAUSE = 5.0
BRIEF_SECONDS = 1.0  # of retries outside a job, and after a stop request
SAME_OUTAGE_SECONDS = 10.0  # failures with a shorter gap belong to one outage
TICK = 0.05  # seconds between two checks for a stop request
HEADLINE = "file system error"


@dataclass
class _ProcessState:
    """What all threads know. They need no lock, since a lost update only repeats a note."""

    ticks: int = 0
    waited_at: float = -math.inf
    gave_up_at: float = -math.inf
    is_interactive: bool = False


_state = _ProcessState()
_jobs: dict[int, Callable[[], bool]] = {}  # by the id of the owner, which may be unhashable


def declare_job(owner: object, should_stop: Callable[[], bool] = bool) -> None:
    """Make this process wait for its file systems, for as long as `owner` exists.

    Args:
        should_stop: Returns whether a stop was requested. It must not refer to `owner`.
    """
    _read_limit()  # an invalid value must not surface only in an outage
    if id(owner) not in _jobs:
        finalize(owner, _jobs.pop, id(owner), None).atexit = False  # a last write may come at exit
    _jobs[id(owner)] = should_stop


@contextmanager
def running_job(should_stop: Callable[[], bool]) -> Iterator[None]:
    """Make this process wait for its file systems within a `with` block; see `declare_job`."""
    declare_job(should_stop, should_stop)
    try:
        yield
    finally:
        _jobs.pop(id(should_stop), None)


@contextmanager
def failing_quickly() -> Iterator[None]:
    """Ignore `declare_job` in a `with` block, which runs trials for a waiting person."""
    _state.is_interactive = True
    try:
        yield
    finally:
        _state.is_interactive = False


def _read_limit() -> float:
    text = RETRY_SECONDS.value
    if not text.replace(".", "", 1).isdecimal():
        what = f"must be a number of seconds, but is {text!r}"
        raise ConfigError(what, where=RETRY_SECONDS.name, remedy="set it to a value such as 600")
    return float(text)


def count_waits() -> int:
    """Return a number that keeps growing while any thread waits for a file system."""
    return _state.ticks


def has_waited_since(moment: float) -> bool:
    """Return whether any thread has waited for a file system since a `time.monotonic()`."""
    return _state.waited_at >= moment


class Backoff:
    """The pauses between the attempts at one operation. Create it after the first failure.

    Args:
        is_brief: Wait no longer than outside a job.
    """

    def __init__(self, *, is_brief: bool = False) -> None:
        self._began = time.monotonic()
        self._pause = FIRST_PAUSE
        # Once a job has given up, its cleanup and any enclosing retry must not wait as long again.
        has_given_up = self._began - _state.gave_up_at < SAME_OUTAGE_SECONDS
        self._is_brief = is_brief or has_given_up or _state.is_interactive

    @property
    def limit(self) -> float:
        """The seconds after which no further attempt begins."""
        jobs = list(_jobs.values())
        if self._is_brief or not jobs or any(should_stop() for should_stop in jobs):
            return min(_read_limit(), BRIEF_SECONDS)
        return _read_limit()

    def gives_up(self) -> bool:
        """Return whether the time is used up."""
        now = time.monotonic()
        if now - self._began < self.limit:
            return False
        if self.limit > BRIEF_SECONDS:
            _state.gave_up_at = now
        return True

    def describe(self, error: BaseException) -> str:
        """Return the message that announces the retries."""
        limit = f"{self.limit:g} s ({RETRY_SECONDS.name})"
        return f"{describe_outage(error)}; retrying for up to {limit}"

    def pause(self, check: Callable[[], object] = bool) -> None:
        """Wait until the next attempt. `check` is called often, and may raise to end the wait."""
        end = time.monotonic() + self._pause
        self._pause = min(2 * self._pause, LONGEST_PAUSE)
        while (now := time.monotonic()) < min(end, self._began + self.limit):
            check()
            _state.ticks += 1
            _state.waited_at = now
            time.sleep(min(TICK, end - now))


def retry_io(
    attempt: Callable[[], T], check: Callable[[], object] = bool, *, is_brief: bool = False
) -> T:
    """Call `attempt` until no outage makes it fail, or raise its last error. Not collective.

    Args:
        attempt: Opens its files itself. If it calls fsync, it must write the data again too,
            because Linux drops the pages of a failed fsync and lets the next fsync succeed.
        check: See `Backoff.pause`.
        is_brief: Wait no longer than outside a job.
    """
    backoff = None
    while True:
        try:
            return attempt()
        except Exception as error:
            if not outage_code(error):
                raise
            is_new = not (backoff or has_waited_since(time.monotonic() - SAME_OUTAGE_SECONDS))
            backoff = backoff or Backoff(is_brief=is_brief)
            if backoff.gives_up():
                raise
            if is_new and backoff.limit > BRIEF_SECONDS:
                _state.waited_at = time.monotonic()
                logger.notice(backoff.describe(error))
        backoff.pause(check)


def retrying(function: Callable[P, T]) -> Callable[P, T]:
    """Return a function that calls `function` through `retry_io`."""

    @wraps(function)
    def call(*args: P.args, **options: P.kwargs) -> T:
        return retry_io(partial(function, *args, **options))

    return call


@contextmanager
def ignoring_outages() -> Iterator[None]:
    """End a `with` block silently at an outage. Use it for work on which no result depends."""
    try:
        yield
    except Exception as error:
        if not outage_code(error):
            raise


@contextmanager
def ignoring_all_but_outages(*kinds: type[Exception]) -> Iterator[None]:
    """Suppress errors of these kinds, except an outage, which does not show a file to be absent."""
    try:
        yield
    except kinds as error:
        if outage_code(error):
            raise


def try_twice(attempt: Callable[[], T]) -> T:
    """Outlast one failed call without a pause, for a caller that has deadlines to keep."""
    with ignoring_outages():
        return attempt()
    return attempt()


def describe_outage(error: BaseException) -> str:
    """Return a text such as "file system error on /scratch (lustre): Stale file handle"."""
    reason = strerror(outage_code(error))
    for cause in walk_causes(error):
        if path := getattr(cause, "file", "") or getattr(cause, "filename", ""):
            point, kind = find_mount(str(path), mounts())
            return f"{HEADLINE} on {point} ({kind}): {reason}"
    return f"{HEADLINE}: {reason}"
