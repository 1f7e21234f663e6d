"""Reads a file of which only a part has arrived: each read waits for its own bytes."""

from __future__ import annotations

import io
import os
import socket
import threading
import time
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from concurrent.futures import CancelledError
from contextvars import ContextVar
from functools import lru_cache
from itertools import accumulate
from pathlib import Path
from typing import Annotated, Any, NamedTuple

import msgspec
import numpy as np
from msgspec import Meta
from numpy.typing import NDArray

from mpidl.comm import losses
from mpidl.comm.objects import ErrorRecord
from mpidl.data.storage.native import Indices, read_rows
from mpidl.errors import DataError
from mpidl.files import reading, write_file
from mpidl.log import logger

PIECE = 1 << 18  # bytes


class Extent(NamedTuple):
    """A range of bytes of one file.

    Attributes:
        offset: The first byte.
        length: Number of bytes.
    """

    file: int
    offset: int
    length: int


class PieceStream:
    """Files one after another; a piece may hold the end of one and the start of the next.

    Args:
        sizes: Bytes of each file.

    Attributes:
        starts: Where each file starts in the stream; the last entry is the length of the stream.
    """

    def __init__(self, sizes: Sequence[int]) -> None:
        self.starts = [0, *accumulate(sizes)]

    def __len__(self) -> int:
        """Number of pieces."""
        return -(-self.starts[-1] // PIECE)

    def length(self, first: int, last: int) -> int:
        """Bytes of the pieces [first, last)."""
        return max(0, min(last * PIECE, self.starts[-1]) - first * PIECE)

    def extents(self, first: int, last: int) -> Iterator[Extent]:
        """What the pieces [first, last) consist of, in their order."""
        at, stop = first * PIECE, min(last * PIECE, self.starts[-1])
        while at < stop:
            file = bisect_right(self.starts, at) - 1
            end = min(stop, self.starts[file + 1])
            yield Extent(file, at - self.starts[file], end - at)
            at = end

    def covering(self, file: int, low: int, high: int) -> tuple[int, int]:
        """The range of pieces that hold the bytes [low, high) of a file."""
        start = self.starts[file]
        high = min(high, self.starts[file + 1] - start)
        if low >= high:
            return 0, 0
        return (start + low) // PIECE, -(-(start + high) // PIECE)


STATE = ".staging"  # folder of what is below
FILES, MAP, ERROR = "files.json", "pieces.map", "error.json"
WISHES = 512  # pieces that readers can ask for at once
_HEAD = 8  # int64
_FAILED = 0
_NAP, _LONGEST_NAP = 0.0005, 0.02  # seconds
Count = Annotated[int, Meta(ge=0, le=1 << 62)]
_cancelled: ContextVar[threading.Event | None] = ContextVar("cancelled", default=None)


def cancel_waits_on(event: threading.Event) -> None:
    """Make the calling thread's waits for a copy raise `CancelledError` once `event` is set."""
    _cancelled.set(event)


class CopiedFile(msgspec.Struct, frozen=True):
    """A file of a copy.

    Attributes:
        name: In the folder of the copy.
        size: Bytes.
        mtime_ns: When the original was modified last.
    """

    name: str
    size: Count
    mtime_ns: Count


def copied_name(index: int, name: str) -> str:
    """What a file of a manifest is called in a copy: files in place come from many folders."""
    return f"{index:06d}-{Path(name).name}" if Path(name).is_absolute() else name


class CopyDescription(msgspec.Struct, frozen=True):
    """What a copy is of.

    Attributes:
        source: The folder or URL of the original.
        boot: The boot of the node in which it was begun: after another one the disk may lack what
            was marked as written.
    """

    source: str
    boot: str
    files: tuple[CopiedFile, ...]


class NodeCopy:
    """A copy that is complete or on its way.

    Threads and processes share it without a lock. Each flag is one byte that is set only after the
    data it stands for are written, and a waiting reader repeats a request that was overwritten.

    Args:
        folder: Where it is.

    Attributes:
        stream: Its files as one stream.
        done: (files,) whether each is complete and was compared with its checksum.
        present: (pieces,) whether each has arrived.
        wishes: (WISHES,) one more than the number of a piece that a reader waits for; 0: none.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        with reading(folder / STATE / FILES):
            self.about = msgspec.json.decode(
                (folder / STATE / FILES).read_bytes(), type=CopyDescription
            )
        self.stream = PieceStream([file.size for file in self.about.files])
        self.numbers = {file.name: number for number, file in enumerate(self.about.files)}
        with reading(folder / STATE / MAP):
            raw: Any = np.memmap(folder / STATE / MAP, np.uint8, "r+", shape=self._map_size())
        numbers = raw[: 8 * (_HEAD + WISHES)].view(np.int64)
        self._head, self.wishes = numbers[:_HEAD], numbers[_HEAD:]
        rest = raw[8 * (_HEAD + WISHES) :]
        self.done: NDArray[np.uint8] = rest[: len(self.numbers)]
        self.present: NDArray[np.uint8] = rest[len(self.numbers) :]

    def _map_size(self) -> int:
        return 8 * (_HEAD + WISHES) + len(self.numbers) + len(self.stream)

    @staticmethod
    def create(folder: Path, about: CopyDescription) -> NodeCopy:
        """An empty copy in a new folder."""
        (folder / STATE).mkdir(parents=True)
        size = 8 * (_HEAD + WISHES) + len(about.files)
        size += len(PieceStream([file.size for file in about.files]))
        (folder / STATE / MAP).write_bytes(bytes(size))
        for file in about.files:
            (folder / file.name).touch()
        write_file(folder / STATE / FILES, msgspec.json.encode(about))
        return NodeCopy(folder)

    @property
    def is_complete(self) -> bool:
        """Whether all files are."""
        return bool(self.done.all())

    def count_arrived(self) -> int:
        """Pieces that have arrived, and files that were compared."""
        return int(self.present.sum(dtype=np.int64) + self.done.sum(dtype=np.int64))

    # --- for who reads ---
    def wait(self, file: int, low: int, high: int) -> None:
        """Wait until the bytes [low, high) of a file have arrived.

        Raises:
            DataError: Copying has failed.
        """
        if not self.done[file]:
            self.wait_pieces(np.arange(*self.stream.covering(file, low, high)))

    def wait_pieces(self, pieces: NDArray[np.int64]) -> None:
        """Wait until these pieces have arrived, and ask for them meanwhile.

        Raises:
            DataError: Copying has failed.
            RankLostError: Ranks were lost meanwhile: the one that copies may be among them.
        """
        nap, losses_before = _NAP, losses.count()
        while len(pieces := pieces[self.present[pieces] == 0]):
            self._check_waiting(losses_before)
            asked = pieces[:WISHES]
            self.wishes[asked % WISHES] = asked + 1
            time.sleep(nap)
            nap = min(2 * nap, _LONGEST_NAP)

    def wait_done(self, file: int) -> None:
        """Wait until a file is complete and compared with its checksum."""
        losses_before = losses.count()
        self.wait(file, 0, self.about.files[file].size)
        while not self.done[file]:
            self._check_waiting(losses_before)
            time.sleep(_LONGEST_NAP)

    def _check_waiting(self, losses_before: int) -> None:
        """Raise why it is of no use to wait any longer, if that is so."""
        self.raise_failure()
        if losses.happened(losses_before):
            raise losses.error()
        if (cancelled := _cancelled.get()) is not None and cancelled.is_set():
            raise CancelledError

    # --- failures ---
    def fail(self, error: DataError) -> None:
        """Tell all processes of the node that this copy will not be completed."""
        try:
            write_file(self.folder / STATE / ERROR, msgspec.json.encode(ErrorRecord.of(error)))
        except OSError:  # the disk is full; the others have to know nevertheless
            logger.error(str(error))
        self._head[_FAILED] = 1

    def raise_failure(self) -> None:
        """Raise why copying has failed, if it has."""
        if not self._head[_FAILED]:
            return
        try:
            raw = (self.folder / STATE / ERROR).read_bytes()
        except FileNotFoundError:
            raise DataError(
                "copying has failed, and the reason cannot be written there: it is printed above",
                where=f"node {socket.gethostname()}, {self.folder}",
                file=self.folder,
                remedy="free space on that disk, then start again",
            ) from None
        raise msgspec.json.decode(raw, type=ErrorRecord).error()

    def forget_failure(self) -> None:
        """Begin once more."""
        self._head[_FAILED] = 0
        (self.folder / STATE / ERROR).unlink(missing_ok=True)
        self.wishes[:] = 0


@lru_cache(maxsize=16)
def _open(folder: Path, inode: int) -> NodeCopy:
    return NodeCopy(folder)


def find_copy(folder: Path) -> NodeCopy | None:
    """The copy in a folder; None: the folder is no copy."""
    try:
        return _open(folder, (folder / STATE / MAP).stat().st_ino)
    except OSError:
        return None


class ArrivingFile(NamedTuple):
    """A file of a copy that may still be incomplete.

    Attributes:
        copy: What it belongs to.
        number: Number of the file in the copy.
    """

    path: Path
    copy: NodeCopy
    number: int

    @property
    def about(self) -> CopiedFile:
        """What it will be."""
        return self.copy.about.files[self.number]

    @property
    def is_done(self) -> bool:
        """Whether it is complete and was compared with its checksum."""
        return bool(self.copy.done[self.number])

    def wait(self, low: int, high: int) -> None:
        """Wait until its bytes [low, high) have arrived."""
        self.copy.wait(self.number, low, high)

    def wait_done(self) -> None:
        """Wait until it is complete and compared with its checksum."""
        self.copy.wait_done(self.number)


def arriving(path: Path | str) -> ArrivingFile | None:
    """A file of a copy, if it is incomplete; None for all other files."""
    path = Path(path)
    copy = find_copy(path.parent)
    if copy is None or path.name not in copy.numbers:
        return None
    part = ArrivingFile(path, copy, copy.numbers[path.name])
    return None if part.is_done else part


class PartialFile(io.RawIOBase):
    """A file object, for HDF5."""

    def __init__(self, part: ArrivingFile) -> None:
        super().__init__()
        self._part = part
        self._at = 0
        self._file = os.open(part.path, os.O_RDONLY)

    def readable(self) -> bool:
        """Yes."""
        return True

    def seekable(self) -> bool:
        """Yes."""
        return True

    def tell(self) -> int:
        """The position."""
        return self._at

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        """Set the position."""
        base = {os.SEEK_SET: 0, os.SEEK_CUR: self._at, os.SEEK_END: self._part.about.size}[whence]
        self._at = base + offset
        return self._at

    def readinto(self, buffer: Any) -> int:
        """Read from the position on, as soon as the bytes are there."""
        view = memoryview(buffer).cast("B")
        self._part.wait(self._at, self._at + len(view))
        count = os.preadv(self._file, [view], self._at)
        self._at += count
        return count

    def close(self) -> None:
        """Close the file."""
        if not self.closed:
            os.close(self._file)
        super().close()


class PartialRows:
    """Reads rows that may not have arrived yet, and waits for them.

    Args:
        file: An open file descriptor.
        part: The file, of which some bytes may be missing.
    """

    def __init__(self, file: int, part: ArrivingFile) -> None:
        self._file = file
        self._part = part

    def read_rows(
        self,
        ranges: Indices,
        offsets: Indices,
        out: NDArray[np.uint8],
        place: Indices | None = None,
        *,
        chunk_rows: int,
        threads: int = 1,
    ) -> None:
        """See `mpidl.data.storage.native.read_rows`."""
        self._wait(ranges, offsets, chunk_rows, out.shape[1])
        read_rows(self._file, ranges, offsets, out, place, chunk_rows=chunk_rows, threads=threads)

    def _wait(self, ranges: Indices, offsets: Indices, chunk_rows: int, row_bytes: int) -> None:
        if self._part.is_done:
            return
        copy = self._part.copy
        start = copy.stream.starts[self._part.number]
        wanted = np.zeros(len(copy.stream) + 1, np.int64)
        for low, high in ranges.tolist():
            while low < high:
                chunk = low // chunk_rows
                end = min(high, (chunk + 1) * chunk_rows)
                first = start + int(offsets[chunk]) + low % chunk_rows * row_bytes
                last = first + (end - low) * row_bytes
                wanted[first // PIECE] += 1
                wanted[-(-last // PIECE)] -= 1
                low = end
        copy.wait_pieces(np.flatnonzero(np.cumsum(wanted)))
