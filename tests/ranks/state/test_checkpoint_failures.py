"""Checkpoints that cannot be written, on several ranks."""

from __future__ import annotations

import errno
import os
from pathlib import Path
from typing import Any

import pytest

from mpidl import checkpoint as ckpt
from mpidl.base.files.sharedfs import PageWriter
from mpidl.checkpoint.snapshot import pieces as selection
from mpidl.data.storage import hdf5
from mpidl.errors import CheckpointError
from tests.support.training.resume import STOP, folder, train  # noqa: F401

pytestmark = pytest.mark.mpi


@pytest.mark.slow
@pytest.mark.core(on="ranks2")
@pytest.mark.ranks(2, 3)
def test_a_write_that_fails_on_one_rank_fails_on_all_and_leaves_nothing_open(
    context: Any, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """HDF5 would close the file when the process ends: collectively, after the end of MPI."""
    train(context, folder, "allreduce", "full", train_max_steps=STOP)

    def failing(file: PageWriter, data: Any, offset: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(selection, "EDGE", 16)  # else rank 0 writes all of so small a model
    if context.rank == context.size - 1:
        monkeypatch.setattr(PageWriter, "write", failing)
    before = open_files()
    with pytest.raises(CheckpointError, match=os.strerror(errno.ENOSPC)):
        train(context, folder, "allreduce", "full", resume=True)
    assert open_files() <= before
    context.barrier()  # rank 0 removes the file after the error has reached all
    with context.fail_together("looking"):
        left = folder / "full" / "checkpoints"
        assert ckpt.list_checkpoints(left)[0].name == f"step-{STOP:08d}.h5" and not list(
            left.glob("*.partial")
        )


def open_files() -> int:
    h5f = hdf5.h5py.h5f
    return sum(b".partial" in h5f.get_name(one) for one in h5f.get_obj_ids(types=h5f.OBJ_FILE))
