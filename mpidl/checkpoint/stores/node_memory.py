"""Snapshots in the memory of the nodes: they outlive a job that crashes, and the next one goes on.

Each is a file in /dev/shm, or on a disk of the node; on several nodes a partner has a copy. Other
users can make files there too: only a folder of one's own that nobody else can write to is used.
"""

from __future__ import annotations

import hashlib
import os
import re
import shutil
import socket
import struct
import time
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import numpy as np

from mpidl.checkpoint.file.reader import damaged
from mpidl.checkpoint.snapshot.snapshot import Contents, Snapshot
from mpidl.checkpoint.stores.partner import PartnerStore, SnapshotKey, find_holders, load_complete
from mpidl.collectives.shared import FOLDER
from mpidl.comm import objects
from mpidl.comm.context import Context
from mpidl.errors import CollectiveError, ConfigError
from mpidl.files import is_own, node_folder, partial_path
from mpidl.log import logger

MAGIC = b"mpidlNF1"
HEAD = struct.Struct("<8sQ32s")  # magic, length of the contents, SHA-256 of all that follows
PREFIX = "mpidl-state-"
SPARE = 32 << 20  # bytes of a node's memory that stay free: MPI needs some
FORGOTTEN = 24 * 3600.0  # seconds after which what other runs have left is deleted
_NAME = re.compile(r"step-(\d{8,18})\.rank-(\d{1,7})-of-(\d{1,7})\.state")


def local_disk(setting: str) -> Path | None:
    """The folder `checkpoint.local` on this node; None: the setting is empty.

    Raises:
        ConfigError: It has a variable that is not set here, or nothing can be written there.
    """
    if not setting:
        return None
    folder = node_folder(setting, "checkpoint.local")
    if not os.access(folder, os.W_OK | os.X_OK):
        raise ConfigError(
            f"{folder} is no folder that can be written to on node {socket.gethostname()}",
            where=f"checkpoint.local = {setting!r}",
            setting="checkpoint.local",
            file=folder,
            remedy="name a folder that every node has, such as /tmp, or remove the setting",
        )
    return folder


def agree_on_folder(run: Path, context: Context, local: str = "") -> Path | None:
    """Where the states of a run lie on each of its nodes. Collective.

    Args:
        run: The folder of the run. A new run in it has another folder.
        local: On a disk of each node; "": in memory.

    Returns:
        With the same name on all ranks. None: no run has begun there.

    Raises:
        ConfigError: See `local_disk`.
    """

    def name() -> str:
        try:
            begun = (run / "config.json").stat().st_mtime_ns
        except OSError:
            return ""
        return hashlib.sha256(f"{run.resolve()} {begun}".encode()).hexdigest()[:16]

    found = context.on_root(name, f"looking into {run}", str)  # other nodes may see a former file
    return (local_disk(local) or FOLDER) / f"{PREFIX}{found}" if found else None


def write_snapshot(folder: Path, key: SnapshotKey, snapshot: Snapshot) -> None:
    """Write a snapshot; a file under its final name is complete.

    Raises:
        OSError: There is no room, or the folder belongs to somebody else.
    """
    folder.mkdir(mode=0o700, exist_ok=True)
    if not is_own(folder):
        raise PermissionError(f"{folder} belongs to somebody else")
    contents, memory = snapshot.pack()
    if shutil.disk_usage(folder).free < memory.nbytes + SPARE:
        raise OSError(f"{folder} has no room for {memory.nbytes >> 20} MiB")
    packed = objects.pack(contents)
    digest = hashlib.sha256(packed)
    digest.update(memory.data)
    name = file_name(key)
    partial = partial_path(folder / f"{name}-{os.getpid()}")  # its partner may write it too
    with partial.open("wb") as file:
        file.write(HEAD.pack(MAGIC, len(packed), digest.digest()))
        file.write(packed)
        file.write(memory.data)
    partial.replace(folder / name)


def read_snapshot(path: Path) -> Snapshot:
    """Read and verify a snapshot.

    Raises:
        DamagedCheckpoint: It is not what was written.
        OSError: It cannot be read.
    """
    with path.open("rb") as file:
        head, size = file.read(HEAD.size), os.fstat(file.fileno()).st_size
        if len(head) < HEAD.size or not head.startswith(MAGIC):
            raise damaged(path, "is no state of a run")
        _, length, expected = HEAD.unpack(head)
        if length > size - HEAD.size:
            raise damaged(path, "is cut short")
        packed = file.read(length)
        memory = np.fromfile(file, np.uint8)
    digest = hashlib.sha256(packed)
    digest.update(memory.data)
    if digest.digest() != expected:
        raise damaged(path, "its checksum is wrong")
    try:
        return Snapshot.unpack(objects.unpack(packed, Contents), memory)
    except CollectiveError as error:
        raise damaged(path, "is of another version") from error


