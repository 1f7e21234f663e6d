"""Stores snapshots in node memory, from which the next job can resume after a crash.

Each snapshot is a file in /dev/shm or on a local disk. In a multi-node job, a partner on another
node has a copy. Other users can create files there too, so only a directory that this user owns and
nobody else can write to is used.
"""

from __future__ import annotations

import hashlib
import os
import re
import shutil
import socket
import struct
import time
from concurrent.futures import Future
from contextlib import suppress
from pathlib import Path

import numpy as np

from mpidl.base.files import is_own, node_folder, partial_path, remove_tree
from mpidl.base.files.threads import OptionalThread
from mpidl.base.log import logger
from mpidl.checkpoint.file.reader import damaged
from mpidl.checkpoint.snapshot.pieces import WINDOW, Contents, Snapshot
from mpidl.checkpoint.stores.partner import PartnerStore, SnapshotKey, find_holders, load_complete
from mpidl.collectives.shared import FOLDER
from mpidl.comm import objects
from mpidl.comm.context import Context
from mpidl.data.storage.arrays.hash_tree import hash_blocks
from mpidl.data.storage.locations import Bytes
from mpidl.errors import CollectiveError, ConfigError

MAGIC = b"mpidlNF2"
FLAT_HASH_MAGIC = b"mpidlNF1"  # only read: the checksum covers the data, not its blocks' digests
HEAD = struct.Struct("<8sQ32s")  # magic, length of the contents, checksum of all that follows
PREFIX = "mpidl-state-"
SPARE = 32 << 20  # bytes of a node's memory that stay free: MPI needs some
FORGOTTEN = 24 * 3600.0  # seconds after which what other runs have left is deleted
_NAME = re.compile(r"step-(\d{8,18})\.rank-(\d{1,7})-of-(\d{1,7})\.state")


def local_disk(setting: str) -> Path | None:
    """Return the directory `checkpoint.local` on this node, or None if the setting is empty.

    Raises:
        ConfigError: It uses an unset environment variable, or the directory is not writable.
    """
    if not setting:
        return None
    folder = node_folder(setting, "checkpoint.local")
    if not os.access(folder, os.W_OK | os.X_OK):
        raise ConfigError(
            f"{folder} is not a writable folder on node {socket.gethostname()}",
            where=f"checkpoint.local = {setting!r}",
            setting="checkpoint.local",
            file=folder,
            remedy="name a folder that every node has, such as /tmp, or remove the setting",
        )
    return folder


def agree_on_folder(run: Path, context: Context, local: str = "") -> Path | None:
    """Return the snapshot directory of a run, which has the same name on all nodes. Collective.

    Args:
        run: The run directory. Each new run in it gets a different snapshot directory.
        local: The setting `checkpoint.local`; "" for shared memory.

    Returns:
        None if no run has started in `run`.

    Raises:
        ConfigError: See `local_disk`.
    """

    def name() -> str:
        try:
            begun = (run / "config.json").stat().st_mtime_ns
        except OSError:
            return ""
        return hashlib.sha256(f"{run.resolve()} {begun}".encode()).hexdigest()[:16]

    key = context.on_root(name, f"looking into {run}", str)  # other nodes may see a stale mtime
    return (local_disk(local) or FOLDER) / f"{PREFIX}{key}" if key else None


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
    name = file_name(key)
    partial = partial_path(folder / f"{name}-{os.getpid()}")  # its partner may write it too
    with partial.open("wb") as file:
        file.write(HEAD.pack(MAGIC, len(packed), _compute_checksum(MAGIC, packed, memory)))
        file.write(packed)
        file.write(memory.data)
    partial.replace(folder / name)


def read_snapshot(path: Path) -> Snapshot:
    """Read and verify a snapshot.

    Raises:
        DamagedCheckpoint: The file is corrupt.
        OSError: It cannot be read.
    """
    with path.open("rb") as file:
        head, size = file.read(HEAD.size), os.fstat(file.fileno()).st_size
        if len(head) < HEAD.size or not head.startswith((MAGIC, FLAT_HASH_MAGIC)):
            raise damaged(path, "is not a snapshot of an mpidl run")
        magic, length, expected = HEAD.unpack(head)
        if length > size - HEAD.size:
            raise damaged(path, "is cut short")
        packed = file.read(length)
        memory = np.fromfile(file, np.uint8)
    if _compute_checksum(magic, packed, memory) != expected:
        raise damaged(path, "its checksum is wrong")
    try:
        return Snapshot.unpack(objects.unpack(packed, Contents), memory)
    except CollectiveError as error:
        raise damaged(path, "was written by another version of mpidl") from error


