"""Locks a directory for a whole job. Rank 0 holds the lock; errors are raised on all ranks."""

from __future__ import annotations

import os
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from mpidl.base.files.lock import LockFile, acquire_lock, check_unlocked
from mpidl.base.files.outages import retrying
from mpidl.base.log import logger
from mpidl.checkpoint.job_progress import note_resumable
from mpidl.checkpoint.loops import check_folder_identity, keep_unrestored
from mpidl.comm.context import Context
from mpidl.comm.nodes.handshake import confirm_shared
from mpidl.errors import RunLockError


class RunLock:
    """The lock of a run directory. Every rank of the job creates one.

    The lock is released by `release`, when this object is garbage collected, or at exit.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._is_confirmed = False  # that all nodes share the directory
        self._launch = os.urandom(8).hex()  # `acquire` replaces it with rank 0's value
        self._file: LockFile | None = None
        self._release: Callable[[], object] = lambda: None

    def acquire(self, context: Context) -> None:
        """Take the lock, or verify it if the job has it already. Collective.

        Args:
            context: The ranks that write. After a rank failure it may have a new rank 0, which
                then inherits the lock without waiting for it to become stale.

        Raises:
            RunLockError: Another job holds the lock or has taken it over; on all ranks.
            ConfigError: A node does not share the directory; on all ranks.
        """
        # A spare rank that joins after a failure has been through the first call, too.
        if not self._is_confirmed:
            confirm_shared(context, self._directory)
            self._is_confirmed = True
        self._launch = context.bcast_object(self._launch, str)
        context.on_root(retrying(self.acquire_locally), f"locking {self._directory}")

    def acquire_locally(self) -> None:
        """Take or verify the lock in this process only; see `acquire`."""
        if self._file is None:
            self._file = acquire_lock(self._directory, self._launch)
            self._release = weakref.finalize(self, self._file.release)
        self._file.verify()

    def verify(self) -> None:
        """Check that the lock is not lost. Not collective, and cheap enough for every step.

        Raises:
            RunLockError: Another job has taken over the lock; on rank 0 only.
        """
        if self._file is not None:
            self._file.verify(cached=True)

    def release(self) -> None:
        """Release the lock if this rank holds it. Not collective."""
        self._file = None
        self._release()


class LoopLock:
    """Locks the checkpoint directories of a custom training loop.

    Restoring a checkpoint takes no lock, since the program may only evaluate it. A program counts
    as training from its first optimizer step or its first save.
    """

    def __init__(self) -> None:
        self._locks: dict[Path, RunLock] = {}
        self._checked: set[Path] = set()
        self._has_restored = False
        self._conflict: tuple[Path, RunLockError] | None = None
        self._pending: RunLock | None = None

    def _lock_of(self, directory: Path) -> RunLock:
        return self._locks.setdefault(directory, RunLock(directory))

    def before_restore(self, folder: Path, context: Context, *, will_save: bool) -> None:
        """Check whether another job is training in the folder to restore from. Collective.

        Args:
            will_save: Whether the loop is known to save to this folder if it trains.
        """
        directory = _directory_to_lock(folder, context)
        if will_save:
            confirm_shared(context, directory)
        self._has_restored = True
        self._conflict = None
        self._pending = self._lock_of(directory) if will_save and context.is_root else None
        try:
            context.on_root(partial(check_unlocked, directory), f"reading the lock of {directory}")
        except RunLockError as error:
            self._conflict = directory, error
            if context.is_root:
                logger.notice(f"{directory}: {error.what}; reading is allowed, training is not")

    def before_step(self) -> None:
        """Raise an error if another job is training in the restored folder. Not collective.

        Raises:
            RunLockError: Another job was training in the restored folder; on all ranks.
        """
        if self._conflict is not None:
            raise self._conflict[1].replace()
        if self._pending is not None:
            lock, self._pending = self._pending, None
            note_resumable()
            # The other ranks cannot learn of an error here; `before_save` raises it on all.
            with suppress(RunLockError, OSError):
                lock.acquire_locally()

    def before_save(self, folder: Path, step: int, context: Context, accepts: bool = False) -> None:
        """Take or verify the lock of a folder, and prepare it for saving `step`. Collective.

        Args:
            accepts: Whether a program with other arguments may have written to the folder.

        Raises:
            RunLockError: Another job holds the lock, or held it when this job restored its state
                from the folder; on all ranks.
        """
        directory = _directory_to_lock(folder, context)
        if self._conflict is not None and self._conflict[0] == directory:
            raise self._conflict[1].replace()
        self._lock_of(directory).acquire(context)
        if folder not in self._checked:
            check_folder_identity(folder, context, will_train=True, accepts=accepts)
            if not self._has_restored:
                context.on_root(partial(keep_unrestored, folder, step), f"looking into {folder}")
            self._checked.add(folder)
        create = partial(folder.mkdir, parents=True, exist_ok=True)
        context.on_root(retrying(create), f"creating {folder}")


def _directory_to_lock(folder: Path, context: Context) -> Path:
    """Return `folder`, or its parent if `folder` is the checkpoints folder of `mpidl train`."""

    @retrying
    def choose() -> str:
        path = folder.absolute()
        is_in_run = path.name == "checkpoints" and (path.parent / "config.json").is_file()
        return os.path.realpath(path.parent if is_in_run else path)

    return Path(context.on_root(choose, f"looking into {folder}", str))
