"""Compares the replicas of a model, and averages their running statistics."""

from __future__ import annotations

import zlib

import numpy as np

from mpidl.collectives import all_reduce
from mpidl.comm.activity import numbers_in_world
from mpidl.comm.context import Context
from mpidl.comm.missing_ranks import format_rank_list
from mpidl.nn import Model

LISTED_NAMES = 5


def average_local_statistics(model: Model, context: Context) -> None:
    """Average per-rank running statistics if the model is connected to these ranks. Collective."""
    ranks = model.runtime._ranks
    is_connected = ranks is not None and ranks.world == numbers_in_world(context.comm)
    is_needed = is_connected and any(layer.state_differs for layer in model.walk())
    if all(context.allgather_object(is_needed, bool)):
        all_reduce(model.parameters.statistics, comm=context, op="mean", name="running statistics")


def checksum_parameters(model: Model) -> dict[str, int]:
    """Return a checksum of each parameter and state that this rank's flat buffers hold."""
    parameters = model.parameters
    checksums = {}
    for slots, buffer in (
        (parameters.slots, parameters.values),
        (parameters.state_slots, parameters.state),
    ):
        host = model.ops.to_host(buffer)
        for name, slot in slots.items():
            checksums[name] = checksum_array(host[slot.start : slot.stop])
    return checksums


def checksum_array(array: np.ndarray) -> int:
    """Return the CRC-32 of a host array's elements in C order."""
    return zlib.crc32(np.ascontiguousarray(array).reshape(-1).view(np.uint8).data)


def describe_differences(checksums: dict[str, int], context: Context) -> str:
    """Return the arrays and the ranks that differ from rank 0, or "". Collective."""
    first = context.bcast_object(checksums, dict[str, int])
    local = [name for name in first | checksums if first.get(name) != checksums.get(name)]
    by_rank = context.allgather_object(local[: LISTED_NAMES + 1], list[str])
    ranks = [rank for rank, names in enumerate(by_rank) if names]
    if not ranks:
        return ""
    names = list(dict.fromkeys(name for names in by_rank for name in names))
    more = " and more" if len(names) > LISTED_NAMES else ""
    listed = ", ".join(names[:LISTED_NAMES])
    return f"rank 0 differs from {format_rank_list(ranks)} in {listed}{more}"
