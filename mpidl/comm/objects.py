"""Sends small Python values between ranks as typed MessagePack.

A message is decoded into the type that the receiver specifies, and anything else is rejected, so
unlike pickle it cannot run code. Only buffer collectives are used, so these functions also work
with encrypted communicators.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, TypeVar

import msgspec
import numpy as np
from numpy.typing import NDArray

from mpidl.base.messages import MessageText, Parts, text_from_parts
from mpidl.comm import mpi
from mpidl.comm.activity import recorded
from mpidl.comm.codec import pack as pack
from mpidl.comm.codec import unpack as unpack
from mpidl.errors import (
    CollectiveError,
    MpidlError,
    Reason,
    as_unicode,
    find_errno,
    find_reason,
    with_reason,
)

if TYPE_CHECKING:
    from mpi4py import MPI as MPITypes

T = TypeVar("T")
LARGEST = 1 << 32  # bytes of a value of one rank
STEP = 1 << 30  # bytes of one message: MPI libraries count in 32 bits
GATHER_TAG = 78


def bcast(comm: MPITypes.Intracomm, value: Any, kind: type[T], root: int = 0) -> T:
    """Broadcast `value` from rank `root` and return it on every rank. Collective.

    Raises:
        CollectiveError: The value is not of type `kind`, or is larger than 4 GiB.
    """
    is_root = comm.Get_rank() == root
    packed = pack(value) if is_root else b""
    length = np.array([len(packed)], np.int64)
    with recorded(comm, "bcast", root):
        comm.Bcast(length, root=root)
        raw = (
            np.frombuffer(packed, np.uint8) if is_root else np.empty(_checked(length[0]), np.uint8)
        )
        for start in range(0, raw.size, STEP):
            comm.Bcast(raw[start : start + STEP], root=root)
    decoded: T = unpack(raw, kind)
    return decoded


def allgather(
    comm: MPITypes.Intracomm, value: Any, kind: type[T], *, limit: int = LARGEST
) -> list[T]:
    """Return the `value` of every rank, in rank order. Collective.

    Args:
        limit: Maximum encoded size of one value in bytes.

    Raises:
        CollectiveError: A value is not of type `kind`, or exceeds `limit`.
    """
    packed = pack(value)
    lengths = np.empty(comm.Get_size(), np.int64)
    with recorded(comm, "allgather"):
        comm.Allgather(np.array([len(packed)], np.int64), lengths)
        counts = [_checked(length, limit) for length in lengths]
        raw = _join(comm, np.frombuffer(packed, np.uint8), counts)
    ends = np.cumsum(counts)
    return [unpack(raw[end - count : end], kind) for end, count in zip(ends, counts, strict=True)]


def gather_to_root(comm: MPITypes.Intracomm, value: Any, kind: type[T]) -> list[T]:
    """Return every rank's `value` on rank 0, and [] on the other ranks. Collective."""
    packed = np.frombuffer(pack(value), np.uint8)
    lengths = np.empty(comm.Get_size(), np.int64)
    with recorded(comm, "gather"):  # without Gatherv, which encrypted communicators lack
        comm.Allgather(np.array([packed.size], np.int64), lengths)
        if comm.Get_rank():
            comm.Send(packed, 0, GATHER_TAG)
            return []
        parts = [np.empty(_checked(length, STEP), np.uint8) for length in lengths[1:]]
        for source, part in enumerate(parts, 1):
            comm.Recv(part, source, GATHER_TAG)
    return [unpack(part, kind) for part in (packed, *parts)]


def join_arrays(comm: MPITypes.Intracomm, arrays: dict[str, NDArray[Any]]) -> None:
    """Replace each 1-D array in `arrays` by its concatenation over all ranks. Collective.

    The result has the common dtype of the non-empty arrays, so a rank without rows has no effect.

    Args:
        arrays: Arrays by name. All ranks must have the same names in the same order.
    """
    local = {name: (array.dtype.str, array.size) for name, array in arrays.items()}
    ranks = allgather(comm, local, dict[str, tuple[str, int]])
    for name, array in arrays.items():
        parts = [rank[name] for rank in ranks]
        dtype = np.result_type(*([dtype for dtype, size in parts if size] or [parts[0][0]]))
        sizes = [size for _, size in parts]
        arrays[name] = _join(comm, array.astype(dtype, copy=False), sizes)


