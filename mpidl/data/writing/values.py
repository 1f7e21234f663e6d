"""The program's own values in a commit, such as its step and the state of its generator."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from typing import Any

import numpy as np

from mpidl.comm import codec
from mpidl.comm.context import Context
from mpidl.comm.copied_values import describe_copied_generators
from mpidl.comm.objects import gather_to_root
from mpidl.comm.transport import is_device
from mpidl.data.writing.fields import to_host_array
from mpidl.data.writing.records import RankValues
from mpidl.data.writing.transfer import receive_typed, send_typed
from mpidl.errors import DataError

MAX_VALUE_BYTES = 256 << 20  # of all ranks together
ProgramValues = dict[str, Any]


def gather_values(values: Mapping[str, object], context: Context) -> RankValues:
    """Return the encoded values of all ranks on rank 0. Collective."""
    with context.fail_together("encoding the values of a commit"):
        encoded = _encode(values)
    local = len(encoded), hashlib.sha256(encoded).digest()
    summaries = context.allgather_object(local, tuple[int, bytes])
    are_equal = len(set(summaries)) == 1
    total = len(encoded) if are_equal else sum(size for size, _ in summaries)
    if total > MAX_VALUE_BYTES:
        what = f"the values of a commit must have at most {MAX_VALUE_BYTES:,} bytes, got {total:,}"
        remedy = "write a restart file with the solver, and commit its name"
        raise DataError(what, remedy=remedy, agreed=True)
    if are_equal:
        return (encoded, *[b""] * (context.size - 1))
    return tuple(gather_to_root(context.comm, encoded, bytes))


def _encode(values: Mapping[str, object]) -> bytes:
    plain = dict(values)
    for name, value in values.items():
        if is_device(value) or isinstance(value, np.ndarray):
            plain[name] = to_host_array(value)
    try:
        return codec.encode(plain)
    except (TypeError, RecursionError) as error:
        raise DataError(
            f"the values {list(values)} cannot be committed: {error}",
            remedy="pass numbers, strings and arrays, also in lists and dicts; for a NumPy "
            "generator, pass rng.bit_generator.state",
        ) from error


def scatter_values(stored: RankValues, context: Context) -> ProgramValues:
    """Return the values that this rank has committed, or that all had in common. Collective.

    Args:
        stored: The values of the commit, on rank 0.
    """
    count, differ = context.bcast_object((len(stored), any(stored[1:])), tuple[int, bool])
    if not count:
        return {}
    if not differ:
        encoded = context.bcast_object(stored[:1], RankValues)[0]
    elif count != context.size:
        raise DataError(
            f"the {count} ranks of the last commit had different values, so these cannot be "
            f"assigned to {context.size} ranks",
            option="all_ranks",
            remedy="call resume(all_ranks=True), which returns the values of each earlier rank",
            agreed=True,
        )
    elif context.is_root:
        encoded = stored[0]
        for rank in range(1, count):
            send_typed(context, stored[rank] or encoded, rank)
    else:
        encoded = receive_typed(context, bytes, 0)
    values: ProgramValues = codec.decode(encoded)
    if what := describe_copied_generators(values, count, context.size):
        remedy = "call resume(all_ranks=True), which returns the values of each earlier rank"
        raise DataError(what, option="all_ranks", remedy=remedy, agreed=True)
    return values


def broadcast_values(stored: RankValues, context: Context) -> list[ProgramValues]:
    """Return the values of each rank of a commit, which travel one at a time. Collective."""
    values = []
    first = b""
    for rank in range(context.bcast_object(len(stored), int)):
        (encoded,) = context.bcast_object(stored[rank : rank + 1], RankValues)
        first = first or encoded
        values.append(codec.decode(encoded or first))
    return values
