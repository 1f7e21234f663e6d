"""Benchmarks mpidl's all-reduce algorithms against each other and against the MPI library.

Bandwidths follow the convention of nccl-tests. Algorithm bandwidth is bytes / time. Bus bandwidth
multiplies it by 2 (P - 1) / P, the minimum that each rank must send.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.collectives import all_reduce
from mpidl.collectives.algorithms import ALL_REDUCE
from mpidl.collectives.group import Group
from mpidl.collectives.schedule import all_reduce_bytes
from mpidl.comm import mpi
from mpidl.comm.protected import unencrypted_comm
from mpidl.errors import ConfigError, nearest
from mpidl.report.performance.measure import Call, time_interleaved, usable_algorithms

LIBRARY = "native"  # calls mpi4py directly, bypassing mpidl's algorithm of that name
# a buffer of float32 -> a call that all-reduces it
Contender = Callable[[NDArray[np.float32]], Call]
Row = dict[str, Any]


def check_names(names: Iterable[str], option: str = "") -> None:
    """Raise ConfigError if a name is not "auto" or an all-reduce algorithm."""
    known = ("auto", *ALL_REDUCE)
    for name in names:
        if name not in known:
            what = f"unknown algorithm {name!r}"
            raise ConfigError(what, option=option, remedy=nearest(name, known))


def message_sizes(smallest: int, largest: int, factor: int) -> Iterator[int]:
    """Yield message sizes in bytes, growing geometrically by `factor`."""
    while smallest <= largest:
        yield smallest
        smallest *= factor


def make_contenders(group: Group, names: Iterable[str] = ()) -> dict[str, Contender]:
    """Return the all-reduce implementations to compare, by name.

    Args:
        names: Algorithm names. If empty, "auto" and every algorithm that the group can use.
    """
    chosen = tuple(names) or ("auto", *usable_algorithms(group))
    return {
        name: partial(_library_call, group) if name == LIBRARY else partial(_call, group, name)
        for name in chosen
    }


def _call(group: Group, name: str, buffer: NDArray[np.float32]) -> Call:
    return lambda: all_reduce(buffer, comm=group, algorithm=name)


def _library_call(group: Group, buffer: NDArray[np.float32]) -> Call:
    MPI = mpi.load()
    comm = unencrypted_comm(
        group.comm, "the comparison with MPI_Allreduce", "turn security.channel off"
    )
    bare = MPI.Intracomm(comm)  # does not inform the watchdog
    return lambda: bare.Allreduce(MPI.IN_PLACE, buffer, op=MPI.SUM)


def compare(
    group: Group,
    contenders: Mapping[str, Contender],
    sizes: Iterable[int],
    *,
    seconds: float = 1.0,
    say: Callable[[str], None] = lambda line: None,
) -> list[Row]:
    """Time each all-reduce implementation at each message size. Collective.

    Args:
        contenders: Implementations by name, from `make_contenders` or from other libraries.
        sizes: Message sizes in bytes.
        seconds: Measuring time for each size.
        say: Called with each line of the result table.

    Returns:
        One row for each size and contender: bytes, algorithm, median_us (of the slowest rank),
        algorithm_gb_s, bus_gb_s.
    """
    ranks = f"{group.size} ranks on {group.node_count} node(s)"
    say(f"all-reduce, float32, {ranks}: median us of the slowest rank")
    columns = " ".join(f"{name:>13}" for name in contenders)
    say(f"{'bytes':>10} {columns}   best GB/s (algorithm, bus)")
    results: list[Row] = []
    for nbytes in sizes:
        rows = _compare_at(group, contenders, nbytes, seconds)
        best = min(rows, key=lambda row: float(row["median_us"]))
        times = " ".join(f"{row['median_us']:>13.1f}".rjust(len(row["algorithm"])) for row in rows)
        rates = f"{best['algorithm_gb_s']:.3f}, {best['bus_gb_s']:.3f} ({best['algorithm']})"
        say(f"{nbytes:>10} {times}   {rates}")
        results += rows
    return results


def _compare_at(
    group: Group, contenders: Mapping[str, Contender], nbytes: int, seconds: float
) -> list[Row]:
    calls = {name: make(np.zeros(nbytes // 4, np.float32)) for name, make in contenders.items()}
    sent = all_reduce_bytes(nbytes, group.size)
    return [
        {
            "bytes": nbytes,
            "algorithm": name,
            "median_us": 1e6 * median,
            "algorithm_gb_s": nbytes / median / 1e9,
            "bus_gb_s": sent / median / 1e9,
        }
        for name, median in time_interleaved(calls, group, seconds=seconds).items()
    ]
