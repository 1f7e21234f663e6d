"""Writes and reads the checkpoint files of `State`.

Each rank has named entries, which are lists of byte arrays from the snapshot codec. Rank 0 stores
all of its arrays, without duplicates. Every other rank stores only the arrays that rank 0 does not
have. In the `RunState` of the file, the `Index` of each rank is named "torch", and the arrays of
that rank are named "torch.0", "torch.1" and so on. The arrays that all ranks have count as
rank 0's, but each rank writes a share of them.

An HDF5 dataset takes longer to create and to open than a small array takes to copy. Small arrays
are therefore joined: those that all ranks have in `COMMON_PACK`, and a rank's others in `OWN_PACK`.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, replace
from itertools import accumulate, chain, product
from pathlib import Path
from typing import Annotated, Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from mpidl import checkpoint as ckpt
from mpidl.adapter.snapshot.codec import Bytes, DonatedBytes
from mpidl.base.accelerator.checksums import HostChecksums
from mpidl.base.files.decoding import decode_msgpack
from mpidl.checkpoint import loops
from mpidl.checkpoint.snapshot.pieces import EDGE, ArrayPiece, Snapshot, distribute_pieces
from mpidl.collectives.schedule import block_range
from mpidl.comm import codec
from mpidl.comm.context import Context
from mpidl.data.loading.sampler import automatic_windows
from mpidl.errors import UNDECODABLE, CheckpointError
from mpidl.optim import RunState
from mpidl.torch.resume import sharded
from mpidl.torch.values import join_tensors

# Version 1 has no index: see `read_version_1`. Version 2 has no loader states and no shards.
# Version 3 lacks the states of loaders at the start of the epoch, and the fingerprints.
# Version 4 lacks the script's variables, the range of a loop that was left, and the packs.
# Version 5 has an entry for each of the script's changed variables: see `restore_version_5`.
VERSION = 6
PACKED_BYTES = 64 << 10  # larger arrays are stored by themselves
COMMON_PACK, OWN_PACK = f"{ckpt.TORCH}.common", f"{ckpt.TORCH}.own"
Entries = dict[str, list[Bytes]]
Arrays = dict[str, NDArray[Any]]


class Index(msgspec.Struct, frozen=True):
    """Maps the names of one rank's checkpoint entries to the arrays stored in the file.

    Attributes:
        entries: For each array of an entry: whether it is stored with rank 0's arrays, and its
            index among the stored arrays.
        differing: The entries that are not equal on all ranks.
        packs: For each pack of this rank, the names and sizes of its arrays, in order.
    """

    version: int
    entries: dict[str, list[tuple[bool, int]]]
    differing: list[str]
    packs: dict[str, dict[str, Annotated[int, msgspec.Meta(ge=0)]]] = {}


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


def select_share(
    step: int, entries: Entries, shards: Arrays, context: Context, checksums: HostChecksums
) -> Snapshot:
    """Return the part of a checkpoint that this rank writes; large arrays are views. Collective."""
    settings = {"data": {"train": ""}}  # a loop has none
    meta = ckpt.Meta.of(settings, step, has_automatic_windows=automatic_windows.is_enabled)
    state = _deduplicate(entries, context, checksums)
    snapshot = ckpt.select(meta, {}, RunState(own=state.own | shards), context)
    replicated = {f"{ckpt.OWN}{name}": array for name, array in state.shared.items()}
    pieces = [p for p in snapshot.pieces if not (context.is_root and p.dataset in replicated)]
    sizes = [-(-array.size // EDGE) for array in replicated.values()]  # in pages
    low, high = block_range(context.rank, context.size, sum(sizes))
    for (name, array), offset in zip(replicated.items(), accumulate([0, *sizes]), strict=False):
        start = max(low - offset, 0) * EDGE
        if (values := array[start : max(high - offset, 0) * EDGE]).size:
            pieces.append(ArrayPiece(name, start, values))
    return replace(snapshot, pieces=pieces)


def _deduplicate(
    entries: Entries, context: Context, checksums: HostChecksums | None = None
) -> RunState:
    """Return the arrays of this rank as `own`, and those that all ranks have as `shared`."""
    checksum = (checksums or HostChecksums()).of_array
    digests, first, differing = loops.compare_ranks(entries, context, checksum)
    unique = dict.fromkeys(digest for entry in first.values() for digest in entry)
    on_first = {digest: number for number, digest in enumerate(unique)}
    state = RunState()
    local: dict[bytes, int] = {}
    copies: dict[int, Bytes] = {}  # of rank 0's arrays
    places: dict[str, list[tuple[bool, int]]] = {name: [] for name in entries}
    for name, arrays in entries.items():
        for digest, array in zip(digests[name], arrays, strict=True):
            shared = digest in on_first
            number = on_first[digest] if shared else local.setdefault(digest, len(local))
            places[name].append((shared, number))
            if shared:
                copies[number] = array
            if context.is_root or not shared:
                state.own[f"{ckpt.TORCH}.{number}"] = array
    absent = [number for number in on_first.values() if number not in copies]
    common = copies.keys() - set().union(*context.allgather_object(absent, list[int]))
    state.shared = {f"{ckpt.TORCH}.{number}": copies[number] for number in sorted(common)}
    if context.is_root:
        state.own = {name: array for name, array in state.own.items() if name not in state.shared}
    common_pack = _pack(state.shared, COMMON_PACK)
    packs = {OWN_PACK: _pack(state.own, OWN_PACK)}
    if context.is_root:
        state.own |= state.shared
        packs[COMMON_PACK] = common_pack
    index = msgspec.msgpack.encode(Index(VERSION, places, differing, packs))
    state.own[ckpt.TORCH] = np.frombuffer(index, np.uint8)
    return state


def _pack(arrays: Arrays, pack: str) -> dict[str, int]:
    """Replace the small arrays by one that is named `pack`, and return their names and sizes."""
    sizes = {name: array.size for name, array in arrays.items() if array.size <= PACKED_BYTES}
    if sizes:
        arrays[pack] = np.concatenate([arrays.pop(name) for name in sizes])
    return sizes


def _unpack(arrays: Arrays, index: Index) -> Arrays:
    """Return the stored arrays of a rank, including views of those in its packs."""
    views = {}
    for pack, sizes in index.packs.items():
        for (name, size), end in zip(sizes.items(), accumulate(sizes.values()), strict=True):
            views[name] = arrays[pack][end - size : end]
    return arrays | views


def fetch(snapshot: Snapshot, context: Context) -> tuple[Arrays, Arrays]:
    """Return the stored arrays of rank 0 and of this rank. Collective.

    On the same number of ranks, those large arrays of rank 0 that this rank does not use are empty.
    """
    by_rank: dict[int, Arrays] = {0: {}, context.rank: {}}
    _fill(by_rank, [ckpt.TORCH], snapshot, context, None)
    local = {context.rank: by_rank[context.rank]}
    uses = _count_uses(local if snapshot.meta.ranks == context.size else by_rank)
    names = [n for n in snapshot.meta.own if n != ckpt.TORCH and not n.startswith(sharded.PREFIX)]
    _fill(by_rank, names, snapshot, context, uses)
    return by_rank[0], by_rank[context.rank]


def _count_uses(by_rank: dict[int, Arrays]) -> Counter[tuple[int, str]] | None:
    """Return how often the entries of these ranks refer to each array; None without an index."""
    uses = Counter[tuple[int, str]]()
    for rank, arrays in by_rank.items():
        if ckpt.TORCH in arrays:
            try:
                index = decode_msgpack(arrays[ckpt.TORCH].tobytes(), Index)
            except UNDECODABLE:
                return None
            places = chain(*index.entries.values())
            # Each entry is decoded from one of the ranks, so the larger count applies.
            uses |= Counter((0 if shared else rank, f"{ckpt.TORCH}.{n}") for shared, n in places)
    return uses or None


def _fill(
    by_rank: dict[int, Arrays],
    names: list[str],
    snapshot: Snapshot,
    context: Context,
    uses: Counter[tuple[int, str]] | None,
) -> None:
    wanted = []
    with context.fail_together("allocating memory for the checkpoint"):
        for name, (rank, arrays) in product(names, by_rank.items()):
            stored = snapshot.meta.own[name]
            if rank < len(stored.shapes) and (shape := stored.shapes[rank]) is not None:
                start, stop = stored.span(rank)
                if uses is None or name in (COMMON_PACK, OWN_PACK):
                    arrays[name] = np.empty(shape, stored.dtype)
                else:
                    count = uses[rank, name]
                    arrays[name] = DonatedBytes.allocate(stop - start if count else 0, count)
                target = np.asarray(arrays[name]).reshape(-1)
                wanted.append(ArrayPiece(f"{ckpt.OWN}{name}", start, target))
    datasets = {f"{ckpt.OWN}{name}" for name in names}
    pieces = [piece for piece in snapshot.pieces if piece.dataset in datasets]
    distribute_pieces([replace(snapshot, pieces=pieces)], wanted, context)


def is_version_1(first: Arrays) -> bool:
    """Return whether a file has format version 1."""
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

    def open_rank(arrays: Arrays) -> tuple[Index, Arrays]:
        index = decode_msgpack(arrays[ckpt.TORCH].tobytes(), Index)
        if not 2 <= index.version <= VERSION:
            raise ValueError(f"the format version is {index.version}, expected {VERSION}")
        return index, _unpack(arrays, index)

    def entries_of(index: Index, arrays: Arrays) -> Entries:
        return {
            name: [(first if shared else arrays)[f"{ckpt.TORCH}.{n}"] for shared, n in places]
            for name, places in index.entries.items()
        }

    try:
        index, first = open_rank(first)
        own = entries_of(*open_rank(local)) if local else None
        return Stored(entries_of(index, first), own, index.differing)
    except (*UNDECODABLE, KeyError, ValueError) as error:
        raise CheckpointError(
            f"cannot read the state of the loop: {error}",
            file=path,
            remedy="use the release of mpidl that wrote the file, or an earlier checkpoint",
        ) from error
