"""Per-model request statistics in Triton's format, and latency histograms."""

from __future__ import annotations

import time
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterator
from dataclasses import asdict, dataclass, field
from typing import Any

# Bucket bounds in nanoseconds, 100 us to 52 s. They grow by 41 %, which bounds percentile errors.
LIMITS = tuple(round(1e5 * 2 ** (k / 2)) for k in range(39))


class Histogram:
    """A latency histogram whose buckets have the upper bounds `LIMITS`.

    Attributes:
        ns: Sum of all latencies in nanoseconds.
    """

    def __init__(self) -> None:
        self.count = 0
        self.ns = 0
        self._counts = [0] * (len(LIMITS) + 1)

    def add(self, nanoseconds: int) -> None:
        self.count += 1
        self.ns += nanoseconds
        self._counts[bisect_left(LIMITS, nanoseconds)] += 1

    def lines(self, name: str, labels: str) -> Iterator[str]:
        """Yield the histogram in Prometheus format: cumulative buckets, in seconds.

        Args:
            labels: Labels of the series, such as `model="a",version="1"`.
        """
        total = 0
        for limit, count in zip(LIMITS, self._counts, strict=False):
            total += count
            yield f'{name}_bucket{{{labels},le="{limit * 1e-9:.6g}"}} {total}'
        yield f'{name}_bucket{{{labels},le="+Inf"}} {self.count}'
        yield f"{name}_sum{{{labels}}} {self.ns * 1e-9:.9f}"
        yield f"{name}_count{{{labels}}} {self.count}"


@dataclass
class Duration:
    """A count of events and their total time in nanoseconds."""

    count: int = 0
    ns: int = 0

    def add(self, nanoseconds: int, count: int = 1) -> None:
        self.count += count
        self.ns += nanoseconds


PARTS = ("compute_input", "compute_infer", "compute_output")


def _part_durations() -> list[Duration]:
    return [Duration() for _ in PARTS]


@dataclass
class ModelStatistics:
    """The request statistics of one model version.

    Attributes:
        success: Count and time of successful requests.
        fail: Count and time of rejected or failed requests.
        queue: Time that requests spent in the queue.
        parts: Time that requests spent in each phase: input, inference and output.
        cancel: Number of requests whose client disconnected.
        inferences: Number of samples processed.
        executions: Number of batches executed.
        last: Time of the last request, in Unix milliseconds.
        batches: Time spent in each of these phases, by batch size.
        reasons: Number of failed requests by gRPC status code.
        latency: Latency histogram of successful requests.
        tokens: Number of generated tokens.
        first_token: Histogram of the time to first token.
        audited: The numbers of successful and failed requests that the audit log has recorded.
    """

    success: Duration = field(default_factory=Duration)
    fail: Duration = field(default_factory=Duration)
    queue: Duration = field(default_factory=Duration)
    parts: list[Duration] = field(default_factory=_part_durations)
    cancel: int = 0
    inferences: int = 0
    executions: int = 0
    last: int = 0
    batches: dict[int, list[Duration]] = field(default_factory=dict)
    reasons: Counter[str] = field(default_factory=Counter)
    latency: Histogram = field(default_factory=Histogram)
    tokens: int = 0
    first_token: Histogram = field(default_factory=Histogram)
    audited: tuple[int, int] = (0, 0)

    def add_batch(self, rows: int, waited: list[int], times: tuple[int, int, int]) -> None:
        """Record a completed batch of `rows` samples.

        Args:
            waited: Queue time of each request in nanoseconds.
            times: Nanoseconds spent on unpacking inputs, on inference and on packing outputs.
        """
        self.executions += 1
        self.inferences += rows
        self.last = time.time_ns() // 1_000_000
        self.queue.add(sum(waited), len(waited))
        by_size = self.batches.setdefault(rows, _part_durations())
        for total, batch, spent in zip(self.parts, by_size, times, strict=True):
            total.add(spent * len(waited), len(waited))
            batch.add(spent)

    def add_step(self, passes: int, tokens: int, nanoseconds: int) -> None:
        """Record a decoding step: its forward passes, generated tokens and compute time."""
        self.executions += passes
        self.tokens += tokens
        self.last = time.time_ns() // 1_000_000
        self.parts[1].add(nanoseconds, 0)

    def add_text(self, nanoseconds: int) -> None:
        """Record a finished generation request."""
        self.inferences += 1
        self.parts[1].add(0)
        self.add_success(nanoseconds)

    def add_success(self, nanoseconds: int) -> None:
        """Record a successful request."""
        self.success.add(nanoseconds)
        self.latency.add(nanoseconds)

    def add_failure(self, code: str, nanoseconds: int) -> None:
        """Record a rejected or failed request."""
        self.fail.add(nanoseconds)
        self.reasons[code] += 1

    def to_dict(self, name: str, version: str, size: int) -> dict[str, Any]:
        """Return the statistics in Triton's format. `size` is the parameter bytes on each rank."""
        none = asdict(Duration())
        durations = {part: asdict(total) for part, total in zip(PARTS, self.parts, strict=True)}
        return {
            "name": name,
            "version": version,
            "last_inference": self.last,
            "inference_count": self.inferences,
            "execution_count": self.executions,
            "inference_stats": {
                "success": asdict(self.success),
                "fail": asdict(self.fail),
                "queue": asdict(self.queue),
                **durations,
                "cache_hit": none,
                "cache_miss": none,
            },
            "response_stats": {},
            "batch_stats": [
                {"batch_size": rows}
                | {part: asdict(spent) for part, spent in zip(PARTS, times, strict=True)}
                for rows, times in sorted(self.batches.items())
            ],
            "memory_usage": [{"type": "CPU", "id": 0, "byte_size": size}],
        }