def file_name(key: SnapshotKey) -> str:
    """The name of the file of a snapshot."""
    return f"step-{key.step:08d}.rank-{key.rank}-of-{key.ranks}.state"


def list_snapshots(folder: Path | None) -> dict[SnapshotKey, Path]:
    """The complete files of a folder; none where it is missing, or somebody else's."""
    if folder is None or not is_own(folder):
        return {}
    found = {}
    for path in folder.iterdir():
        if match := _NAME.fullmatch(path.name):
            step, rank, ranks = map(int, match.groups())
            if rank < ranks:
                found[SnapshotKey(step, ranks, rank)] = path
    return found


class NodeStore:
    """Keeps the last two states of a run on its nodes. All ranks make one; methods are collective.

    The writer thread owns the snapshot copy that it is given. `is_ready` and `clear` wait for the
    thread before the main thread changes anything that it uses.

    Args:
        run: The output folder of the run, which has begun. A new run in it has other states.
        local: A folder on a disk of each node; "": the memory of the node.

    Raises:
        ConfigError: See `local_disk`.
    """

    def __init__(self, run: Path, context: Context, local: str = "") -> None:
        self._context = context
        self._folder = agree_on_folder(run, context, local)
        self._partners = PartnerStore(context) if context.nodes > 1 else None
        self._last = 0  # step of the last state
        self._thread = ThreadPoolExecutor(1, "mpidl-node-memory")
        self._writing: Future[None] | None = None

    def start(self, step: int) -> None:
        """Delete what nobody goes on from: later states than that of `step`, and forgotten runs."""
        if self._folder is not None and self._context.local_rank == 0:
            delete_forgotten(self._folder.parent)
            for key, path in list_snapshots(self._folder).items():
                if key.step > step:
                    path.unlink(missing_ok=True)
            for path in self._folder.glob("*.partial") if is_own(self._folder) else ():
                path.unlink(missing_ok=True)

    def is_ready(self) -> bool:
        """Whether all ranks have written the last state completely; if one cannot, none goes on."""
        if self._folder is None:
            return False
        problems = self._context.allgather_object(self._wait(), str)
        if any(problems):
            if self._context.is_root:
                logger.notice(
                    f"no states are kept in memory any more: {next(filter(None, problems))}"
                )
            self.clear()
        return not any(problems)

    def _wait(self) -> str:
        """Wait for the last state; why it was not written."""
        try:
            if self._writing is not None:
                self._writing.result()
        except OSError as error:
            return str(error)
        return ""

    def save(self, snapshot: Snapshot) -> None:
        """Write the state while the run goes on. `is_ready` has been asked before.

        Args:
            snapshot: A copy of what this rank has.
        """
        held = {self._context.rank: snapshot}
        if self._partners is not None:
            held[self._partners.source] = self._partners.swap(snapshot)
        self._writing = self._thread.submit(self._write, held)

    def _write(self, held: dict[int, Snapshot]) -> None:
        """In the thread: write the state, and delete the one before the last."""
        assert self._folder is not None
        for rank, snapshot in held.items():
            step = snapshot.meta.step
            write_snapshot(self._folder, SnapshotKey(step, self._context.size, rank), snapshot)
        for key, path in list_snapshots(self._folder).items():
            if key.step < self._last:  # which all ranks have written completely
                path.unlink(missing_ok=True)
        self._last = step

    def newest(self) -> int:
        """The newest step of which the snapshots of all ranks are in reach; -1: none."""
        complete = find_holders(list_snapshots(self._folder), self._context)[1]
        return complete[0].step if complete else -1

    def load(self, after: int = -1) -> list[Snapshot]:
        """The newest complete state, read and verified by those that have its files.

        Args:
            after: Earlier states, and that of this step, are of no use.

        Returns:
            What this rank has of it; empty: there is no such state.
        """
        return load_complete(list_snapshots(self._folder), read_snapshot, self._context, after)

    def clear(self) -> None:
        """Delete the states, and keep no more."""
        self._wait()
        if self._folder is not None:
            delete_states(self._folder)
            self._folder = None

    def close(self) -> None:
        """End without deleting anything: after an error the states are for the next job."""
        self._thread.shutdown()


def delete_states(folder: Path) -> None:
    """Delete a folder of states, if it is there and one's own."""
    if is_own(folder):
        shutil.rmtree(folder, ignore_errors=True)


def delete_forgotten(base: Path) -> None:
    """Delete what earlier runs of this user have left on this node, long ago."""
    for folder in base.glob(f"{PREFIX}*"):
        with suppress(OSError):
            if time.time() - folder.stat().st_mtime > FORGOTTEN:
                delete_states(folder)
