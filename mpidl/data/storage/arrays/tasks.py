"""Spreads the parts of a read over a rank's cores.

There is one helper thread for each further core. Tasks write disjoint parts of the result. A fork
resets the pools, as it does the locks and open files of the readers.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable, Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import copy_context
from functools import partial
from threading import Event
from typing import TypeVar

from mpidl.base.files.outages import retry_io
from mpidl.data.storage.staged_copy import raise_if_canceled

MIN_TASK_BYTES = 256 << 10  # a smaller task does not repay its time under the GIL
MAX_TASK_BYTES = 4 << 20  # bounds each thread's buffer
WAITING_THREADS = 16  # of a read whose tasks wait for the file system
ReadTask = Callable[[], object]
T = TypeVar("T")

_pools: dict[int, ThreadPoolExecutor] = {}  # by their number of threads
_at_thread_limit = Event()


def retry_read(read: Callable[[], T]) -> T:
    """Call `read` until it outlasts an outage of the file system, or this thread is canceled."""
    return retry_io(read, raise_if_canceled)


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

    def assist(done: Future[None]) -> None:
        if done.set_running_or_notify_cancel():
            work()
            done.set_result(None)

    def start_helpers(total: int) -> None:
        for _ in range(min(total, len(pending)) - 1):
            # Not the pool's future: a call whose `submit` has raised may still run.
            helpers.append(Future())
            # The context has the event that cancels this thread's waits.
            _submit(total - 1, partial(copy_context().run, assist, helpers[-1]))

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


def _submit(threads: int, call: ReadTask) -> None:
    """Pass a call to a pool. If a thread cannot start, end all pools: other work needs threads."""
    if _at_thread_limit.is_set():
        return
    if threads not in _pools:
        _pools[threads] = ThreadPoolExecutor(threads, "mpidl-read")
    try:
        _pools[threads].submit(call)
    except RuntimeError:  # also if the interpreter is exiting
        _at_thread_limit.set()
        for pool in list(_pools.values()):
            pool.shutdown(wait=False, cancel_futures=True)


os.register_at_fork(after_in_child=_pools.clear)
