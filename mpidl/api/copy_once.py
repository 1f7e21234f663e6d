"""Copies a run once if processes that have not called `mpidl.init` all save it to one place."""

from __future__ import annotations

import filecmp
import os
import time
from contextlib import suppress
from pathlib import Path

from mpidl import checkpoint as ckpt
from mpidl.api.saved import MARK, About, copy_run, newest
from mpidl.checkpoint.lock.file import POLL_SECONDS, RunLockError, acquire_lock


def copy_run_once(source: Path, target: Path, about: About, *, overwrite: bool) -> None:
    """Copy a run unless another process has just made the same copy; see `copy_run`.

    Without a common context the processes cannot know whether they have the same target, so each
    of them is ready to write, and they take turns.
    """
    turn = target.absolute().with_name(f".{target.name}.saving")
    target.parent.mkdir(parents=True, exist_ok=True)
    while True:
        # The process before may remove the directory while this one locks it.
        with suppress(RunLockError, FileNotFoundError):
            lock = acquire_lock(turn, os.urandom(8).hex())
            break
        time.sleep(POLL_SECONDS)
    try:
        if not _is_copy(source, target):
            copy_run(source, target, about, overwrite=overwrite)
    finally:
        lock.release()
        with suppress(OSError):
            turn.rmdir()


def _is_copy(source: Path, target: Path) -> bool:
    if not (target / MARK).is_file():
        return False
    return all(filecmp.cmp(find(source), find(target)) for find in (ckpt.find, newest))
