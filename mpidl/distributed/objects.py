"""Collectives for Python objects, model parameters and optimizer state."""

from __future__ import annotations

import pickle
from collections.abc import Mapping
from typing import Any

import numpy as np

from mpidl import collectives
from mpidl.collectives import Group, checks
from mpidl.collectives.schedule import segments
from mpidl.comm import codec, objects, transport
from mpidl.comm.objects import ErrorRecord
from mpidl.distributed.arrays import FlatBuffer, checked_buffer
from mpidl.distributed.groups import ProcessGroup, rank_in, resolve_group
from mpidl.errors import CollectiveError
from mpidl.nn import FlatParameters
from mpidl.optim import Optimizer

Kind = tuple[str, str, ErrorRecord | None]  # shape, dtype, or why it cannot be sent
FAILED = -1  # instead of the length of an object that cannot be sent
PLAIN, PICKLED = b"V", b"P"  # the first byte of an object


def broadcast_object(value: Any, root: int = 0, *, group: ProcessGroup | None = None) -> Any:
    """Return the root's `value` on every rank.

    Args:
        value: Any picklable object. If messages are encrypted, only plain data is allowed: numbers,
            strings, bytes, NumPy arrays and containers of these. Ignored except on the root.
        root: Source rank within the group.
        group: Process group; defaults to all ranks.

    Raises:
        CollectiveError: On every rank: the value cannot be sent, or roots differ.
    """
    members = resolve_group(group).group()
    checks.peer(root, members, "broadcast_object")
    with members.during("broadcast_object", None, f"root {root}"):
        if members.guard != "off":
            checks.agreement(members)
        packed, reason = _packed(value, members) if members.rank == root else (b"", "")
        head = FAILED if reason else len(packed), reason
        length, reason = objects.bcast(members.comm, head, tuple[int, str], root)
        if length == FAILED:
            raise _refused(f"rank {root}", reason)
        return _unpacked(_broadcast_bytes(packed, length, root, members), members)


def all_gather_object(value: Any, *, group: ProcessGroup | None = None) -> list[Any]:
    """Return every rank's `value` in rank order. See `broadcast_object` for the allowed types.

    Raises:
        CollectiveError: On every rank: one of the values cannot be sent.
    """
    members = resolve_group(group).group()
    with members.during("all_gather_object"):
        packed, reason = _packed(value, members)
        lengths = objects.allgather(members.comm, FAILED if reason else len(packed), int)
        if FAILED in lengths:
            rank = lengths.index(FAILED)
            raise _refused(f"rank {rank}", objects.bcast(members.comm, reason, str, rank))
        return [
            _unpacked(_broadcast_bytes(packed, length, rank, members), members)
            for rank, length in enumerate(lengths)
        ]


def broadcast_object_list(
    object_list: list[Any], src: int, group: ProcessGroup | None = None
) -> None:
    """Replace the items of a list with those on the global rank `src`, as in Paddle."""
    if resolve_group(group).included():
        object_list[:] = broadcast_object(object_list, rank_in(group, src), group=group)


def _packed(value: Any, members: Group) -> tuple[bytes, str]:
    """Serialize a value. Return (bytes, ""), or (b"", reason) if it cannot be sent."""
    try:
        return PLAIN + codec.encode(value), ""
    except (TypeError, ValueError, RecursionError) as error:
        if members.protected:
            return b"", f"{error}, and pickles are not allowed if messages are encrypted"
    try:
        return PICKLED + pickle.dumps(value, protocol=pickle.HIGHEST_PROTOCOL), ""
    except Exception as error:  # whatever the object's own methods raise
        return b"", f"{type(value).__name__} cannot be pickled ({error})"


def _unpacked(raw: Any, members: Group) -> Any:
    """Deserialize the result of `_packed`. Encrypted groups reject pickles, which can run code."""
    form, content = raw[:1].tobytes(), raw[1:].data
    if form == PLAIN:
        return codec.decode(content)
    if form != PICKLED or members.protected:
        raise CollectiveError(
            "another rank has sent an object in a serialization format that is not accepted",
            remedy="run the same version and configuration on all ranks",
        )
    return pickle.loads(content)


def _refused(where: str, reason: str) -> CollectiveError:
    return CollectiveError(
        f"cannot send an object: {reason}",
        where=where,
        remedy="send plain data (lists, arrays, numbers)",
        agreed=True,
    )


