"""The all-reduces of the manual's tables."""

from __future__ import annotations

from collections.abc import Iterable

from mpidl.collectives import Group, all_reduce
from mpidl.report.performance import bench


def make_contenders(group: Group, names: Iterable[str]) -> dict[str, bench.Contender]:
    """Return the calls that users make, and MPI's bare call as "Allreduce"."""
    contenders = bench.make_contenders(group, names)
    contenders["Allreduce"] = contenders[bench.LIBRARY]
    contenders["native"] = lambda x: lambda: all_reduce(x, comm=group, algorithm="native")
    return contenders
