"""Starts and stops copying (staging) a run's datasets to node-local disks. Collective."""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from mpidl.base.log import logger
from mpidl.collectives.group import Group
from mpidl.comm import losses, mpi
from mpidl.comm.context import Context
from mpidl.data.schema.manifest import load_manifest
from mpidl.data.staging.broadcast import PieceExchange
from mpidl.data.staging.receiver import CopyTask, Verify
from mpidl.data.staging.store import HeldCopy, NoRoomError, Original, Store, describe_original
from mpidl.data.storage.gc_control import COLLECTOR
from mpidl.data.storage.locations import StageConfig, is_remote
from mpidl.data.storage.shard_checks import verify_shard
from mpidl.data.storage.staged_copy import NodeCopy, find_copy
from mpidl.errors import wrap

_WATCH = 0.2  # seconds between checks on a copy that another job fills
_PATIENCE = 60.0  # seconds without progress after which this job fills the copy too
_open: list[Staging] = []  # of this process; a run that has lost ranks closes them


# Takes the folder of a copy, and returns the function that verifies its files
MakeVerifier = Callable[[Path], Verify]


class Staging:
    """The node-local copies of a run's datasets, which may still be incomplete.

    `stage` creates this object. A background thread does the copying and all its communication. The
    main thread only asks that thread to stop, and joins it before closing the copies.

    Args:
        folders: Folders of the copies on this node, in the order of the datasets. A dataset that
            does not fit keeps its original folder.
        holdings: The tasks that write the copies on the node's first rank; empty on other ranks.
        spread: Exchanges file data with the other nodes; None except on the node's first rank.
    """

    def __init__(
        self, folders: Sequence[Path], holdings: Sequence[CopyTask], spread: PieceExchange | None
    ) -> None:
        self.folders = tuple(folders)
        self._holdings = holdings
        self._spread = spread
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._run, name="mpidl-staging", daemon=True)
        self._closed = False
        _open.append(self)

    def start(self, *, background: bool) -> None:
        """Start copying; unless `background` is true, return only when it is complete."""
        if self._spread is None:
            return
        mpi.before_finalize(self.close)
        mpi.stop_in_finalize(self.close)
        COLLECTOR.pause()
        if background:
            with suppress(RuntimeError):  # the process may start no further thread
                self._thread.start()
        if self._thread.ident is None:
            self._run()

    @property
    def bytes_read(self) -> int:
        """Return the number of bytes that this process has read from the originals."""
        return sum(task.bytes_read for task in self._holdings)

    def wait(self) -> None:
        """Wait until all copies on this node are complete and compared with their checksums.

        Raises:
            DataError: Copying has failed.
        """
        for folder in filter(find_copy, self.folders):
            copy = NodeCopy(folder)
            for file in range(len(copy.about.files)):
                copy.wait_done(file)

    def _run(self) -> None:
        assert self._spread is not None
        try:
            for task in self._holdings:
                if task.held.fills:
                    task.start()
            self._spread.run()
            self._take_over()
        except Exception as error:
            if losses.is_loss(error):
                return  # not a failure of the copy: surviving ranks and other jobs still use it
            for task in self._holdings:
                if task.held.fills and not task.copy.is_complete:
                    task.fail(wrap(error, "copying datasets to the nodes"))
        finally:
            COLLECTOR.resume()

    def _take_over(self) -> None:
        """Finish the dataset copies that another job on this node began, if it ends or stalls."""
        others = [task for task in self._holdings if not task.held.fills]
        arrived = {id(task): (-1, 0.0) for task in others}  # pieces, and since when so many
        while others and not self._over.wait(_WATCH):
            others = [task for task in others if not (task.held.fills or task.copy.is_complete)]
            for task in others:
                pieces, now = task.copy.count_arrived(), time.monotonic()
                if pieces != arrived[id(task)][0]:
                    arrived[id(task)] = pieces, now
                waited = now - arrived[id(task)][1]
                if task.held.try_to_fill(alone=waited < _PATIENCE):
                    task.start()
                    PieceExchange([task], None).run()

    def close(self) -> None:
        """Stop copying and release the copies. The next run resumes an incomplete copy."""
        if self._closed:
            return
        self._closed = True
        _open.remove(self)
        self._over.set()
        if self._spread is not None:
            self._spread.stopping.set()
            if self._thread.ident is not None:
                self._thread.join()
        for task in self._holdings:
            task.close()