def _join(comm: MPITypes.Intracomm, local: NDArray[Any], sizes: list[int]) -> NDArray[Any]:
    """Concatenate the arrays of all ranks, of lengths `sizes`, with a single copy."""
    whole = np.empty(sum(sizes), local.dtype)
    join_into(comm, local, sizes, whole)
    return whole


def join_into(
    comm: MPITypes.Intracomm, local: np.ndarray, sizes: list[int], whole: np.ndarray
) -> None:
    """Fill `whole` with the 1-D arrays of all ranks, of lengths `sizes`. Collective."""
    raw, data = whole.view(np.uint8), np.ascontiguousarray(local).view(np.uint8)
    counts = [size * local.itemsize for size in sizes]
    with recorded(comm, "allgather"):
        if raw.size <= STEP:
            comm.Allgatherv(data, [raw, counts])
            return
        ends = np.cumsum(counts).tolist()
        for root, (end, count) in enumerate(zip(ends, counts, strict=True)):
            part = raw[end - count : end]
            if root == comm.Get_rank():
                part[...] = data
            for start in range(0, count, STEP):
                comm.Bcast(part[start : start + STEP], root=root)


def smallest(comm: MPITypes.Intracomm, value: int) -> int:
    """Return the minimum of `value` over all ranks. Collective."""
    result = np.array([value], np.int64)
    _reduce_in_place(comm, result, "MIN")
    return int(result[0])


def largest(comm: MPITypes.Intracomm, value: float) -> float:
    """Return the maximum of `value` over all ranks. Collective."""
    result = np.array([value], np.float64)
    _reduce_in_place(comm, result, "MAX")
    return float(result[0])


def _reduce_in_place(comm: MPITypes.Intracomm, array: NDArray[Any], operation: str) -> None:
    MPI = getattr(type(comm), "constants", None) or mpi.load()  # `GlooCommunicator` needs no MPI
    with recorded(comm, "allreduce"):
        comm.Allreduce(MPI.IN_PLACE, array, op=getattr(MPI, operation))


def _checked(length: Any, limit: int = LARGEST) -> int:
    """Return `length` as an int, or raise if it is negative or exceeds `limit`."""
    if not 0 <= length <= limit:
        raise CollectiveError(
            f"cannot send a value of {int(length)} bytes between ranks",
            remedy=f"keep values within {limit} bytes, and send arrays with mpidl.collectives",
        )
    return int(length)


# --- errors ---
class ErrorRecord(msgspec.Struct, frozen=True):
    """An MpidlError in serializable form: the name of its class, and its fields."""

    name: str
    what: str | Parts
    where: str
    remedy: str | Parts
    agreed: bool
    setting: str = ""
    file: str = ""
    column: str = ""
    option: str = ""
    rank: int | None = None
    errno: int = 0
    reason: Reason | None = None

    @classmethod
    def of(cls, error: MpidlError) -> ErrorRecord:
        """Return the record of an error."""
        return cls(
            type(error).__name__,
            _encodable(error.what),
            as_unicode(error.location),
            _encodable(error.remedy),
            error.agreed,
            setting=as_unicode(error.setting),
            file=as_unicode(error.file),
            column=as_unicode(error.column),
            option=as_unicode(error.option),
            rank=error.rank,
            errno=find_errno(error),
            reason=find_reason(error),
        )

    def error(self) -> MpidlError:
        """Rebuild the error; a class that is not known here becomes an MpidlError."""
        known = {kind.__name__: kind for kind in _family(MpidlError)}
        what, remedy = (
            text if isinstance(text, str) else text_from_parts(text)
            for text in (self.what, self.remedy)
        )
        kind = known.get(self.name, MpidlError)
        error = kind(what, where=self.where, remedy=remedy, agreed=self.agreed)
        # The constructor of a custom subclass may accept only the four arguments above.
        error.setting, error.file = self.setting, self.file
        error.column, error.option = self.column, self.option
        error._errno = self.errno
        if self.reason:
            with_reason(self.reason, error)
        return error.with_rank(self.rank)


def _encodable(text: str) -> str | Parts:
    """Convert an error message for serialization, keeping its option and setting markup.

    A message with invalid Unicode is returned as a plain string with those characters escaped.
    """
    escaped = as_unicode(text)
    return text.parts if isinstance(text, MessageText) and escaped == text else escaped


def _family(kind: type[MpidlError]) -> list[type[MpidlError]]:
    return [kind, *(subclass for child in kind.__subclasses__() for subclass in _family(child))]
