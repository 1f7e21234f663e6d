"""Implements `mpidl bench serve`, a load test of a running server."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import math
import selectors
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

from msgspec import Meta

from mpidl.base.log import logger
from mpidl.cli.command import Flag, OptionGroup, Positional
from mpidl.comm import launcher
from mpidl.errors import ConfigError
from mpidl.options import NotNegative

if TYPE_CHECKING:
    from mpidl.serving.client.rest import Address
    from mpidl.serving.load.measure import LoadResult

MAX_CONNECTIONS = 512  # `select` takes up to 1024 descriptors
MAX_ARRIVALS = 1_000_000  # requests queue in memory if the server falls behind
CLIENTS = (1, 8, 32)  # default if neither --clients nor --rate is given
LATE = 0.005  # seconds; a longer send delay means that the load generator is the bottleneck
# The statuses with which a sound server sheds load
OVERLOAD = frozenset({"429", "503", "RESOURCE_EXHAUSTED", "UNAVAILABLE", "timeout"})
HEAD = "        load  requests   samples/s    p50 ms    p90 ms    p95 ms    p99 ms  errors"


def _numbers(text: str, kind: type[int] | type[float], most: float) -> list[Any]:
    numbers = [kind(part) for part in text.split(",")]
    if not all(math.isfinite(number) and 0 < number <= most for number in numbers):
        raise argparse.ArgumentTypeError(f"{text!r}: choose numbers above 0, at most {most:g}")
    return numbers


def _clients(text: str) -> list[int]:
    return _numbers(text, int, MAX_CONNECTIONS)


def _rates(text: str) -> list[float]:
    return _numbers(text, float, 1e6)


def _positive(text: str) -> float:
    number: float = _numbers(text, float, 86400)[0]
    return number


class LoadOptions(OptionGroup, frozen=True):
    """Options of `mpidl bench serve`.

    Attributes:
        target: Address of the server as host:port, or the run folder that it serves.
        token: File with the server's token (default: the file that its endpoint.json names).
        protocol: Protocol of the requests.
        model: Name of the model (default: the only one).
        clients: Closed-loop load: comma-separated numbers of concurrent clients.
        rate: Open-loop load: comma-separated Poisson arrival rates, in requests per second.
        batch: Number of samples per request.
        seed: Random seed of the arrival times and samples.
        timeout: Response timeout in seconds.
        warmup: Seconds of warm-up load before each measurement.
    """

    TITLE = "serve (no mpirun)"

    target: Annotated[str | None, Positional()] = None
    token: Annotated[Path | None, Flag(metavar="FILE")] = None
    protocol: Literal["rest", "grpc"] = "rest"
    model: str = ""
    clients: Annotated[list[int] | None, Flag(read=_clients)] = None
    rate: Annotated[list[float] | None, Flag(read=_rates)] = None
    batch: Annotated[int, Meta(ge=1, le=1 << 16)] = 1
    seed: NotNegative = 0
    timeout: Annotated[float, Flag(read=_positive)] = 30.0
    warmup: Annotated[float, Meta(ge=0, le=86400)] = 0.5


def run(args: LoadOptions, seconds: float, plot: Path | None, *, quiet: bool) -> dict[str, Any]:
    """Load-test the server at each number of clients, then at each request rate."""
    from mpidl.report.plot import check_plot, plot_load
    from mpidl.serving.load.client import make_infer, read_address

    address = read_address(_check(args, seconds), args.protocol, args.token)
    if plot:
        check_plot(plot)
    message = make_infer(args.protocol, address, args.model, args.batch, args.seed, args.timeout)
    # epoll waits whole milliseconds, and a late arrival would count as latency of the server
    selector = selectors.SelectSelector()
    with asyncio.Runner(loop_factory=lambda: asyncio.SelectorEventLoop(selector)) as runner:
        measurements = runner.run(_measure(args, seconds, address, message, quiet=quiet))
    results = [row for row, _ in measurements]
    if plot:
        measured = [(row, outcome.latencies) for row, outcome in measurements]
        title = f"{args.model or 'model'} at {address.text} ({args.protocol})"
        plot_load(measured, plot, title)
    return {
        "target": address.text,
        "protocol": args.protocol,
        "batch": args.batch,
        "seed": args.seed,
        "results": results,
    } | ({"status": 1} if _report_failures(results) else {})


def _report_failures(results: list[dict[str, Any]]) -> bool:
    """Log an error and return True if requests have failed for another reason than overload."""
    errors: Counter[str] = sum((Counter(row["errors"]) for row in results), Counter())
    requests = sum(row["requests"] for row in results)
    if not errors or (errors.keys() <= OVERLOAD and errors.total() < requests):
        return False
    kinds = ", ".join(f"{count} x {kind}" for kind, count in errors.items())
    logger.error(
        f"{errors.total()} of {requests} requests have failed: {kinds}\n  what to do: see the "
        "server's log; a module needs its input declared in models.toml"
    )
    return True


def _check(args: LoadOptions, seconds: float) -> str:
    """Validate the options and return the server address."""
    where = "mpidl bench serve"
    if not args.target:
        remedy = "name the server: mpidl bench serve 127.0.0.1:8000"
        raise ConfigError("a server address is required", where=where, remedy=remedy)
    if launcher.local_size() > 1:
        remedy = "start it without mpirun (srun -n 1), and set the load with --clients or --rate"
        raise ConfigError("must run as a single process", where=where, remedy=remedy)
    if max(args.rate or (0,)) * max(seconds, args.warmup) > MAX_ARRIVALS:
        what = f"the load test would send more than {MAX_ARRIVALS:,} requests, which is the limit"
        raise ConfigError(what, where=where, remedy="lower --rate or --seconds")
    return args.target


async def _measure(
    args: LoadOptions, seconds: float, address: Address, message: bytes, *, quiet: bool
) -> list[tuple[dict[str, Any], LoadResult]]:
    from mpidl.serving.load.client import PROTOCOLS
    from mpidl.serving.load.measure import arrivals, closed_loop, open_loop

    show = (lambda line: None) if quiet else print
    connect = PROTOCOLS[args.protocol].connect
    connections = [connect(address, message, args.timeout) for _ in range(MAX_CONNECTIONS)]
    sends = [connection.send for connection in connections]
    measurements: list[tuple[dict[str, Any], LoadResult]] = []
    show(HEAD)
    async with contextlib.AsyncExitStack() as stack:
        for connection in connections:
            stack.push_async_callback(connection.close)
        for clients in args.clients or (() if args.rate else CLIENTS):
            await closed_loop(sends[:clients], args.warmup)
            outcome = await closed_loop(sends[:clients], seconds)
            row = {"loop": "closed", "clients": clients} | outcome.summary(args.batch)
            measurements.append((row, outcome))
            show(_line(row))
        for rate in args.rate or ():
            await open_loop(sends, arrivals(rate, args.warmup, args.seed + 1))
            outcome = await open_loop(sends, arrivals(rate, seconds, args.seed))
            row = {"loop": "open", "rate": rate} | outcome.summary(args.batch)
            measurements.append((row, outcome))
            show(_line(row))
            _warn_late(outcome)
    return measurements


def _line(row: dict[str, Any]) -> str:
    """Format one row of the result table."""
    load = f"{row['clients']} client(s)" if row["loop"] == "closed" else f"{row['rate']:g}/s"
    times = [row[f"p{share}_ms"] for share in (50, 90, 95, 99)]
    shown = "".join(f"{'-' if t is None else format(t, '.2f'):>10}" for t in times)
    errors = ", ".join(f"{count} x {kind}" for kind, count in row["errors"].items()) or "none"
    return f"{load:>12}{row['requests']:>10}{row['samples_per_second']:>12.1f}{shown}  {errors}"


def _warn_late(outcome: LoadResult) -> None:
    """Warn if the load generator could not keep up with the requested rate."""
    import numpy as np

    late = float(np.percentile(outcome.late, 99)) if outcome.late else 0.0
    if late > LATE:
        logger.notice(
            f"1 % of the requests were sent {late * 1e3:.1f} ms or more too late by this process, "
            "which counts as latency: give it a core of its own, or lower --rate"
        )
