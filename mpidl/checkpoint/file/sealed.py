"""Writes encrypted checkpoints: the ranks send their pieces to rank 0, which writes the file.

Each rank hashes its own pieces. Only rank 0 needs to know the recipients, and no other rank gets
the file key.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec
import numpy as np

from mpidl.base.files import sync
from mpidl.checkpoint.file.format import PartChecksum
from mpidl.checkpoint.file.layout import add_meta, compute_checksums, create, cut_blocks
from mpidl.checkpoint.snapshot.pieces import ArrayPiece, Snapshot
from mpidl.comm import objects
from mpidl.comm.context import Context
from mpidl.data.storage import hdf5
from mpidl.storage import Protection


def write_sealed_checkpoint(
    partial: Path, snapshot: Snapshot, context: Context, protection: Protection
) -> list[PartChecksum]:
    """Write a checkpoint under its temporary name; return its checksums on rank 0. Collective.

    Args:
        snapshot: This rank's snapshot, which is sent to rank 0 block by block.

    Raises:
        MpidlError: The file could not be written; on all ranks.
    """
    blocks = list(cut_blocks(snapshot.pieces))
    with context.fail_together(f"writing {partial}"):
        local = [block.part for block in compute_checksums(blocks)]
    by_rank = objects.gather_to_root(context.comm, local, list[PartChecksum])
    parts = [part for theirs in by_rank for part in theirs]
    file = None
    with context.fail_together(f"creating {partial}"):
        if context.is_root:
            file = create(partial, snapshot.datasets, protection)
    try:
        with context.fail_together(f"writing {partial}"):
            failed: Exception | None = None
            # Keep receiving after an error, because the other ranks are blocked in Send.
            for piece in _gather(blocks, by_rank, snapshot, context):
                try:
                    if failed is None:
                        _write_piece(file, piece)
                except Exception as error:
                    failed = error
            if failed is not None:
                raise failed
        with context.fail_together(f"finishing {partial}"):
            if file is not None:
                add_meta(file, msgspec.structs.replace(snapshot.meta, parts=tuple(parts)))
                file.close()
                sync(partial)
    finally:
        if file is not None:
            with suppress(OSError):  # all ranks are raising the error of the failed write
                file.close()
    return parts


def _write_piece(file: Any, piece: ArrayPiece) -> None:
    file[piece.dataset][piece.start : piece.stop] = piece.values
    hdf5.check_written(file)


def _gather(
    blocks: list[ArrayPiece],
    by_rank: list[list[PartChecksum]],
    snapshot: Snapshot,
    context: Context,
) -> Iterator[ArrayPiece]:
    """Yield the blocks of all ranks on rank 0, and nothing on the other ranks. Collective."""
    if not context.is_root:
        for block in blocks:
            context.comm.Send(block.values.view(np.uint8), dest=0)
        return
    yield from blocks
    for rank, theirs in enumerate(by_rank[1:], 1):
        for part in theirs:
            values = np.empty(part.stop - part.start, snapshot.datasets[part.dataset].dtype)
            context.comm.Recv(values.view(np.uint8), source=rank)
            yield ArrayPiece(part.dataset, part.start, values)
