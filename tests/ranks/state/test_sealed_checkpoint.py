"""Sealed checkpoints of several ranks: rank 0 alone writes, and needs the recipients."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mpidl import checkpoint as ckpt
from mpidl.checkpoint.snapshot.pieces import ArrayPiece
from mpidl.errors import CheckpointError
from mpidl.optim import RunState
from mpidl.security.sealing import keys as sealing_keys
from mpidl.storage.sealed import is_sealed
from tests.support.checkpoints.files import meta, read_own
from tests.support.raising import raises
from tests.support.security.encrypted_run import folder  # noqa: F401

pytestmark = pytest.mark.mpi


def save(folder: Path, context: Any, *names: str) -> Path:
    rank = context.rank
    own = {"all": np.arange(rank + 2.0), "wide": np.full(200_000, rank, np.int16)}
    if rank == 1:
        own["one"] = np.full((2, 2), 7)
    buffers = {"parameters": np.arange(50_000, dtype=np.float32)}
    state = RunState({"s": np.ones(3)}, own)
    return ckpt.save(
        folder, meta(1), buffers, context, keep=2, best=False, state=state, seal_for=names
    )


@pytest.mark.ranks(1, 2, 3)
def test_what_each_rank_has_is_written_by_the_first(folder: Path, context: Any) -> None:
    path = save(folder / "run", context, "alice")
    assert is_sealed(path)
    loaded = ckpt.load_for(context, lambda: ckpt.read_checkpoint(path), "reading")
    np.testing.assert_array_equal(loaded.buffers["parameters"], np.arange(50_000))
    own = read_own(path, context.rank)
    np.testing.assert_array_equal(own["all"], np.arange(context.rank + 2.0))
    assert (own["wide"] == context.rank).all() and ("one" in own) == (context.rank == 1)


@pytest.mark.ranks(2, 3)
def test_ranks_without_a_key_get_the_weights_that_they_want(folder: Path, context: Any) -> None:
    path, rank = save(folder / "run", context, "alice"), context.rank
    if not context.is_root:
        sealing_keys.forget()
    piece = ArrayPiece("parameters", 1000 * rank, np.empty(20_000 * rank))  # rank 0 wants nothing
    with ckpt.open_weights(path, context) as saved:
        saved.fill([piece])
    np.testing.assert_array_equal(piece.values, np.arange(piece.start, piece.stop))


@pytest.mark.parametrize("where", ["write", "create"])
def test_an_error_on_the_first_rank_reaches_all(
    folder: Path, context: Any, monkeypatch: pytest.MonkeyPatch, where: str
) -> None:
    """Also while the others send what is theirs: nobody waits for ever."""
    with monkeypatch.context() as patch:
        if context.is_root and where == "write":
            patch.setattr("mpidl.checkpoint.file.sealed._write_piece", lambda *_: 1 / 0)
        cause = "ZeroDivisionError" if where == "write" else "nobody"
        with raises(CheckpointError, cause, file=ckpt.checkpoint_path(folder / "run", 1)):
            save(folder / "run", context, "alice" if where == "write" else "nobody")
    left = context.on_root(lambda: len([*(folder / "run").glob("*.h5*")]), "looking", int)
    assert left == 0
    assert is_sealed(save(folder / "run", context, "alice"))
