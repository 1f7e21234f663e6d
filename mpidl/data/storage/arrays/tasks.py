"""Spreads the parts of a read over a rank's cores."""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable, Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context
from functools import cache

from mpidl.data.storage.staged_copy import raise_if_canceled

MIN_TASK_BYTES = 256 << 10  # a smaller task does not repay its time under the GIL
MAX_TASK_BYTES = 4 << 20  # bounds each thread's buffer
WAITING_THREADS = 16  # of a read whose tasks wait for the file system
ReadTask = Callable[[], object]


def choose_task_bytes(total: int, threads: int) -> int:
    """Return the size of the tasks into which to split a read of `total` bytes."""
    return min(max(-(-total // threads), MIN_TASK_BYTES), MAX_TASK_BYTES)


def run_tasks(
    tasks: Iterable[ReadTask], threads: int, *, is_waiting: Callable[[], bool] | None = None
) -> None:
    """Run tasks in this thread and in up to `threads - 1` shared helpers.

    Tasks may call this function, because it never waits for a helper that has not started. If tasks
    fail, the error of the earliest is raised, after all running tasks have ended.

    Args:
        is_waiting: Asked before each task of this thread. Once it is true, the other tasks get
            `WAITING_THREADS` threads.
    """
    pending = deque(enumerate(tasks))
    errors: dict[int, BaseException] = {}

    helpers: list[Future[None]] = []

    def work(should_pause: Callable[[], bool] = lambda: False) -> None:
        while not errors and not should_pause():
            try:
                number, task = pending.popleft()
            except IndexError:
                return
            try:
                raise_if_canceled()
                task()
            except BaseException as error:
                errors[number] = error

    def start_helpers(total: int) -> None:
        for _ in range(min(total, len(pending)) - 1):
            with suppress(RuntimeError):  # no thread can start, or the interpreter is exiting
                # The context has the event that cancels this thread's waits.
                helpers.append(_get_pool(total - 1).submit(copy_context().run, work))

    start_helpers(threads)
    if is_waiting is not None and threads < WAITING_THREADS:
        work(is_waiting)
        start_helpers(WAITING_THREADS)
    work()
    for helper in helpers:
        if not helper.cancel():
            helper.result()
    if errors:
        raise errors[min(errors)]


@cache
def _get_pool(helpers: int) -> ThreadPoolExecutor:
    return ThreadPoolExecutor(helpers, "mpidl-read")


os.register_at_fork(after_in_child=_get_pool.cache_clear)
