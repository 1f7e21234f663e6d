"""Writes and reads the checkpoint files of `State`.

Each rank has named entries, which are lists of byte arrays from the snapshot codec. Rank 0 stores
all of its arrays, without duplicates. Every other rank stores only the arrays that rank 0 does not
have. In the `RunState` of the file, the `Index` of each rank is named "torch", and the arrays of
that rank are named "torch.0", "torch.1" and so on.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from mpidl import checkpoint as ckpt
from mpidl.checkpoint import loops
from mpidl.checkpoint.snapshot.pieces import ArrayPiece, Snapshot, distribute_pieces
from mpidl.comm import codec
from mpidl.comm.context import Context
from mpidl.errors import UNDECODABLE, CheckpointError
from mpidl.nn.torch.snapshot.codec import Bytes
from mpidl.optim import RunState
from mpidl.torch.resume import sharded
from mpidl.torch.values import join_tensors

# Version 1 has no index: see `read_version_1`. Version 2 has no loader states and no shards.
# Version 3 lacks the states of loaders at the start of the epoch.
VERSION = 4
Entries = dict[str, list[Bytes]]
Arrays = dict[str, NDArray[Any]]


class Index(msgspec.Struct, frozen=True):
    """Maps the names of one rank's checkpoint entries to the arrays stored in the file.

    Attributes:
        entries: For each array of an entry: whether it is stored with rank 0's arrays, and its
            index among the stored arrays.
        differing: The entries that are not equal on all ranks.
    """

    version: int
    entries: dict[str, list[tuple[bool, int]]]
    differing: list[str]


@dataclass(frozen=True)
class Stored:
    """The entries that this rank has read from a checkpoint.

    Attributes:
        first: The entries of rank 0.
        local: The entries of this rank; None if the file was written by fewer ranks.
        differing: The entries that were not equal on all ranks.
    """

    first: Entries
    local: Entries | None
    differing: list[str]


def write(
    path: Path, step: int, entries: Entries, shards: Arrays, keep: int, context: Context
) -> None:
    """Write a checkpoint with the entries of all ranks, and delete old checkpoints. Collective."""
    meta = ckpt.Meta.of({"data": {"train": ""}}, step)  # a loop has no settings
    state = _deduplicate(entries, context)
    state.own |= shards
    finish = partial(loops.prune_loop_folder, path, step, keep)
    ckpt.save_file(path, meta, {}, context, state=state, finish=finish)


def _deduplicate(entries: Entries, context: Context) -> RunState:
    digests, first, differing = loops.compare_ranks(entries, context)
    unique = dict.fromkeys(digest for entry in first.values() for digest in entry)
    on_first = {digest: number for number, digest in enumerate(unique)}
    state = RunState()
    local: dict[bytes, int] = {}
    places: dict[str, list[tuple[bool, int]]] = {name: [] for name in entries}
    for name, arrays in entries.items():
        for digest, array in zip(digests[name], arrays, strict=True):
            shared = digest in on_first
            number = on_first[digest] if shared else local.setdefault(digest, len(local))
            places[name].append((shared, number))
            if context.is_root or not shared:
                state.own[f"{ckpt.TORCH}.{number}"] = array
    index = msgspec.msgpack.encode(Index(VERSION, places, differing))
    state.own[ckpt.TORCH] = np.frombuffer(index, np.uint8)
    return state


def fetch(snapshot: Snapshot, context: Context) -> tuple[Arrays, Arrays]:
    """Return the stored arrays of rank 0 and of this rank. Collective."""
    by_rank: dict[int, Arrays] = {0: {}, context.rank: {}}
    wanted = []
    for name, stored in snapshot.meta.own.items():
        for rank, arrays in by_rank.items():
            is_entry = rank < len(stored.shapes) and not name.startswith(sharded.PREFIX)
            if is_entry and (shape := stored.shapes[rank]) is not None:
                arrays[name] = np.empty(shape, stored.dtype)
                start, _ = stored.span(rank)
                wanted.append(ArrayPiece(f"{ckpt.OWN}{name}", start, arrays[name].reshape(-1)))
    distribute_pieces([snapshot], wanted, context)
    return by_rank[0], by_rank[context.rank]


def is_version_1(first: Arrays) -> bool:
    """Return whether a file was written by mpidl 0.3 or earlier."""
    return "random" in first


def read_version_1(first: Arrays) -> Any:
    """Decode rank 0's state dicts and values from a checkpoint of format version 1.

    The array `first["random"]` holds the state of PyTorch's CPU generator and is not decoded here.
    """
    tensors = [first[f"{ckpt.TORCH}.{index}"] for index in range(len(first) - 2)]
    return join_tensors(codec.decode(first[ckpt.TORCH].tobytes()), tensors)


def with_counters(stored: Any, current: Any) -> Any:
    """Convert dicts in `stored` to `Counter`s wherever `current` has a `Counter`, recursively."""
    if isinstance(stored, dict) and isinstance(current, Counter):
        return Counter(stored)
    if isinstance(stored, dict) and isinstance(current, dict):
        return {key: with_counters(value, current.get(key)) for key, value in stored.items()}
    if isinstance(stored, list) and isinstance(current, list) and len(stored) == len(current):
        return list(map(with_counters, stored, current))
    return stored


def read(first: Arrays, local: Arrays, path: Path) -> Stored:
    """Decode the arrays that `fetch` returned into named entries.

    Raises:
        CheckpointError: The index is malformed or has a later version.
    """

    def entries_of(arrays: Arrays) -> tuple[Entries, list[str]]:
        index = msgspec.msgpack.decode(arrays[ckpt.TORCH].tobytes(), type=Index)
        if not 2 <= index.version <= VERSION:
            raise ValueError(f"the format version is {index.version}, expected {VERSION}")
        entries = {
            name: [(first if shared else arrays)[f"{ckpt.TORCH}.{n}"] for shared, n in places]
            for name, places in index.entries.items()
        }
        return entries, index.differing

    try:
        entries, differing = entries_of(first)
        return Stored(entries, entries_of(local)[0] if local else None, differing)
    except (*UNDECODABLE, KeyError, ValueError) as error:
        raise CheckpointError(
            f"cannot read the state of the loop: {error}",
            file=path,
            remedy="use the release of mpidl that wrote the file, or an earlier checkpoint",
        ) from error
