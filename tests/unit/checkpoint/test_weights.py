"""Reading only the weights of a checkpoint: any range, verified, and nothing else."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from mpidl import checkpoint as ckpt
from mpidl.checkpoint.snapshot.pieces import ArrayPiece
from mpidl.data.storage import hdf5
from mpidl.optim import RunState
from tests.support.checkpoints.weights import stored_weights
from tests.support.raising import raises

SIZE = 1000
VALUES = np.arange(SIZE, dtype=np.float32)


@pytest.fixture(params=["layout", "arrays"])
def small_blocks(request: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """Write small blocks, or split the large ranges of an old file while reading."""
    monkeypatch.setattr(f"mpidl.checkpoint.file.{request.param}.BLOCK", 148)
    monkeypatch.setattr("mpidl.checkpoint.file.weights.MESSAGE_BYTES", 100)


@pytest.mark.core("layout")
@pytest.mark.ci
@pytest.mark.usefixtures("small_blocks")
def test_any_range_of_thawed_and_averaged_weights() -> None:
    meta = ckpt.Meta.of(
        {"model": {"name": "mlp"}},
        parameters={"b": (0, [SIZE])},
        frozen={"a": 16, "c": 336},
        thawed={"a": (0, [300]), "b": (304, [SIZE]), "c": (1312, [664])},
    )
    buffers = {"parameters": VALUES, "optimizer.ema": VALUES / 2, "state": -VALUES}
    unfrozen = RunState({"dynamic.unfrozen.ema:20": np.full(5, 7, np.float32)})
    expected = np.zeros(1984, np.float32)
    expected[:300], expected[304:1304] = -VALUES[16:316], VALUES / 2
    expected[1312:1976], expected[4:9] = -VALUES[336:], 7
    ranges = np.sort(np.random.default_rng(0).integers(0, expected.size + 1, (40, 2))).tolist()
    with stored_weights(meta, buffers, unfrozen) as saved:
        sizes = {name: dataset.size for name, dataset in saved.datasets.items()}
        assert sizes == {"parameters": expected.size, "state": 16} and not saved.state.shared
        pieces = [ArrayPiece("parameters", a, np.ones(b - a)) for a, b in ranges]
        saved.fill(pieces)
        for piece in pieces:
            np.testing.assert_array_equal(piece.values, expected[piece.start : piece.stop])
            read = saved.read("parameters", piece.start, piece.stop)
            np.testing.assert_array_equal(read, piece.values)


@pytest.mark.usefixtures("small_blocks")
@pytest.mark.parametrize("damaged", ["parameters", "optimizer.momentum"])
def test_only_the_weights_are_read_and_verified(tmp_path, context, damaged) -> None:
    path, buffers = tmp_path / "x.h5", {"parameters": VALUES, "optimizer.momentum": VALUES}
    ckpt.save_file(path, ckpt.Meta.of({}), buffers, context)
    with hdf5.open_file(path, "r+") as file:
        file[damaged][SIZE - 1] = 0
    with raises(ckpt.DamagedCheckpoint, file=path):
        ckpt.read_checkpoint(path)
    with ckpt.open_weights(path, context) as saved:
        if damaged == "parameters":
            with raises(ckpt.DamagedCheckpoint, match="checksum", file=path):
                saved.fill([ArrayPiece("parameters", 0, np.empty(SIZE))])
        else:
            np.testing.assert_array_equal(saved.read("parameters"), VALUES)


def test_an_open_checkpoint_outlives_its_name(tmp_path, context) -> None:
    """A running job replaces best.h5 while another one loads it."""
    path = tmp_path / "best.h5"
    ckpt.save_file(path, ckpt.Meta.of({}), {"parameters": VALUES}, context)
    with ckpt.open_weights(path, context) as saved:
        ckpt.save_file(path, ckpt.Meta.of({}), {"parameters": -VALUES}, context)
        np.testing.assert_array_equal(saved.read("parameters"), VALUES)
