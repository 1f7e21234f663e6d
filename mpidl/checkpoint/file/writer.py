"""Writes checkpoints: by all ranks, into a partial file that is renamed when it is complete.

The work of the file system is done in tasks that need neither MPI nor the other ranks, so that a
run can go on meanwhile; between tasks the ranks meet.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from mpidl.backend import Array
from mpidl.checkpoint.file.format import SUFFIX, Meta, PartChecksum
from mpidl.checkpoint.file.frozen import FROZEN, digest_parts, frozen_name
from mpidl.checkpoint.file.layout import add_metadata, lay_out, write_pieces
from mpidl.checkpoint.lock.file import RunLockError, verify_lock
from mpidl.checkpoint.progress import note_saved
from mpidl.checkpoint.retention import checkpoint_path, retain, step_in_name
from mpidl.checkpoint.snapshot.selection import select
from mpidl.checkpoint.snapshot.snapshot import Snapshot
from mpidl.comm.context import Context
from mpidl.errors import CheckpointError, MpidlError, SecurityError
from mpidl.files import partial_path, publish
from mpidl.messages import MessageText
from mpidl.optim import RunState
from mpidl.storage import Protection, SealFor, choose_protection, current_operation

Task = tuple[str, Callable[[], Any]]  # what it does, for error messages, and the work itself
Tasks = Generator[Task, Any, None]


class Writing:
    """A checkpoint on its way to the disk.

    The main thread makes all MPI calls. The background thread runs one file system task at a time
    on a private copy of the state, and returns its result through a future.

    Args:
        background: Work in a thread; else in `advance`.

    Attributes:
        digest: On rank 0, the digest of the checksums of the complete file.
    """

    def __init__(self, path: Path, tasks: Tasks, context: Context, *, background: bool) -> None:
        self.path = path
        self.digest = ""
        self._tasks = tasks
        self._context = context
        self._threads = ThreadPoolExecutor(1, "mpidl-checkpoint") if background else None
        self._activity = ""
        self._task: Future[Any] = Future()
        self._task.set_result(None)

    @property
    def is_ready(self) -> bool:
        """Whether this rank's task is done, or has failed."""
        return self._task.done()

    @property
    def has_failed(self) -> bool:
        """Whether this rank's task has failed."""
        return self._task.done() and self._task.exception() is not None

    def advance(self) -> bool:
        """Wait for the task of each rank, and begin the next one. Collective.

        Returns:
            Whether the checkpoint is complete.

        Raises:
            CheckpointError: It could not be written; earlier checkpoints are as they were.
        """
        result: Any = None
        try:
            try:
                with self._context.fail_together(self._activity):
                    result = self._task.result()
            except MpidlError as error:
                self._activity, work = self._tasks.throw(error)
            else:
                self._activity, work = self._tasks.send(result)
        except StopIteration:
            self._close()
            return True
        except BaseException:
            self._close()
            raise
        self._task = self._begin(work)
        return False

    def finish(self) -> None:
        """Wait until the checkpoint is complete. Collective.

        Raises:
            CheckpointError: See `advance`.
        """
        while not self.advance():
            pass

    def abandon(self) -> None:
        """After the loss of ranks: wait for this rank's task, and begin no other one."""
        wait([self._task])
        self._close()

    def _begin(self, work: Callable[[], Any]) -> Future[Any]:
        if self._threads is not None:
            return self._threads.submit(work)
        done: Future[Any] = Future()
        try:
            done.set_result(work())
        except Exception as error:
            done.set_exception(error)
        return done

    def _close(self) -> None:
        if self._threads is not None:
            self._threads.shutdown(wait=False)


