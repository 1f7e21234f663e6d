"""A process that is killed at any moment of saving leaves a run that can go on."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mpidl import checkpoint as ckpt
from tests.support.checkpoints.files import meta

# What changes files. HDF5 writes through `os` too, see mpidl.data.storage.written_file
CALLS = ("pwrite", "fsync", "replace", "rename", "link", "unlink", "ftruncate", "posix_fallocate")


def save(folder: Path, step: int, context: Any) -> None:
    """Two kept checkpoints, the best of which has another name too."""
    values = np.full(5000, step, np.float32)
    held = ckpt.select(meta(step), {"parameters": values}, ckpt_state(), context).copy()
    path = ckpt.checkpoint_path(folder, step)

    def retain() -> None:
        ckpt.retain(path, keep=1, best=True)

    ckpt.begin_writing(path, held, context, retain, background=True).finish()


def ckpt_state() -> Any:
    from mpidl.optim import RunState

    return RunState({"a": np.ones(3)})


def kill_at(number: int) -> None:
    """Let this process be killed before its call `number` that changes a file."""
    left = [number]

    def wrap(real: Callable[..., Any]) -> Callable[..., Any]:
        def call(*args: Any, **options: Any) -> Any:
            left[0] -= 1
            if not left[0]:
                os.kill(os.getpid(), signal.SIGKILL)
            return real(*args, **options)

        return call

    for name in CALLS:
        setattr(os, name, wrap(getattr(os, name)))


def run_killed(number: int, work: Callable[[], None]) -> int:
    """Work in a child process that is killed; its exit status."""
    child = os.fork()
    if not child:
        try:
            kill_at(number)
            work()
            os._exit(0)
        except BaseException:
            os._exit(1)
    return os.waitpid(child, 0)[1]


def test_a_kill_at_any_call_leaves_a_usable_run(tmp_path: Path, context: Any) -> None:
    statuses = []
    for number in range(1, 200):
        folder = tmp_path / str(number)
        save(folder, 1, context)
        statuses.append(run_killed(number, lambda folder=folder: save(folder, 2, context)))
        found = ckpt.load_latest(folder, pytest.fail)  # nothing damaged has a final name
        assert (found.buffers["parameters"] == found.meta.step).all()
        assert ckpt.read_checkpoint(folder / ckpt.BEST).meta.step in (1, 2)
        save(folder, 3, context)  # over what the killed one has left
        assert ckpt.load_latest(folder, pytest.fail).meta.step == 3
        if not statuses[-1]:
            break
    assert statuses[-1] == 0 and len(statuses) > 10
    assert set(statuses[:-1]) == {signal.SIGKILL}