def _broadcast_bytes(packed: bytes, length: int, root: int, members: Group) -> Any:
    """Broadcast bytes in messages that fit MPI's 32-bit counts."""
    raw = np.frombuffer(packed, np.uint8) if members.rank == root else np.empty(length, np.uint8)
    for start, stop in segments((0, length), transport.MAX_COUNT):
        members.comm.Bcast(raw[start:stop], root=root)
    return raw


def broadcast_parameters(
    parameters: Any, root: int = 0, *, group: ProcessGroup | None = None
) -> None:
    """Copy the root's parameters to every rank, in place.

    Args:
        parameters: {name: array}, such as the `state_dict()` of a PyTorch module; or an mpidl
            model or its FlatParameters, with their running statistics.
        root: Source rank within the group.
        group: Process group; defaults to all ranks.

    Raises:
        CollectiveError: On every rank: names, shapes or dtypes differ between ranks, or an array
            cannot be sent.
    """
    members = resolve_group(group).group()
    checks.peer(root, members, "broadcast_parameters")
    owner = getattr(parameters, "parameters", parameters)
    flat = getattr(owner, "values", None)
    if flat is not None and hasattr(flat, "dtype"):
        collectives.broadcast(flat, comm=members, root=root, name="parameters")
        if isinstance(owner, FlatParameters):
            collectives.broadcast(owner.state, comm=members, root=root, name="running statistics")
        return
    if not isinstance(parameters, Mapping):
        raise CollectiveError(
            f"cannot broadcast the parameters of a {type(parameters).__name__}",
            remedy="pass a model, or {name: array}",
        )
    named = {str(name): _buffer_or_error(array, str(name)) for name, array in parameters.items()}
    with members.during("broadcast_parameters", None, f"root {root}"):
        _check_equal({name: _kind(entry) for name, entry in named.items()}, members)
    for name in sorted(named):
        entry = named[name]
        if isinstance(entry, FlatBuffer):  # else refused
            collectives.broadcast(entry.array, comm=members, root=root, name=name)
            entry.store()


def broadcast_optimizer_state(
    optimizer: Any, root: int = 0, *, group: ProcessGroup | None = None
) -> None:
    """Copy the root's optimizer state to every rank, in place.

    Args:
        optimizer: {name: array}, or an object whose `state` is such a mapping. For mpidl
            optimizers, the step count is copied too.
        root: Source rank within the group.
        group: Process group; defaults to all ranks.
    """
    broadcast_parameters(getattr(optimizer, "state", optimizer), root, group=group)
    inner = getattr(optimizer, "optimizer", optimizer)  # of a fleet.DistributedOptimizer
    if isinstance(inner, Optimizer):
        inner.count = broadcast_object(inner.count, root, group=group)


def _buffer_or_error(array: Any, name: str) -> FlatBuffer | CollectiveError:
    """Return the validated array, or the error that explains why it cannot be broadcast."""
    try:
        return checked_buffer(array, "broadcast_parameters", name, booleans=True)
    except CollectiveError as error:
        return error


def _kind(entry: FlatBuffer | CollectiveError) -> Kind:
    """Return the shape, dtype and validation error of an array, so that ranks can compare them."""
    if isinstance(entry, CollectiveError):
        return "no usable array", "", ErrorRecord.of(entry)
    return str(tuple(entry.shape)), str(entry.array.dtype), None


def _check_equal(local: dict[str, Kind], members: Group) -> None:
    """Raise on every rank for the first array that is missing, invalid or different on a rank."""
    everyone = objects.allgather(members.comm, local, dict[str, Kind])
    for name in sorted({name for arrays in everyone for name in arrays}):
        for rank, arrays in enumerate(everyone):
            record = arrays[name][2] if name in arrays else None
            error = record.error() if record is not None else None
            if error is None and arrays.get(name) != everyone[0].get(name):
                kinds = [
                    " x ".join(side[name][:2]) if name in side else "no such array"
                    for side in (arrays, everyone[0])
                ]
                error = CollectiveError(
                    f"rank {rank} has {kinds[0]}, rank 0 has {kinds[1]}",
                    where=name,
                    remedy="build the same model on every rank",
                )
            if error is not None:
                raise error.replace(agreed=True)