def begin_writing(
    path: Path,
    held: Snapshot,
    context: Context,
    finish: Callable[[], None] = lambda: None,
    *,
    background: bool = False,
    seal_for: SealFor = (),
    local: str = "",
) -> Writing:
    """Begin to write a checkpoint; `Writing.advance` and `finish` do the rest. Collective.

    Args:
        path: The checkpoint file, which is replaced if it exists.
        held: What this rank has of it, in host memory. In the background: a copy.
        finish: Called on rank 0 when the file is complete and has its name.
        background: See `Writing`.
        seal_for: The recipients, see `choose_protection`. An encrypted file is written at once,
            because its blocks travel to rank 0 and only the main thread communicates.
        local: Folder for a copy on the way, which frees the memory of `held`; "": none.
    """
    unfinished, operation = partial_path(path), current_operation()
    try:
        protection = choose_protection(seal_for, context, stored=True)
    except SecurityError as error:
        what = f"it could not be written: {error.what}"
        raise CheckpointError(what, file=path, remedy=error.remedy, agreed=True) from error
    is_frozen = FROZEN in held.datasets  # such a file is named after its digest

    def check() -> None:
        operation.require("train")
        operation.load_signer()
        verify_lock(path)

    def conclude(meta: Meta, parts: Sequence[PartChecksum]) -> None:
        if context.is_root:
            verify_lock(path)  # the job may have been suspended while it wrote
            if not protection:
                add_metadata(unfinished, msgspec.structs.replace(meta, parts=tuple(parts)))
            writing.digest = digest_parts(parts)
            final = path.with_name(frozen_name(writing.digest)) if is_frozen else path
            publish(unfinished, final)
            operation.sign(final)
            operation.record("checkpoint.saved", final)
            if not is_frozen:
                note_saved(path, meta.step)
            finish()

    context.on_root(check, f"preparing to write into {path.parent}")
    tasks = _write(path, held, context, conclude, protection, local)
    writing = Writing(path, tasks, context, background=background)
    writing.advance()
    return writing


def _write(
    path: Path,
    held: Snapshot,
    context: Context,
    conclude: Callable[[Meta, Sequence[PartChecksum]], None],
    protection: Protection,
    local: str,
) -> Tasks:
    unfinished, meta, parts = partial_path(path), held.meta, list[PartChecksum]()
    try:
        if protection:
            from mpidl.checkpoint.file.sealed import write_sealed_checkpoint

            parts = write_sealed_checkpoint(unfinished, held, context, protection)
        else:
            datasets, root = held.datasets, context.is_root
            create = (lambda: lay_out(unfinished, datasets, context.size)) if root else dict
            offsets = yield f"creating {unfinished}", create
            offsets = context.bcast_object(offsets, dict[str, int])
            pieces = list(held.pieces)
            del held  # the memory is free when all is written
            mine = yield (
                f"writing {unfinished}",
                lambda: write_pieces(unfinished, offsets, pieces, local),
            )
            parts = [
                part for one in context.allgather_object(mine, list[PartChecksum]) for part in one
            ]
        yield f"finishing {path}", lambda: conclude(meta, parts)
    except RunLockError:
        raise  # the partial file may belong to the other job by now
    except MpidlError as error:
        if context.is_root:
            unfinished.unlink(missing_ok=True)
        remedy = error.remedy or "check the file system"
        if step_in_name(path) >= 0 and any(path.parent.glob(f"*{SUFFIX}")):
            intact = f"; earlier checkpoints in {path.parent} are intact: use --resume"
            remedy = MessageText(remedy, intact)
        what = f"it could not be written: {error.what}"
        raise CheckpointError(what, file=path, remedy=remedy, agreed=error.agreed) from error


def save(
    folder: Path,
    meta: Meta,
    buffers: Mapping[str, Array],
    context: Context,
    *,
    keep: int,
    best: bool,
    state: RunState | None = None,
    seal_for: SealFor = (),
) -> Path:
    """Write `folder`/step-N.h5 at once. Collective.

    Args:
        folder: The folder of the checkpoints.
        meta: Without parts, ranks, shared and own, which are filled in.
        buffers: Name -> (n,) host arrays, equal on all ranks.
        keep: How many of the newest checkpoints to keep.
        best: Whether best.h5 becomes this one.
        state: What else a resumed run needs.
        seal_for: The recipients, see `choose_protection`.

    Raises:
        CheckpointError: It could not be written; earlier checkpoints are as they were.
    """
    path = checkpoint_path(folder, meta.step)
    finish = partial(retain, path, keep=keep, best=best)
    save_file(path, meta, buffers, context, seal_for=seal_for, state=state, finish=finish)
    return path


def save_file(
    path: Path,
    meta: Meta,
    buffers: Mapping[str, Array],
    context: Context,
    *,
    seal_for: SealFor = (),
    state: RunState | None = None,
    finish: Callable[[], None] = lambda: None,
) -> None:
    """Write buffers under a name of their own. Collective.

    Args:
        path: The checkpoint file, which is replaced if it exists.
        meta: Without parts and ranks, which are filled in.
        buffers: Name -> (n,) host arrays, equal on all ranks.
        seal_for: The recipients, see `choose_protection`.
        state: The Python state of a module, if the model has any.

    Raises:
        CheckpointError: It could not be written; a former file is as it was.
    """
    snapshot = select(meta, buffers, state or RunState(), context)
    begin_writing(path, snapshot, context, finish, seal_for=seal_for).finish()
