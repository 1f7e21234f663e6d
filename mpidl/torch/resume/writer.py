"""Writes the checkpoints of `State` with the trainer's writer, in the background if possible."""

from __future__ import annotations

import atexit
import mmap
import os
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np

from mpidl.base.environment import TRIAL
from mpidl.base.log import flush_logs, logger
from mpidl.base.patches.private import before_thread_shutdown
from mpidl.checkpoint import Snapshot, Writing, begin_writing
from mpidl.checkpoint.snapshot.pieces import ALIGNMENT
from mpidl.comm import objects
from mpidl.comm.context import Context
from mpidl.data.loading.training import free_host_memory
from mpidl.torch.resume.group import GlooCommunicator

SMALL = 1 << 20  # bytes of a checkpoint that is not worth a thread
HEADROOM = 0.5  # the fraction of the free memory that the copies of a node's ranks may take
THREAD_NAME = "mpidl-commit"
NAP = 0.002  # seconds
_unraised: set[str] = set()  # the messages of deferred errors


def fits_safely(size: int, context: Context) -> bool:
    """Return whether each rank of this node can allocate `size` bytes, with room to spare."""
    return size * context.local_size <= HEADROOM * free_host_memory(context.local_size)


def join_commits() -> None:
    """Wait for the background writes of every `State` of this process."""
    for thread in threading.enumerate():
        if thread.name == THREAD_NAME:
            thread.join()


@cache
def _join_at_exit() -> None:
    """Complete the writes before Python shuts its thread pools down, which precedes `atexit`."""
    before_thread_shutdown(join_commits)


@atexit.register  # at import, so that the script's own exit handlers run before it
def _exit_if_failed() -> None:
    if _unraised:
        flush_logs()
        os._exit(1)


class CommitWriter:
    """Writes one checkpoint at a time.

    A loop may not call `State` for a whole epoch, so the thread completes a file by itself. It owns
    a copy of this rank's share of the state, and a separate communicator.

    Attributes:
        error: Why the latest background write has failed, until `wait` raises it.
    """

    def __init__(self) -> None:
        self.error: Exception | None = None
        self._thread: threading.Thread | None = None
        self._context: Context | None = None
        self._memory: mmap.mmap | None = None

    def write(
        self,
        path: Path,
        snapshot: Snapshot,
        context: Context,
        finish: Callable[[], None],
        *,
        background: bool,
    ) -> None:
        """Write a file, and call `finish` on rank 0 once it is durable. Collective."""
        copy = self._copy_if_possible(snapshot, context) if background else None
        if copy is None:
            begin_writing(path, snapshot, context, finish).finish()
            return
        if self._context is None:
            self._context = _duplicate(context)
        writing = begin_writing(path, copy, self._context, finish, background=True)
        arguments = self._complete, writing, self._context.comm
        self._thread = threading.Thread(None, copy_context().run, THREAD_NAME, arguments)
        _join_at_exit()
        try:
            self._thread.start()
        except RuntimeError:  # the process may start no further thread
            self._thread = None
            self._complete(writing, self._context.comm)

    def _copy_if_possible(self, snapshot: Snapshot, context: Context) -> Snapshot | None:
        """Return a copy for a background write, unless any rank must write at once. Collective."""
        size = sum(piece.values.nbytes + ALIGNMENT for piece in snapshot.pieces)
        fits = fits_safely(size, context)
        is_large = sum(dataset.size for dataset in snapshot.datasets.values()) > SMALL
        has_threads = isinstance(context.comm, GlooCommunicator) or context.threads_allowed
        copy = None
        # `mpidl check` attributes a file to the step during which it is written.
        if fits and is_large and has_threads and not TRIAL.value:
            with suppress(MemoryError, OSError):
                if self._memory is None or len(self._memory) < size:
                    self._memory = mmap.mmap(-1, size + SMALL, mmap.MAP_PRIVATE)
                    self._advise("MADV_HUGEPAGE")
                copy = snapshot.copy(memory=np.frombuffer(self._memory, np.uint8))
        if objects.largest(context.comm, copy is None):
            self._memory = copy = None
        return copy

    def _advise(self, name: str) -> None:
        with suppress(OSError, AttributeError):  # the system lacks this option
            if self._memory is not None:
                self._memory.madvise(getattr(mmap, name))

    def _complete(self, writing: Writing, comm: Any) -> None:
        try:
            while True:
                while not writing.is_ready:
                    time.sleep(NAP)
                # A blocking call of MPI would take a core until the slowest rank arrives.
                request = comm.Ibarrier() if hasattr(type(comm), "Ibarrier") else None
                while request is not None and not request.Test():
                    time.sleep(NAP)
                if writing.advance():
                    return
        except Exception as error:
            self.error = error
        finally:
            # The next copy causes no page faults, unless the system has needed the memory.
            self._advise("MADV_FREE")

    def join(self) -> None:
        """Wait for the background write. It does not need the other ranks' training threads."""
        if self._thread is not None:
            self._thread.join()
            self._thread = None

    def wait(self) -> None:
        """Wait for the background write, and raise its error, which all ranks have."""
        self.join()
        error = self.error
        self.error = None
        if error is not None:
            _unraised.discard(str(error))
            raise error

    def defer(self, error: Exception) -> None:
        """Keep an error that cannot be raised now. Unless `wait` raises it, the process fails."""
        logger.error(f"the loop's last checkpoint was not written: {error}")
        self.error = error
        _unraised.add(str(error))


def _duplicate(context: Context) -> Context:
    if not isinstance(context.comm, GlooCommunicator):
        return context.select(0)
    comm: Any = GlooCommunicator()
    return replace(context, comm=comm)
