"""Checkpoints of many blocks, which are verified together and read once or twice."""

from contextlib import closing

import numpy as np
import pytest

from mpidl import checkpoint as ckpt
from mpidl.checkpoint.file import arrays, layout, reader
from mpidl.checkpoint.snapshot import pieces
from mpidl.checkpoint.snapshot.pieces import ArrayPiece, distribute_pieces
from mpidl.data.storage import digests
from mpidl.errors import CheckpointError

pytestmark = pytest.mark.mpi
VALUES = np.random.default_rng(0).normal(size=50_001).astype(np.float32)


@pytest.fixture
def path(mpi_tmp_path, context, monkeypatch):
    monkeypatch.setattr(layout, "BLOCK", 5000)
    monkeypatch.setattr(pieces, "WINDOW", 4400)
    for module in digests, reader:
        monkeypatch.setattr(module, "STEP", 256)
    ckpt.save_file(mpi_tmp_path / "step-1.h5", ckpt.Meta.of({}), {"parameters": VALUES}, context)
    return mpi_tmp_path / "step-1.h5"


def flip(path, element, context):
    context.barrier()
    if context.is_root:
        with path.open("r+b") as file:
            content = file.read()
            offset = content.index(VALUES[:4].tobytes()) + 4 * element
            file.seek(offset)
            file.write(bytes([content[offset] ^ 1]))
    context.barrier()


@pytest.mark.parametrize("mode", ["once", "twice", "by rank"])
def test_each_rank_gets_any_ranges(path, context, mode):
    streamed = {"once": False, "twice": True, "by rank": lambda *sizes: context.rank == 1}[mode]
    snapshot = ckpt.load_snapshot(path, context, streamed=streamed)
    start = 777 * context.rank
    targets = np.zeros(30_000, "f4"), np.zeros(30_000, "f8"), np.zeros(60_000, "f4")[::2]
    wanted = [ArrayPiece("parameters", start, values) for values in targets]
    distribute_pieces([snapshot], wanted[::-1], context)
    assert all(np.array_equal(values, VALUES[start:][:30_000]) for values in targets)


def test_damage_between_the_two_reads_raises_on_all_ranks(path, context):
    snapshot = ckpt.load_snapshot(path, context, streamed=True)
    flip(path, 18_000, context)
    with pytest.raises(CheckpointError, match="checksum"):
        distribute_pieces([snapshot], [ArrayPiece("parameters", 0, VALUES * 0)], context)


@pytest.mark.parametrize("reads_ahead", [False, True])
@pytest.mark.parametrize("block", [1000, 5000])
def test_one_process_reads_any_range(path, context, monkeypatch, reads_ahead, block):
    monkeypatch.setattr(arrays, "lanes_are_much_faster", lambda: reads_ahead)
    monkeypatch.setattr(arrays, "BLOCK", block)
    rng = np.random.default_rng(block)
    with closing(arrays.StoredArrays(path)) as stored:
        for size in rng.choice([0, 1, 900, 1250, 9000], 20):
            start = rng.integers(40_000)
            found = stored.read("parameters", start, start + size)
            assert np.array_equal(found, VALUES[start : start + size])
    flip(path, 18_000, context)
    for start, stop in (18_000, 18_001), (0, 50_001):
        with closing(arrays.StoredArrays(path)) as stored, pytest.raises(CheckpointError):
            stored.read("parameters", start, stop)
