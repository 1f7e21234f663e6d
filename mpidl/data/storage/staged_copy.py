"""A node-local copy of a dataset that can be read while it is still being copied (staged).

The files are treated as one byte stream, which is cut into fixed-size pieces. A memory-mapped state
file records which pieces have arrived and which pieces readers are waiting for. A read blocks only
until the bytes that it needs have arrived.
"""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import CancelledError
from contextvars import ContextVar
from functools import lru_cache
from itertools import accumulate
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import numpy as np
from numpy.typing import NDArray

from mpidl.base.files import reading, write_file
from mpidl.base.files.decoding import decode_json
from mpidl.base.log import logger
from mpidl.comm import losses
from mpidl.comm.objects import ErrorRecord
from mpidl.comm.polling import sleep_with_progress
from mpidl.data.schema.field import Count
from mpidl.data.schema.ranges import Indices, overlaps
from mpidl.data.storage.native import read_rows, runs
from mpidl.errors import DataError

PIECE = 1 << 18  # bytes


class Extent(NamedTuple):
    """A byte range within the file with index `file`."""

    file: int
    offset: int
    length: int


class PieceStream:
    """Treats a list of files as one byte stream, cut into pieces of `PIECE` bytes each.

    Args:
        sizes: Size of each file in bytes.

    Attributes:
        starts: Offset of each file in the stream, followed by the length of the stream.
    """

    def __init__(self, sizes: Sequence[int]) -> None:
        self.starts = [0, *accumulate(sizes)]

    def __len__(self) -> int:
        """Return the number of fixed-size pieces in the byte stream."""
        return -(-self.starts[-1] // PIECE)

    def length(self, first: int, last: int) -> int:
        """Return the total bytes in the stream's fixed-size pieces [first, last)."""
        return max(0, min(last * PIECE, self.starts[-1]) - first * PIECE)

    def extents(self, first: int, last: int) -> Iterator[Extent]:
        """Yield the byte ranges of files that the fixed-size pieces [first, last) cover."""
        for file, start, stop in overlaps(self.starts, first * PIECE, last * PIECE):
            yield Extent(file, start, stop - start)

    def covering(self, file: int, low: int, high: int) -> tuple[int, int]:
        """Return the range of fixed-size pieces that hold the bytes [low, high) of a file."""
        start = self.starts[file]
        high = min(high, self.starts[file + 1] - start)
        if low >= high:
            return 0, 0
        return (start + low) // PIECE, -(-(start + high) // PIECE)


STATE = ".staging"  # subfolder of a copy that holds the following state files
FILES, MAP, ERROR = "files.json", "pieces.map", "error.json"
WISHES = 512  # slots in the table of pieces that readers request
_HEAD = 8  # int64
_FAILED = 0
_NAP, _LONGEST_NAP = 0.0005, 0.02  # seconds
_cancelled: ContextVar[threading.Event | None] = ContextVar("cancelled", default=None)


def cancel_waits_on(event: threading.Event) -> None:
    """Register an event that cancels this thread's waits for data with `CancelledError`."""
    _cancelled.set(event)


def raise_if_canceled() -> None:
    """Raise `CancelledError` if the event that this thread passed to `cancel_waits_on` is set."""
    if (event := _cancelled.get()) is not None and event.is_set():
        raise CancelledError


class CopiedFile(msgspec.Struct, frozen=True):
    """A file in a node-local copy: its name, and the original's size and modification time."""

    name: str
    size: Count
    mtime_ns: Count


def copied_name(index: int, name: str) -> str:
    """Return a shard's file name in a node-local copy; an absolute path gets a unique name."""
    return f"{index:06d}-{Path(name).name}" if Path(name).is_absolute() else name


class CopyDescription(msgspec.Struct, frozen=True):
    """The source and the files of a node-local copy of a dataset.

    Attributes:
        source: Folder or URL of the original.
        boot: Boot id of the node when copying began. An incomplete copy is invalid after a reboot,
            because data marked as written may never have reached the disk.
    """

    source: str
    boot: str
    files: tuple[CopiedFile, ...]

    @property
    def map_size(self) -> int:
        """Return the size in bytes of the state file that records the progress of the copy."""
        pieces = len(PieceStream([file.size for file in self.files]))
        return 8 * (_HEAD + WISHES) + len(self.files) + pieces


class NodeCopy:
    """Tracks which parts of a dataset have been copied to the node-local folder `folder`.

    The files are copied in fixed-size pieces. Threads and processes share the state without a lock:
    each flag is one byte that is set only after its data are written, and a waiting reader repeats
    its request in case another reader has overwritten it.

    Attributes:
        stream: The files as one stream of pieces.
        done: For each file, whether it is complete and verified.
        present: For each piece, whether it has arrived.
        wishes: Request slots: 1 + the index of a piece that a reader waits for, or 0.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        with reading(folder / STATE / FILES):
            self.about = decode_json((folder / STATE / FILES).read_bytes(), CopyDescription)
        self.stream = PieceStream([file.size for file in self.about.files])
        self.numbers = {file.name: number for number, file in enumerate(self.about.files)}
        with reading(folder / STATE / MAP):
            raw: Any = np.memmap(folder / STATE / MAP, np.uint8, "r+", shape=self.about.map_size)
        numbers = raw[: 8 * (_HEAD + WISHES)].view(np.int64)
        self._head, self.wishes = numbers[:_HEAD], numbers[_HEAD:]
        rest = raw[8 * (_HEAD + WISHES) :]
        self.done: NDArray[np.uint8] = rest[: len(self.numbers)]
        self.present: NDArray[np.uint8] = rest[len(self.numbers) :]

    @staticmethod
    def create(folder: Path, about: CopyDescription) -> NodeCopy:
        """Create an empty copy in a new folder."""
        (folder / STATE).mkdir(parents=True)
        (folder / STATE / MAP).write_bytes(bytes(about.map_size))
        for file in about.files:
            (folder / file.name).touch()
        write_file(folder / STATE / FILES, msgspec.json.encode(about))
        return NodeCopy(folder)

    @property
    def is_complete(self) -> bool:
        return bool(self.done.all())

    def count_arrived(self) -> int:
        """Return a progress counter: the number of file pieces received plus files verified."""
        return int(self.present.sum(dtype=np.int64) + self.done.sum(dtype=np.int64))

    # --- readers ---
    def wait(self, file: int, low: int, high: int) -> None:
        """Wait until the bytes [low, high) of a file have arrived.

        Raises:
            DataError: Copying has failed.
        """
        if not self.done[file]:
            self.wait_pieces(np.arange(*self.stream.covering(file, low, high)))

    def wait_pieces(self, pieces: NDArray[np.int64]) -> None:
        """Request these fixed-size pieces of the files, and wait until they have been copied.

        Raises:
            DataError: Copying has failed.
            RankLostError: A rank failed during the wait; it may be the rank that copies.
        """
        nap, losses_before = _NAP, losses.count()
        while len(pieces := pieces[self.present[pieces] == 0]):
            self._check_waiting(losses_before)
            asked = pieces[:WISHES]
            self.wishes[asked % WISHES] = asked + 1
            sleep_with_progress(nap)
            nap = min(2 * nap, _LONGEST_NAP)

    def wait_done(self, file: int) -> None:
        """Wait until a file is complete and verified."""
        losses_before = losses.count()
        self.wait(file, 0, self.about.files[file].size)
        while not self.done[file]:
            self._check_waiting(losses_before)
            sleep_with_progress(_LONGEST_NAP)

    def _check_waiting(self, losses_before: int) -> None:
        """Raise if copying failed, a rank was lost, or the wait was canceled."""
        self.raise_failure()
        if losses.happened(losses_before):
            raise losses.error()
        raise_if_canceled()

    # --- failures ---
    def fail(self, error: DataError) -> None:
        """Record an error so that all processes on the node stop waiting for this copy."""
        try:
            write_file(self.folder / STATE / ERROR, msgspec.json.encode(ErrorRecord.of(error)))
        except OSError:  # the disk is full; the flag below must still be set
            logger.error(str(error))
        self._head[_FAILED] = 1

    def raise_failure(self) -> None:
        """Raise the recorded error, if there is one."""
        if not self._head[_FAILED]:
            return
        try:
            raw = (self.folder / STATE / ERROR).read_bytes()
        except FileNotFoundError:
            raise DataError(
                "staging failed, and the error could not be saved: it is printed above",
                where=f"node {socket.gethostname()}, {self.folder}",
                file=self.folder,
                remedy="free space on that disk, then start again",
            ) from None
        raise decode_json(raw, ErrorRecord).error()

    def forget_failure(self) -> None:
        """Clear the recorded copy error and the readers' requests before copying is tried again."""
        self._head[_FAILED] = 0
        (self.folder / STATE / ERROR).unlink(missing_ok=True)
        self.wishes[:] = 0


@lru_cache(maxsize=16)
def _open(folder: Path, inode: int) -> NodeCopy:
    return NodeCopy(folder)


def find_copy(folder: Path) -> NodeCopy | None:
    """Return the state of the node-local dataset copy in `folder`, or None if it is no copy."""
    try:
        return _open(folder, (folder / STATE / MAP).stat().st_ino)
    except OSError:
        return None


class ArrivingFile(NamedTuple):
    """A file that may still be being copied to this node.

    Attributes:
        copy: The node-local dataset copy that the file belongs to.
        number: Index of the file among the files of `copy`.
    """

    path: Path
    copy: NodeCopy
    number: int

    @property
    def about(self) -> CopiedFile:
        return self.copy.about.files[self.number]

    @property
    def is_done(self) -> bool:
        """Return whether the file is complete and verified."""
        return bool(self.copy.done[self.number])

    def wait(self, low: int, high: int) -> None:
        """Wait until the bytes [low, high) have arrived."""
        self.copy.wait(self.number, low, high)

    def wait_done(self) -> None:
        """Wait until the file is complete and verified."""
        self.copy.wait_done(self.number)


def arriving(path: Path | str) -> ArrivingFile | None:
    """Return an `ArrivingFile` if `path` is still being copied to this node, otherwise None."""
    path = Path(path)
    copy = find_copy(path.parent)
    if copy is None or path.name not in copy.numbers:
        return None
    part = ArrivingFile(path, copy, copy.numbers[path.name])
    return None if part.is_done else part


def read_arriving_rows(
    file: int,
    part: ArrivingFile,
    ranges: Indices,
    offsets: Indices,
    out: NDArray[np.uint8],
    place: Indices | None = None,
    **options: Any,
) -> None:
    """Read rows like `read_rows` from a file that is being copied, waiting until they arrive."""
    if not part.is_done:
        start = part.copy.stream.starts[part.number]
        # A difference array: its cumulative sum is positive for each piece that a run touches
        wanted = np.zeros(len(part.copy.stream) + 1, np.int64)
        for offset, size in runs(ranges, offsets, options["chunk_rows"], out.shape[1]):
            wanted[(start + offset) // PIECE] += 1
            wanted[-(-(start + offset + size) // PIECE)] -= 1
        part.copy.wait_pieces(np.flatnonzero(np.cumsum(wanted)))
    read_rows(file, ranges, offsets, out, place, **options)
