"""Partitions the state of a run among the ranks, so that each element is saved exactly once."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import msgspec
import numpy as np

from mpidl.backend import Array
from mpidl.checkpoint.file.format import OWN, SHARED, Meta, OwnArrays
from mpidl.checkpoint.snapshot.snapshot import ArrayPiece, Dataset, Snapshot
from mpidl.comm.context import Context
from mpidl.optim import RunState

EDGE = 4096  # elements: ranks write whole pages of the file, which NFS clients need


@dataclass(frozen=True)
class Scattered:
    """An array over the whole model whose elements are sharded over the ranks.

    Attributes:
        size: Total number of elements.
        pieces: (offset, view of the values) for each of this rank's pieces.
    """

    size: int
    dtype: np.dtype[Any]
    pieces: list[tuple[int, Array]]


def select(
    meta: Meta, buffers: Mapping[str, Array | Scattered], state: RunState, context: Context
) -> Snapshot:
    """Return this rank's part of a checkpoint as views; `Snapshot.copy` copies it. Collective.

    Replicated arrays are split evenly among the ranks, and each rank adds its per-rank state.

    Args:
        meta: The metadata. Its fields ranks, shared and own are filled in.
        buffers: Arrays over the whole model, either replicated or scattered.
        state: The run state, apart from the buffers.
    """
    per_rank = _describe_own(state, context)
    datasets: dict[str, Dataset] = {}
    pieces: list[ArrayPiece] = []
    shared = {f"{SHARED}{name}": array.reshape(-1) for name, array in state.shared.items()}
    for name, buffer in (*buffers.items(), *shared.items()):
        scattered = buffer if isinstance(buffer, Scattered) else _share(buffer, context)
        datasets[name] = Dataset(scattered.size, scattered.dtype.str)
        pieces += [ArrayPiece(name, start, values) for start, values in scattered.pieces]
    for name, arrays in per_rank.items():
        datasets[f"{OWN}{name}"] = Dataset(arrays.size, arrays.dtype)
        if name in state.own:
            start, _ = arrays.span(context.rank)
            pieces.append(ArrayPiece(f"{OWN}{name}", start, state.own[name].reshape(-1)))
    complete = msgspec.structs.replace(
        meta,
        ranks=context.size,
        shared={name: array.shape for name, array in state.shared.items()},
        own=per_rank,
    )
    return Snapshot(complete, datasets, [piece for piece in pieces if piece.values.size])


def select_replica(meta: Meta, buffers: Mapping[str, Array], state: RunState) -> Snapshot:
    """Return a snapshot of this rank's full replica, without per-rank state. Not collective.

    Args:
        meta: The metadata. Its fields ranks and shared are filled in.
        buffers: Host arrays over the whole model.
        state: The run state, apart from the buffers.
    """
    shared = {f"{SHARED}{name}": array.reshape(-1) for name, array in state.shared.items()}
    arrays = {**buffers, **shared}
    shapes = {name: array.shape for name, array in state.shared.items()}
    return Snapshot(
        msgspec.structs.replace(meta, ranks=1, shared=shapes),
        {name: Dataset(array.size, array.dtype.str) for name, array in arrays.items()},
        [ArrayPiece(name, 0, array) for name, array in arrays.items() if array.size],
    )


def _share(array: Array, context: Context) -> Scattered:
    """Return this rank's block of a replicated array. Small arrays go to the first ranks."""
    each = -(-array.size // (EDGE * context.size)) * EDGE
    start, stop = (min(array.size, rank * each) for rank in (context.rank, context.rank + 1))
    return Scattered(array.size, array.dtype, [(start, array[start:stop])])


def _describe_own(state: RunState, context: Context) -> dict[str, OwnArrays]:
    """Describe the per-rank arrays, omitting those equal to a shared array. Collective."""
    ranks = context.allgather_object(
        {
            name: (array.dtype.str, array.shape, _bytes_if_shared(state, name))
            for name, array in state.own.items()
        },
        dict[str, tuple[str, tuple[int, ...], bytes | None]],
    )
    every = dict.fromkeys(name for arrays in ranks for name in arrays)
    first = ranks[0]
    equal = {
        name
        for name in first
        if first[name][2] is not None and all(arrays.get(name) == first[name] for arrays in ranks)
    }
    names = [name for name in every if name not in equal]
    dtypes = {name: next(arrays[name][0] for arrays in ranks if name in arrays) for name in names}
    return {
        name: OwnArrays(
            dtypes[name], tuple(arrays[name][1] if name in arrays else None for arrays in ranks)
        )
        for name in names
    }


def _bytes_if_shared(state: RunState, name: str) -> bytes | None:
    """Return the bytes of a per-rank array if they equal the shared array's, else None."""
    local = state.own[name]
    shared = state.shared.get(name)
    return local.tobytes() if shared is not None and shared.tobytes() == local.tobytes() else None
