"""A run in memory: everything that a resumed run needs, of which each rank holds some pieces.

Checkpoint files are written from snapshots and read into them; runs are restored from the snapshots
of all ranks, wherever those come from. No rank ever holds the whole.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import msgspec
import numpy as np
from numpy.typing import NDArray

from mpidl.backend import Array
from mpidl.checkpoint.file.format import Meta
from mpidl.collectives.schedule import segments
from mpidl.comm.context import Context
from mpidl.comm.transport import is_device
from mpidl.errors import CheckpointError
from mpidl.nn.specs import ParameterPart

ALIGNMENT = 64  # bytes
WINDOW = 16 << 20  # bytes of one message of `distribute_pieces`, which every rank has room for


class Dataset(msgspec.Struct, frozen=True):
    """An array over all ranks.

    Attributes:
        size: Elements.
        dtype: The type of the elements, as "<f4".
    """

    size: int
    dtype: str


class ArrayPiece(NamedTuple):
    """Elements [start, stop) of a dataset.

    Attributes:
        dataset: Its name in a checkpoint.
        start: The first element.
        values: (stop - start,) array, on the host or on a device.
    """

    dataset: str
    start: int
    values: Any

    @property
    def stop(self) -> int:
        """Behind the last element."""
        return self.start + int(self.values.size)

    def take(self, source: ArrayPiece, to_device: Any) -> int:
        """Copy the elements that a piece on the host has too; returns their number."""
        start, stop = max(source.start, self.start), min(source.stop, self.stop)
        if start >= stop:
            return 0
        found = source.values[start - source.start : stop - source.start]
        place = self.values[start - self.start : stop - self.start]
        place[...] = to_device(found) if is_device(place) else found
        return stop - start


class SlabPiece(NamedTuple):
    """Elements of a dataset that are a range along one axis of a parameter.

    Attributes:
        dataset: Its name in a checkpoint.
        start: Where the whole parameter begins.
        values: (slab.size,) array on the host.
        slab: Which elements of the parameter they are.
    """

    dataset: str
    start: int
    values: Any
    slab: ParameterPart

    def take(self, source: ArrayPiece, to_device: Any) -> int:
        """As `ArrayPiece.take`."""
        low = max(source.start - self.start, 0)
        high = min(source.stop - self.start, math.prod(self.slab.whole))
        if low >= high:
            return 0
        common = source.values[low + self.start - source.start : high + self.start - source.start]
        found = common[self.slab.contains(low, high)]
        place = self.slab.count_before(low)
        self.values[place : place + found.size] = found
        return int(found.size)


class PiecePlace(msgspec.Struct, frozen=True, array_like=True):
    """Where a piece lies in the memory of a snapshot, from byte `offset` on."""

    dataset: str
    start: int
    stop: int
    offset: int


class Contents(msgspec.Struct, frozen=True):
    """What the memory of a snapshot holds, for other ranks and for files.

    Attributes:
        meta: The metadata of the checkpoint: configuration, position, shapes. Equal on all ranks,
            but for what only rank 0 knows.
        datasets: All of them, by name. Equal on all ranks.
        places: The pieces of this rank.
        nbytes: Size of their memory.
    """

    meta: Meta
    datasets: dict[str, Dataset]
    places: tuple[PiecePlace, ...] = ()
    nbytes: int = 0


Range = tuple[str, int, int]  # a dataset, the first of its elements, and where they stop


@dataclass(frozen=True, eq=False)
class Snapshot:
    """What one rank has of a run between two steps; with those of the other ranks, the whole.

    Attributes:
        meta: The metadata of the checkpoint, complete but for the checksums.
        datasets: All datasets of the checkpoint by name, equal on all ranks.
        pieces: Elements of them that this rank has.
        memory: (nbytes,) bytes of host memory that hold all pieces, one behind the other; None: the
            pieces lie where the run has them, and its next step changes them.
    """

    meta: Meta
    datasets: dict[str, Dataset]
    pieces: list[ArrayPiece] = field(default_factory=list)
    memory: NDArray[np.uint8] | None = None

    @classmethod
    def allocate(
        cls, meta: Meta, datasets: dict[str, Dataset], ranges: Iterable[Range]
    ) -> Snapshot:
        """A snapshot with room for pieces.

        Args:
            meta: See `Snapshot`, as the next.
        """
        contents = _lay_out(meta, datasets, ranges)
        return cls.unpack(contents, np.empty(contents.nbytes, np.uint8))

    @classmethod
    def unpack(cls, contents: Contents, memory: NDArray[np.uint8]) -> Snapshot:
        """The snapshot that has these contents in this memory."""
        pieces = []
        for place in contents.places:
            dtype = np.dtype(contents.datasets[place.dataset].dtype)
            stop = place.offset + (place.stop - place.start) * dtype.itemsize
            values = memory[place.offset : stop].view(dtype)
            pieces.append(ArrayPiece(place.dataset, place.start, values))
        return cls(contents.meta, contents.datasets, pieces, memory)

    def copy(self, to_host: Callable[[Array], NDArray[Any]] = np.asarray) -> Snapshot:
        """A copy in one block of host memory, which no further step changes.

        Args:
            to_host: Gives the values of a piece in host memory.
        """
        made = self.allocate(self.meta, self.datasets, self.ranges)
        for target, source in zip(made.pieces, self.pieces, strict=True):
            target.values[...] = to_host(source.values)
        return made

    @property
    def ranges(self) -> list[Range]:
        """Which elements the pieces are."""
        return [(piece.dataset, piece.start, piece.stop) for piece in self.pieces]

    def pack(self) -> tuple[Contents, NDArray[np.uint8]]:
        """What `unpack` takes."""
        if self.memory is None:
            return self.copy().pack()
        return _lay_out(self.meta, self.datasets, self.ranges), self.memory


def _lay_out(meta: Meta, datasets: dict[str, Dataset], ranges: Iterable[Range]) -> Contents:
    """Places for pieces in one block of memory, each aligned."""
    places, end = [], 0
    for name, start, stop in ranges:
        places.append(PiecePlace(name, start, stop, end))
        nbytes = (stop - start) * np.dtype(datasets[name].dtype).itemsize
        end += -(-nbytes // ALIGNMENT) * ALIGNMENT
    return Contents(meta, datasets, tuple(places), end)


def distribute_pieces(
    held: Sequence[Snapshot],
    wanted: Iterable[ArrayPiece | SlabPiece],
    context: Context,
    to_device: Any = np.asarray,
) -> None:
    """Fill arrays from the snapshots of all ranks. Collective.

    Args:
        held: What this rank has: of all ranks together they cover what is wanted.
        wanted: Arrays of this rank to fill, on the host or on a device.
        to_device: Brings a host array to a device.

    Raises:
        CheckpointError: Something is missing; on all ranks.
    """
    pieces = [piece for one in held for piece in one.pieces]
    ranges = [found for one in held for found in one.ranges]
    targets: dict[str, list[ArrayPiece | SlabPiece]] = {}
    missing = 0
    for target in wanted:
        targets.setdefault(target.dataset, []).append(target)
        missing += int(target.values.size)
    dtypes = {name: one.dtype for snapshot in held for name, one in snapshot.datasets.items()}
    for every in context.allgather_object(dtypes, dict[str, str]):
        dtypes |= every
    for root, theirs in enumerate(context.allgather_object(ranges, list[Range])):
        for index, found in enumerate(theirs):
            source = pieces[index].values if root == context.rank else None
            for piece in _broadcast(found, np.dtype(dtypes[found[0]]), source, root, context):
                for target in targets.get(piece.dataset, ()):
                    missing -= target.take(piece, to_device)
    error = None
    if missing:
        error = CheckpointError(
            f"{missing} elements are in no rank's memory",
            remedy="resume from the last checkpoint in a file, with --resume",
        )
    context.raise_on_all(error, "restoring from memory")


def _broadcast(
    wanted: Range, dtype: np.dtype[Any], source: NDArray[Any] | None, root: int, context: Context
) -> Iterator[ArrayPiece]:
    """A piece of rank `root` on every rank, one window after the other."""
    name, first, last = wanted
    for start, stop in segments((first, last), WINDOW // dtype.itemsize):
        if source is None:
            window = np.empty(stop - start, dtype)
        else:
            window = source[start - first : stop - first]
        if context.size > 1:
            context.comm.Bcast(window.view(np.uint8), root=root)
        yield ArrayPiece(name, start, window)