def _compute_checksum(magic: bytes, contents: bytes, memory: Bytes) -> bytes:
    """Return the SHA-256 of the contents, and of the data (version 1) or their blocks' digests."""
    digest = hashlib.sha256(contents)
    for start in range(0, len(memory), WINDOW):
        window = memory[start : start + WINDOW]
        digest.update(window.data if magic == FLAT_HASH_MAGIC else hash_blocks(window))
    return digest.digest()


def file_name(key: SnapshotKey) -> str:
    return f"step-{key.step:08d}.rank-{key.rank}-of-{key.ranks}.state"


def list_snapshots(folder: Path | None) -> dict[SnapshotKey, Path]:
    """Return the complete snapshots in a directory; none if another user owns the directory."""
    if folder is None or not is_own(folder):
        return {}
    paths = {}
    for path in folder.iterdir():
        if match := _NAME.fullmatch(path.name):
            step, rank, ranks = map(int, match.groups())
            if rank < ranks:
                paths[SnapshotKey(step, ranks, rank)] = path
    return paths


class NodeStore:
    """Keeps a run's last two snapshots in node-local storage. Its methods are collective.

    The writer thread owns the snapshot copy that it is given. `is_ready` and `clear` wait for the
    thread before the main thread changes anything that it uses.

    Args:
        run: The run directory, in which the run has started.
        local: A folder on a local disk of each node, or "" to use the node's shared memory.

    Raises:
        ConfigError: See `local_disk`.
    """

    def __init__(self, run: Path, context: Context, local: str = "") -> None:
        self._context = context
        self._folder = agree_on_folder(run, context, local)
        self._partners = PartnerStore(context) if context.nodes > 1 else None
        self._last = 0  # step of the last state
        self._thread = OptionalThread("mpidl-node-memory")
        self._writing: Future[None] | None = None

    def start(self, step: int) -> None:
        """Delete the snapshots after `step`, partial files, and expired snapshots of old runs."""
        if self._folder is not None and self._context.local_rank == 0:
            delete_forgotten(self._folder.parent)
            for key, path in list_snapshots(self._folder).items():
                if key.step > step:
                    path.unlink(missing_ok=True)
            for path in self._folder.glob("*.partial") if is_own(self._folder) else ():
                path.unlink(missing_ok=True)

    def is_ready(self) -> bool:
        """Wait for the previous write, and return whether it succeeded on all ranks."""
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
        """Wait for the previous write, and return its error message or ""."""
        try:
            if self._writing is not None:
                self._writing.result()
        except OSError as error:
            return str(error)
        return ""

    def save(self, snapshot: Snapshot) -> None:
        """Write a snapshot in the background. Call `is_ready` first.

        Args:
            snapshot: A copy of this rank's state.
        """
        snapshots = {self._context.rank: snapshot}
        if self._partners is not None:
            snapshots[self._partners.source] = self._partners.swap(snapshot)
        self._writing = self._thread.submit(self._write, snapshots)

    def _write(self, snapshots: dict[int, Snapshot]) -> None:
        """Write snapshots and delete those older than the previous one. Runs in the thread."""
        assert self._folder is not None
        for rank, snapshot in snapshots.items():
            step = snapshot.meta.step
            write_snapshot(self._folder, SnapshotKey(step, self._context.size, rank), snapshot)
        for key, path in list_snapshots(self._folder).items():
            if key.step < self._last:  # which all ranks have written completely
                path.unlink(missing_ok=True)
        self._last = step

    def newest(self) -> int:
        """Return the newest step for which the snapshots of all ranks exist, or -1."""
        complete = find_holders(list_snapshots(self._folder), self._context)[1]
        return complete[0].step if complete else -1

    def load(self, after: int = -1) -> list[Snapshot]:
        """Read the newest snapshots that cover all ranks; return this rank's share, if any.

        Args:
            after: Ignore the snapshots of this step and earlier steps.
        """
        return load_complete(list_snapshots(self._folder), read_snapshot, self._context, after)

    def clear(self) -> None:
        """Delete the snapshots and disable the store."""
        self._wait()
        if self._folder is not None:
            delete_states(self._folder)
            self._folder = None

    def close(self) -> None:
        """Stop the writer thread, and leave the snapshots for the next job."""
        self._thread.shutdown()


def delete_states(folder: Path) -> None:
    """Delete a snapshot directory if it exists and this user owns it."""
    if is_own(folder):
        remove_tree(folder)


def delete_forgotten(base: Path) -> None:
    """Delete this user's snapshot directories that are older than `FORGOTTEN` seconds."""
    for folder in base.glob(f"{PREFIX}*"):
        with suppress(OSError):
            if time.time() - folder.stat().st_mtime > FORGOTTEN:
                delete_states(folder)