def close_stagings() -> None:
    """Stop all copying of datasets to this node that a rank failure has left running."""
    for staging in list(_open):
        staging.close()


def stage(places: Sequence[str], config: StageConfig, context: Context, *, verify: bool) -> Staging:
    """Start copying datasets to the local disks of the job's nodes. Collective.

    Rank 0 reads their manifests. Each byte is then read by one node and sent to the others. A
    folder for which any node lacks space is not copied, and all ranks read it in place.

    Args:
        places: Folders or URLs of the datasets.
        verify: Check the copied files against their checksums.

    Returns:
        The copies on this node. Readers block until the parts that they need have arrived.

    Raises:
        MpidlError: On every rank, if a dataset is unreadable or a node lacks space for a URL.
    """
    originals = context.on_root(
        lambda: [describe_original(place) for place in places],
        "reading the manifests",
        list[Original],
    )
    return distribute(originals, config, context, partial(_shard_verifier, verify), optional=True)


def distribute(
    originals: Sequence[Original],
    config: StageConfig,
    context: Context,
    verifier: MakeVerifier,
    *,
    optional: bool = False,
) -> Staging:
    """Begin to copy files to the nodes of the job. Collective.

    Args:
        originals: The sources to copy, identical on every rank.
        verifier: Called once per copy. Its result raises an error if a complete file is damaged.
        optional: Skip a local source that does not fit, with a note.

    Raises:
        MpidlError: A node has no room; on every rank.
    """
    holdings: list[CopyTask] = []
    folders = []
    for original in originals:
        copy, folder = _hold_everywhere(original, config, context, optional=optional)
        folders.append(folder)
        with context.fail_together("preparing a copy"):
            if copy is not None:
                holdings.append(CopyTask(copy, original, socket.gethostname(), verifier(folder)))
    is_copying = folders != [Path(original.place) for original in originals]
    spread = _connect(holdings, context) if is_copying else None
    staging = Staging(folders, holdings, spread)
    staging.start(background=context.threads_allowed)
    return staging


def _hold_everywhere(
    original: Original, config: StageConfig, context: Context, *, optional: bool
) -> tuple[HeldCopy | None, Path]:
    """Reserve a copy on all nodes or on none. Collective.

    Returns:
        The copy, on a node's first rank; and the folder from which this node reads.
    """
    copy = None
    shortage = ""
    with context.fail_together("making room for copies"):
        try:
            if context.local_rank == 0:
                copy = Store(config.folder, config.quota_gib).hold(original)
        except NoRoomError as error:
            if not optional or is_remote(original.place):
                raise
            shortage = f"{error.where}: {error.what}"
    local = (context.node, "" if copy is None else str(copy.copy.folder), shortage)
    reports = context.allgather_object(local, tuple[int, str, str])
    if shortages := [text for _, _, text in reports if text]:
        if copy is not None:
            copy.discard()
        if context.is_root:
            logger.notice(f"{shortages[0]}, so it is read in place")
        return None, Path(original.place)
    return copy, next(Path(name) for node, name, _ in reports if name and node == context.node)


def _connect(holdings: Sequence[CopyTask], context: Context) -> PieceExchange | None:
    """Create the `PieceExchange` on each node's first rank; other ranks get None. Collective."""
    comm: Any = context.comm.Split(int(context.local_rank > 0), context.rank)
    if context.local_rank or context.nodes == 1:
        comm.Free()
        return PieceExchange(holdings, None) if context.local_rank == 0 else None
    return PieceExchange(holdings, Group(comm, name="copying datasets"))


def _shard_verifier(checksum: bool, folder: Path) -> Verify:
    # Read here, not in the checksum thread: while the main thread loads an encrypted checkpoint,
    # plain files are rejected in every thread.
    shards = load_manifest(folder).shards
    return lambda file, path: verify_shard(path, shards[file], checksum=checksum)
