"""Copies the data sets of a run to its nodes; all ranks call it together."""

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
from mpidl.data.staging.original import Original, describe_original
from mpidl.data.staging.receiver import CopyTask, Verify
from mpidl.data.staging.store import Store
from mpidl.data.storage.gc_control import COLLECTOR
from mpidl.data.storage.locations import StageConfig
from mpidl.data.storage.shard_file import verify_shard
from mpidl.data.storage.staged_copy import NodeCopy
from mpidl.errors import wrap

_WATCH = 0.2  # seconds between looks at what another job copies
_PATIENCE = 60.0  # seconds without a new piece, after which a copy is completed twice
_open: list[Staging] = []  # of this process; a run that has lost ranks closes them


# Takes the folder of a copy, and returns the function that verifies its files
MakeVerifier = Callable[[Path], Verify]


class Staging:
    """The copies of a run on this node, which may still be on their way.

    Made by `stage`. The staging thread owns the `PieceExchange` and its communicator. The main
    thread only sets the stop events, and joins the thread before it closes the `CopyTask`s.

    Args:
        folders: Folders of the copies on this node, in the order of the data sets.
        holdings: The copies, on the one rank of the node that fills them; empty on the others.
        spread: Copies them; None on the other ranks, and where nothing is missing.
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
        """Begin to copy.

        Args:
            background: False: return when all is there.
        """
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
        """That this process has read from where the data sets come from."""
        return sum(one.bytes_read for one in self._holdings)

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
            self._copy(self._spread)
        finally:
            COLLECTOR.resume()

    def _copy(self, spread: PieceExchange) -> None:
        try:
            for one in self._holdings:
                if one.held.fills:
                    one.start()
            spread.run()
            self._take_over()
        except Exception as error:
            if losses.is_loss(error):
                return  # those that are left go on, and so do other jobs that use the copy
            for one in self._holdings:
                if one.held.fills and not one.copy.is_complete:
                    one.fail(wrap(error, "copying data sets to the nodes"))

    def _take_over(self) -> None:
        """Complete what another job was completing, should that job end or be suspended."""
        others = [one for one in self._holdings if not one.held.fills]
        arrived = {id(one): (-1, 0.0) for one in others}  # pieces, and since when so many
        while others and not self._over.wait(_WATCH):
            others = [one for one in others if not (one.held.fills or one.copy.is_complete)]
            for one in others:
                pieces, now = one.copy.count_arrived(), time.monotonic()
                if pieces != arrived[id(one)][0]:
                    arrived[id(one)] = pieces, now
                waited = now - arrived[id(one)][1]
                if one.held.try_to_fill(alone=waited < _PATIENCE):
                    one.start()
                    PieceExchange([one], None).run()

    def close(self) -> None:
        """Stop copying, and let others delete the copies; the next run goes on from here."""
        if self._closed:
            return
        self._closed = True
        _open.remove(self)
        self._over.set()
        if self._spread is not None:
            self._spread.stopping.set()
            if self._thread.ident is not None:
                self._thread.join()
        for one in self._holdings:
            one.close()


def close_stagings() -> None:
    """Close what a run has left that was interrupted by the loss of ranks."""
    for one in list(_open):
        one.close()


def stage(places: Sequence[str], config: StageConfig, context: Context, *, verify: bool) -> Staging:
    """Begin to copy data sets to the nodes of the job. Collective.

    Rank 0 looks at them; then every byte is read by one node, and handed round.

    Args:
        places: Their folders or URLs.
        verify: Whether to compare the files with their checksums.

    Returns:
        The copies on this node. Whoever reads them waits for the parts that are needed.

    Raises:
        MpidlError: A data set cannot be read, or a node has no room; on every rank.
    """
    originals = context.on_root(
        lambda: [describe_original(place) for place in places],
        "looking at the data sets",
        list[Original],
    )
    return distribute(originals, config, context, partial(_shard_verifier, verify))


def distribute(
    originals: Sequence[Original], config: StageConfig, context: Context, verifier: MakeVerifier
) -> Staging:
    """Begin to copy files to the nodes of the job. Collective.

    Args:
        originals: What is copied, the same on every rank.
        verifier: Called once per copy. Its result raises an error if a complete file is damaged.

    Raises:
        MpidlError: A node has no room; on every rank.
    """
    holdings: list[CopyTask] = []
    with context.fail_together("making room for copies"):
        if context.local_rank == 0:
            store = Store(config.folder, config.quota_gib)
            for original in originals:
                held = store.hold(original)
                holdings.append(CopyTask(held, original, store.node, verifier(held.copy.folder)))
    spread = _connect(holdings, context)
    mine = (context.node, [str(one.copy.folder) for one in holdings])
    known = dict(
        found for found in context.allgather_object(mine, tuple[int, list[str]]) if found[1]
    )
    staging = Staging([Path(folder) for folder in known[context.node]], holdings, spread)
    staging.start(background=context.threads_allowed)
    return staging


def _connect(holdings: Sequence[CopyTask], context: Context) -> PieceExchange | None:
    """The nodes' first ranks, which copy. Collective."""
    comm: Any = context.comm.Split(int(context.local_rank > 0), context.rank)
    if context.local_rank or context.nodes == 1:
        comm.Free()
        return PieceExchange(holdings, None) if context.local_rank == 0 else None
    return PieceExchange(holdings, Group(comm, name="copying data sets"))


def _shard_verifier(checksum: bool, folder: Path) -> Verify:
    # Read here, not in the checksum thread: while the main thread loads an encrypted checkpoint,
    # plain files are rejected in every thread.
    shards = load_manifest(folder).shards
    return lambda file, path: verify_shard(path, shards[file], checksum=checksum)
