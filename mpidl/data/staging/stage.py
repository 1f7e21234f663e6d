"""Starts and stops copying (staging) a run's datasets to node-local disks. Collective."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from mpidl.collectives.group import Group
from mpidl.comm import losses, mpi
from mpidl.comm.context import Context
from mpidl.data.schema.manifest import load_manifest
from mpidl.data.staging.broadcast import PieceExchange
from mpidl.data.staging.receiver import CopyTask, Verify
from mpidl.data.staging.store import Original, Store, describe_original
from mpidl.data.storage.gc_control import COLLECTOR
from mpidl.data.storage.locations import StageConfig
from mpidl.data.storage.shard_checks import verify_shard
from mpidl.data.storage.staged_copy import NodeCopy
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
        folders: Folders of the copies on this node, in the order of the datasets.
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
        COLLECTOR.pause()
        if background:
            self._thread.start()
        else:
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
        for folder in self.folders:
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

    Rank 0 reads their manifests. Each byte is then read by one node and sent to the others.

    Args:
        places: Folders or URLs of the datasets.
        verify: Check the copied files against their checksums.

    Returns:
        The copies on this node. Readers block until the parts that they need have arrived.

    Raises:
        MpidlError: On every rank, if a dataset is unreadable or a node lacks space.
    """
    originals = context.on_root(
        lambda: [describe_original(place) for place in places],
        "reading the manifests",
        list[Original],
    )
    return distribute(originals, config, context, partial(_shard_verifier, verify))


def distribute(
    originals: Sequence[Original], config: StageConfig, context: Context, verifier: MakeVerifier
) -> Staging:
    """Begin to copy files to the nodes of the job. Collective.

    Args:
        originals: The sources to copy, identical on every rank.
        verifier: Called once per copy. Its result raises an error if a complete file is damaged.

    Raises:
        MpidlError: A node has no room; on every rank.
    """
    holdings: list[CopyTask] = []
    with context.fail_together("making room for copies"):
        if context.local_rank == 0:
            store = Store(config.folder, config.quota_gib)
            for original in originals:
                copy = store.hold(original)
                holdings.append(CopyTask(copy, original, store.node, verifier(copy.copy.folder)))
    spread = _connect(holdings, context)
    mine = (context.node, [str(task.copy.folder) for task in holdings])
    known = dict(
        entry for entry in context.allgather_object(mine, tuple[int, list[str]]) if entry[1]
    )
    staging = Staging([Path(folder) for folder in known[context.node]], holdings, spread)
    staging.start(background=context.threads_allowed)
    return staging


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
