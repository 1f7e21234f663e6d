"""Keeps many reads in flight while the file system makes them wait.

From the page cache, further threads only compete for the cores. On a network file system, each call
takes about a millisecond in which no core is busy. Reads are timed to tell the two apart.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from functools import partial

from mpidl.data.storage.arrays.tasks import WAITING_THREADS, retry_read, run_tasks

SLOW_RANGE = 1.5e-4  # seconds of waiting per range, above which a task counts as slow
MIN_WAIT_RATIO = 3  # to its CPU time; a task waits about that time for other threads of Python
# So many slow tasks in a row, or one that waits so many seconds, show that the file system is slow.
SLOW_TASKS, LONG_WAIT = 3, 0.05
MIN_WIDE_READS, MAX_WIDE_READS = 32, 2048  # between two measurements
# A function of the number of threads that it may use, and the number of ranges that it reads
RangeTask = tuple[Callable[[int], object], int]


class LatencyGauge:
    """Runs the tasks of a dataset's reads with as many threads as the file system's latency needs.

    While measuring, tasks run on the given threads and are timed. If they are slow, the gauge
    becomes wide: `WAITING_THREADS` run at once. Those also wait for each other, so their times mean
    nothing, and the gauge returns to measuring after some reads. Each confirmation doubles that
    interval. Threads share a gauge without a lock, because a lost update only shifts a measurement.
    """

    def __init__(self) -> None:
        self._wide_reads = 0  # left before the next measurement
        self._interval = MIN_WIDE_READS
        self._slow_tasks = 0  # in a row
        self._is_fast = False  # by the latest measurement; False before the first

    @property
    def is_slow(self) -> bool:
        """Return whether file calls are known to wait."""
        return self._wide_reads > 0

    def choose_task_ranges(self, ranges: int) -> int:
        """Return how many of a read's ranges one task should have at most."""
        return max(ranges if self._is_fast else -(-ranges // WAITING_THREADS), 1)

    def run(self, tasks: Sequence[RangeTask], threads: int, *, is_cpu_bound: bool) -> None:
        """Run the tasks of one read, with the errors of `run_tasks`. An outage repeats a task.

        Args:
            threads: The cores that may decode and verify.
            is_cpu_bound: Whether several tasks should run at once even if none waits.
        """

        def run_task(task: Callable[[int], object], ranges: int) -> None:
            if self.is_slow:
                task(max(threads // len(tasks), 1))
                return
            wall, cpu = time.monotonic(), time.thread_time()
            task(threads)
            busy = time.thread_time() - cpu
            self._record(time.monotonic() - wall - busy, busy, ranges)

        if self.is_slow:
            self._wide_reads -= 1
        calls = [partial(retry_read, partial(run_task, *task)) for task in tasks]
        run_tasks(calls, threads if is_cpu_bound else 1, is_waiting=lambda: self.is_slow)

    def _record(self, waited: float, busy: float, ranges: int) -> None:
        if self.is_slow:
            return
        if waited <= max(SLOW_RANGE * ranges, MIN_WAIT_RATIO * busy):
            self._is_fast = True
            self._slow_tasks = 0
            self._interval = MIN_WIDE_READS
            return
        self._slow_tasks += 1
        if self._slow_tasks >= SLOW_TASKS or waited > LONG_WAIT:
            self._is_fast = False
            self._slow_tasks = 0
            self._wide_reads = self._interval
            self._interval = min(2 * self._interval, MAX_WIDE_READS)
