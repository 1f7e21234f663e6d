"""Snapshots in memory: what survives the loss of ranks, and how it reaches others."""

from __future__ import annotations

import shutil
import tempfile
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mpidl.base.log import route_messages
from mpidl.checkpoint.file import layout as blocks
from mpidl.checkpoint.file.loader import load_newest, load_snapshot
from mpidl.checkpoint.file.writer import begin_writing
from mpidl.checkpoint.retention import checkpoint_path
from mpidl.checkpoint.snapshot import pieces as snapshot
from mpidl.checkpoint.snapshot.pieces import ArrayPiece, Dataset, Snapshot, distribute_pieces
from mpidl.checkpoint.stores import partner
from mpidl.checkpoint.stores.partner import PartnerStore, SnapshotKey
from mpidl.collectives.schedule import block_range
from mpidl.errors import CheckpointError
from tests.support.checkpoints.files import meta

pytestmark = pytest.mark.mpi
SIZES = {"parameters": 1001, "optimizer.m": 77}


def take(context: Any, step: int) -> Snapshot:
    """A block of each dataset; values tell step and place."""
    datasets = {name: Dataset(size, "<f8") for name, size in SIZES.items()}
    pieces = []
    for name, size in SIZES.items():
        start, stop = block_range(context.rank, context.size, size)
        pieces.append(ArrayPiece(name, start, np.arange(start, stop) + 10_000.0 * step))
    return Snapshot(meta(step), datasets, pieces).copy()


@pytest.mark.ranks(2, 3, 4)
def test_lost_ranks_are_recovered_from_their_partners(
    context: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Ranks are lost by looking away: the communicator of the others is all that recovery uses."""
    monkeypatch.setattr(partner, "STEP", 300)
    monkeypatch.setattr(snapshot, "WINDOW", 800)
    copies = PartnerStore(context)
    for step in (3, 4):
        copies.save(take(context, step))
    if context.rank != 1:
        copies._held[SnapshotKey(5, context.size, context.rank)] = take(
            context, 5
        )  # the next exchange, in which rank 1 is lost
    group = context.comm.Split(int(context.rank == 1), context.rank)
    if context.rank == 1:
        return
    survivors = replace(context, comm=group, rank=group.Get_rank(), size=group.Get_size())
    held = copies.load(survivors)
    assert {one.meta.step for one in held} == {4}
    wanted = [
        ArrayPiece("parameters", 0, np.zeros(1001)),
        ArrayPiece("optimizer.m", 30, np.zeros(40)),
    ]
    distribute_pieces(held, wanted, survivors)
    np.testing.assert_array_equal(wanted[0].values, np.arange(1001) + 40_000.0)
    np.testing.assert_array_equal(wanted[1].values, np.arange(30, 70) + 40_000.0)
    with pytest.raises(CheckpointError, match=r"\b1041\b"):
        distribute_pieces(held[:0], wanted, survivors)


@pytest.mark.ranks(3, 4)
def test_a_rank_lost_with_its_partner_is_said(context: Any) -> None:
    copies = PartnerStore(context)
    copies.save(take(context, 1))
    lost = [1, copies._partners[1]]
    group = context.comm.Split(int(context.rank in lost), context.rank)
    if context.rank in lost:
        return
    survivors = replace(context, comm=group, rank=group.Get_rank(), size=group.Get_size())
    with pytest.raises(CheckpointError, match=r"copy .*rank\S* 1\b"):
        copies.load(survivors)


@pytest.mark.ranks(1, 2, 3)
@pytest.mark.parametrize("local", [False, True])
def test_fewer_ranks_load_what_more_have_written(
    context: Any, monkeypatch: pytest.MonkeyPatch, local: bool
) -> None:
    """Each reads other blocks than it wrote, and takes other elements than it read."""
    monkeypatch.setattr(blocks, "BLOCK", 512)
    folder = Path(context.on_root(tempfile.mkdtemp, "making a folder", str))
    path = folder / "step-00000001.h5"
    writing = begin_writing(path, take(context, 1), context, background=True, local="/tmp" * local)
    writing.finish()
    alone = context.comm.Split(int(context.rank == 0), context.rank)
    others = replace(context, comm=alone, rank=alone.Get_rank(), size=alone.Get_size())
    found = load_snapshot(path, others)
    wanted = [
        ArrayPiece("parameters", 5, np.zeros(900)),
        ArrayPiece("optimizer.m", 0, np.zeros(77)),
    ]
    distribute_pieces([found], wanted, others)
    np.testing.assert_array_equal(wanted[0].values, np.arange(5, 905) + 10_000.0)
    np.testing.assert_array_equal(wanted[1].values, np.arange(77) + 10_000.0)
    context.barrier()
    context.on_root(lambda: shutil.rmtree(folder), "cleaning up")


@pytest.mark.ranks(2, 3)
def test_damage_that_one_rank_finds_is_known_to_all(context: Any) -> None:
    folder = Path(context.on_root(tempfile.mkdtemp, "making a folder", str))
    for step in (1, 2):
        begin_writing(checkpoint_path(folder, step), take(context, step), context).finish()

    def damage() -> None:
        raw = bytearray(checkpoint_path(folder, 2).read_bytes())
        raw[raw.index(np.float64(20_076).tobytes()) + 7] ^= 1
        checkpoint_path(folder, 2).write_bytes(raw)

    context.on_root(damage, "damaging")
    said: list[str] = []
    with route_messages(said.append):
        path, found = load_newest(folder, context)
    assert path == checkpoint_path(folder, 1) and found.meta.step == 1
    assert "checksum" in said[0] and " 1 step" in said[1] and "lost" in said[1]
    context.barrier()
    context.on_root(lambda: shutil.rmtree(folder), "cleaning up")
