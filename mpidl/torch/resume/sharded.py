"""Saves the DTensors of FSDP2 and tensor parallelism, and restores them on any number of ranks.

Each rank stores its shards as the arrays "shard.0", "shard.1" and so on, and the saved state has a
marker in place of each DTensor. On restore, a rank reads only the rows that overlap its own shards.
"""

from __future__ import annotations

import copy
import math
import sys
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import torch

from mpidl import checkpoint as ckpt
from mpidl.adapter.snapshot.codec import Bytes
from mpidl.adapter.tensors import host_bytes
from mpidl.base.usercode.inspection import is_a, loaded
from mpidl.checkpoint.snapshot.pieces import ArrayPiece, Snapshot, distribute_pieces
from mpidl.comm.context import Context
from mpidl.errors import CheckpointError

PREFIX = "shard."
_PACKAGE, _MARKER = "torch.distributed.tensor", "sharded tensor"
Box = tuple[tuple[int, ...], tuple[int, ...]]  # the offsets and sizes of a shard


def _is_sharded(value: Any) -> bool:
    return is_a(value, loaded(_PACKAGE, "DTensor"))


def _box_of(tensor: Any) -> Box:
    if not _is_sharded(tensor):
        return (0,) * tensor.dim(), tuple(tensor.shape)
    (chunk,) = tensor.__create_chunk_list__()  # the protocol of torch.distributed.checkpoint
    return tuple(chunk.offsets), tuple(chunk.sizes)


def replace_items(tree: Any, path: str, convert: Callable[[Any, str], Any]) -> Any:
    """Convert the items of nested containers, and copy the containers that change."""
    if (converted := convert(tree, path)) is not tree:
        return converted
    if not (isinstance(tree, dict) or type(tree) in (list, tuple)) or path.count("\0") > 8:
        return tree
    items = dict(tree.items() if isinstance(tree, dict) else enumerate(tree))
    changed = {
        key: new
        for key, item in items.items()
        if (new := replace_items(item, f"{path}\0{key}", convert)) is not item
    }
    if changed and isinstance(tree, dict):
        (tree := copy.copy(tree)).update(changed)
        return tree
    return type(tree)((items | changed).values()) if changed else tree


