"""Closed-loop and open-loop load generation, and latency statistics.

Closed loop: each of N clients sends its next request when the previous one completes. A slow server
then receives fewer requests, which understates latency. Open loop: requests arrive as a Poisson
process, and latency is measured from the intended arrival time.

Source: Tene, "How NOT to measure latency" (2015); Schroeder et al., NSDI 2006 (open and closed).
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from numpy.typing import NDArray

PERCENTILES = (50, 90, 95, 99)
OK = "ok"
Send = Callable[[], Awaitable[str]]


@dataclass
class LoadResult:
    """The outcome of a load test.

    Attributes:
        latencies: Latency in seconds of each successful request, in order of completion.
        statuses: Request count by status: OK, an HTTP or gRPC status, "connection", "malformed" or
            "timeout".
        late: Seconds by which the load generator missed each arrival time (open loop only).
        seconds: Total time until the last response.
    """

    latencies: list[float] = field(default_factory=list)
    statuses: Counter[str] = field(default_factory=Counter)
    late: list[float] = field(default_factory=list)
    seconds: float = 0.0

    def add(self, status: str, latency: float) -> None:
        """Record a completed request."""
        self.statuses[status] += 1
        if status == OK:
            self.latencies.append(latency)

    def summary(self, rows: int = 1) -> dict[str, Any]:
        """Return throughput, latency percentiles and error counts for `rows` samples per request.

        The latencies `p50_ms` to `p99_ms` and `max_ms` are None if no request succeeded.
        """
        answered = self.statuses[OK]
        return {
            "requests": self.statuses.total(),
            "seconds": round(self.seconds, 3),
            "samples_per_second": round(answered * rows / max(self.seconds, 1e-9), 2),
            **percentiles(self.latencies),
            "errors": {k: n for k, n in sorted(self.statuses.items()) if k != OK},
        }


def percentiles(seconds: Sequence[float]) -> dict[str, float | None]:
    """Return the nearest-rank percentiles and the maximum of latencies, in milliseconds."""
    names = [f"p{share}_ms" for share in PERCENTILES] + ["max_ms"]
    if not len(seconds):
        return dict.fromkeys(names)
    values = np.percentile(np.asarray(seconds), (*PERCENTILES, 100), method="inverted_cdf")
    return {name: round(float(t) * 1e3, 4) for name, t in zip(names, values, strict=True)}


def arrivals(rate: float, seconds: float, seed: int) -> NDArray[np.float64]:
    """Return the arrival times of a Poisson process of `rate` per second, up to `seconds`."""
    rng = np.random.default_rng(seed)
    times = np.empty(0)
    end = 0.0
    while end < seconds:
        gaps = rng.exponential(1 / rate, int(rate * seconds) + 16)
        times = np.concatenate([times, end + np.cumsum(gaps)])
        end = float(times[-1])
    return times[times < seconds]


async def closed_loop(sends: Sequence[Send], seconds: float) -> LoadResult:
    """Call each function in `sends` repeatedly for `seconds` seconds, all concurrently."""
    loop, outcome = asyncio.get_running_loop(), LoadResult()
    begin = loop.time()

    async def client(send: Send) -> None:
        while (start := loop.time()) < begin + seconds:
            status = await send()
            outcome.add(status, loop.time() - start)
            if status != OK:
                await asyncio.sleep(0.001)  # avoid a busy loop if the server is down

    await asyncio.gather(*(client(send) for send in sends))
    outcome.seconds = loop.time() - begin
    return outcome


async def open_loop(
    sends: Sequence[Send], times: Sequence[float] | NDArray[np.float64]
) -> LoadResult:
    """Send requests at fixed times, regardless of whether earlier requests have completed.

    Args:
        sends: One function per connection. Waiting for a free connection counts as latency.
        times: Ascending arrival times in seconds from now.
    """
    loop, outcome = asyncio.get_running_loop(), LoadResult()
    free: asyncio.LifoQueue[Send] = asyncio.LifoQueue()  # as few connections as are needed
    for send in reversed(sends):
        free.put_nowait(send)
    begin = loop.time()

    async def arrive(intended: float) -> None:
        outcome.late.append(loop.time() - intended)
        send = await free.get()
        try:
            status = await send()
        finally:
            free.put_nowait(send)
        outcome.add(status, loop.time() - intended)

    async with asyncio.TaskGroup() as group:
        for at in times:
            await asyncio.sleep(max(0.0, begin + float(at) - loop.time()))
            group.create_task(arrive(begin + float(at)))
    outcome.seconds = loop.time() - begin
    return outcome
