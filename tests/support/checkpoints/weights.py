"""Reads the weights that a checkpoint stores."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from mpidl import checkpoint as ckpt
from mpidl.comm.context import init
from mpidl.optim import RunState


@contextmanager
def stored_weights(
    meta: ckpt.Meta, buffers: ckpt.Buffers, state: RunState | None = None
) -> Iterator[ckpt.StoredWeights]:
    """Write buffers to a temporary checkpoint, and open it."""
    with TemporaryDirectory() as folder:
        ckpt.save_file(Path(folder, "x.h5"), meta, buffers, init(), state=state)
        with ckpt.open_weights(Path(folder, "x.h5"), init()) as saved:
            yield saved