class ShardedTensors:
    """The DTensors of one checkpoint.

    Args:
        parameters: The parameters of all saved modules, by name.
    """

    def __init__(self, parameters: dict[str, Any]) -> None:
        self._parameters = parameters
        self._names = {  # of one parameter for each way of sharding
            (tensor.device_mesh, tensor.placements, shape): name
            for name, tensor in parameters.items()
            if _is_sharded(tensor)
            for shape in (tensor.shape, None)
        }
        self._tensors: dict[str, Any] = {}

    def extract(self, tree: Any, path: str) -> Any:
        """Return a nested value with markers in place of the DTensors, which `gather` saves."""
        return replace_items(tree, path, self._mark) if self._names else tree

    def _like(self, tensor: Any) -> str | None:
        layout = tensor.device_mesh, tensor.placements
        return self._names.get((*layout, tensor.shape)) or self._names.get((*layout, None))

    def _mark(self, value: Any, path: str) -> Any:
        if not (_is_sharded(value) and self._like(value)):
            return value
        key = f"{path} of rank {int(value.device_mesh.mesh.min())}"  # pipeline stages share paths
        self._tensors[key] = value.detach()
        return {_MARKER: key}

    def gather(self, context: Context) -> tuple[dict[str, Any], dict[str, Bytes]]:
        """Return where all shards of the tensors are, and the arrays of this rank. Collective."""
        with context.fail_together("saving the sharded tensors"):
            boxes = {key: _box_of(tensor) for key, tensor in self._tensors.items()}
            local = {
                key: host_bytes(tensor.to_local().contiguous())
                for key, tensor in self._tensors.items()
            }
        owners: dict[str, dict[Box, int]] = {}  # of replicated shards, the first rank stores one
        for rank, by_key in enumerate(context.allgather_object(boxes, dict[str, Box])):
            for key, box in by_key.items():
                owners.setdefault(key, {}).setdefault(box, rank)
        names = {key: f"{PREFIX}{number}" for number, key in enumerate(owners)}
        table = {
            key: [names[key], self._like(tensor), tensor.shape, tensor.dtype, owners[key]]
            for key, tensor in self._tensors.items()
        }
        return table, {
            names[key]: local[key] for key, box in boxes.items() if owners[key][box] == context.rank
        }

    def fetch(self, table: dict[str, Any], snapshot: Snapshot, context: Context) -> None:
        """Read this rank's shards of the tensors that `gather` has listed. Collective."""
        copies = []
        with context.fail_together("reading the sharded tensors"):
            for key, (name, like, shape, dtype, owners) in table.items():
                self._tensors[key] = tensor = self._allocate(like, shape, dtype)
                for box, rank in owners.items():
                    start, _ = snapshot.meta.own[name].span(rank)
                    copies += _plan_copy(tensor, box, f"{ckpt.OWN}{name}", start)
        pieces = [p for p in snapshot.pieces if p.dataset.startswith(ckpt.OWN + PREFIX)]
        wanted = [piece for piece, _, _ in copies]
        distribute_pieces([replace(snapshot, pieces=pieces)], wanted, context)
        for _, target, source in copies:
            target.copy_(source)

    def _allocate(self, name: str, shape: Any, dtype: Any) -> Any:
        if (like := self._parameters.get(name)) is None:
            raise CheckpointError(
                f"the checkpoint has a sharded parameter {name}, but this program does not",
                remedy="build the same module as when the checkpoint was saved",
            )
        if like.shape == shape:
            return torch.empty_like(like.detach(), dtype=dtype)
        if not _is_sharded(like):
            return torch.empty(shape, dtype=dtype, device=like.device)
        layout = {"device_mesh": like.device_mesh, "placements": like.placements}
        return sys.modules[_PACKAGE].empty(shape, dtype=dtype, **layout)

    def insert(self, tree: Any) -> Any:
        """Return a nested value with the tensors of `fetch` in place of their markers."""

        def convert(value: Any, _: str) -> Any:
            is_marker = type(value) is dict and _MARKER in value
            return self._tensors[value[_MARKER]] if is_marker else value

        return replace_items(tree, "", convert) if self._tensors else tree


def _plan_copy(tensor: Any, saved: Box, dataset: str, start: int) -> list[tuple[Any, Any, Any]]:
    """Return the piece to read, and the views to copy to and from; nothing without an overlap."""
    local = tensor.to_local() if _is_sharded(tensor) else tensor
    (offsets, sizes), (saved_offsets, saved_sizes) = _box_of(tensor), saved
    into, out_of = [], []
    for offset, size, saved_offset, saved_size in zip(offsets, sizes, *saved, strict=True):
        low, high = max(offset, saved_offset), min(offset + size, saved_offset + saved_size)
        if low >= high:
            return []
        into.append(slice(low - offset, high - offset))
        out_of.append(slice(low - saved_offset, high - saved_offset))
    rows = out_of[0] if saved_offsets else slice(0, 1)
    shape = rows.stop - rows.start, *saved_sizes[1:]
    start += rows.start * math.prod(saved_sizes[1:]) * tensor.dtype.itemsize
    target = local[tuple(into)]
    if target.is_cpu and target.is_contiguous() and target.shape == shape:
        return [(ArrayPiece(dataset, start, host_bytes(target)), target, target)]
    buffer = torch.empty(shape, dtype=tensor.dtype, device="cpu")
    piece = ArrayPiece(dataset, start, host_bytes(buffer))
    return [(piece, target, buffer[:, *out_of[1:]] if saved_offsets else buffer[0])]
