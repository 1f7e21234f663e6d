"""Validates the arguments of collectives, and detects mismatched calls and overflows."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, NoReturn

import numpy as np

from mpidl.collectives.reduction import (
    FLOAT16,
    MEAN,
    MPI_OPERATIONS,
    NUMBERS,
    OP_CODES,
    call_hash,
    is_half,
)
from mpidl.collectives.shared import disagreement
from mpidl.comm import mpi, objects
from mpidl.comm.transport import array_module
from mpidl.errors import CollectiveError, SecurityError, nearest

if TYPE_CHECKING:
    from mpidl.base.registry import Registry
    from mpidl.collectives.group import Group

FIRST_TAG, TAGS = 128, 30_011  # message tags of collectives
LEAST_TAG_UB = 32_767  # what every MPI library allows


def array(value: Any, what: str, name: str, *, writable: bool = True) -> None:
    """Raise CollectiveError unless `value` is a contiguous array that MPI can send without a copy.

    Args:
        writable: Whether the array must also be writable.
    """
    if (
        type(value) is np.ndarray
        and value.flags.carray
        and value.dtype.num in NUMBERS
        and value.dtype.isnative
    ):
        return  # fast path for the common case
    if not hasattr(value, "dtype") or not hasattr(value, "flags") or isinstance(value, np.generic):
        raise CollectiveError(
            f"{what} needs an array, got {type(value).__name__}",
            where=name,
            remedy="the call works in place, so keep the array: x = numpy.array(value); pass x, "
            "and then read the result from x",
        )
    if value.dtype.num not in NUMBERS and value.dtype.char not in "FD":
        raise CollectiveError(
            f"{what} cannot send dtype {value.dtype}",
            where=name,
            remedy="send a contiguous copy of each field by itself"
            if value.dtype.names
            else "convert to a float or integer of 8 to 64 bits",
        )
    if not value.dtype.isnative:
        raise CollectiveError(
            f"{what} cannot send dtype {value.dtype.str}: its byte order is not native",
            where=name,
            remedy="convert first: array.astype(array.dtype.newbyteorder('='))",
        )
    if not value.flags.c_contiguous:
        raise CollectiveError(
            f"{what} needs a contiguous array, but the array of shape {value.shape} is not "
            "contiguous",
            where=name,
            remedy="work on a copy, and write it back: copy = numpy.ascontiguousarray(x); ...; "
            "x[...] = copy",
        )
    if writable and not getattr(value.flags, "writeable", True):
        refuse_read_only(what, name)


def refuse_read_only(what: str, name: str) -> NoReturn:
    """Raise the error for a read-only array in an in-place operation."""
    raise CollectiveError(
        f"{what} works in place, and this array is read-only",
        where=name,
        remedy=f"work on a copy, and use that: copy = numpy.array(x); {what}(copy)",
    )


def flatten(value: Any, what: str, name: str, *, writable: bool = True) -> Any:
    """Return a 1-D view of `value`; raise CollectiveError unless MPI can send it without a copy."""
    array(value, what, name, writable=writable)
    if value.ndim == 1:
        return value
    if isinstance(value, np.matrix):  # it would stay two-dimensional
        value = np.asarray(value)
    return value.reshape(-1)


def name_operation(op: Any) -> Any:
    """Return mpidl's name for one of mpi4py's reductions, and any other value unchanged."""
    if type(op) is str:
        return op
    MPI = mpi.load()
    for name, constant in MPI_OPERATIONS.items():
        if isinstance(op, MPI.Op) and op == getattr(MPI, constant):
            return name
    return op


def operation(op: str, dtype: Any, name: str) -> None:
    """Raise CollectiveError if `op` is unknown or is not defined for `dtype`."""
    if not isinstance(op, str) or op not in OP_CODES:
        raise CollectiveError(
            f"unknown operation {op!r}", where=name, remedy=f"choose one of {[*OP_CODES]}"
        )
    if dtype.kind == "c" and op not in ("sum", MEAN):
        raise CollectiveError(
            f"{op!r} is not supported for complex numbers", where=name, remedy="use sum or mean"
        )


def known(algorithm: str, registry: Registry[Any], where: str) -> None:
    """Raise CollectiveError unless `registry` has `algorithm`."""
    if algorithm not in registry:
        raise CollectiveError(
            f"unknown {registry.kind} {algorithm!r}",
            where=where,
            remedy=nearest(str(algorithm), registry),
        )


def encryptable(algorithm: str, group: Group) -> None:
    """Raise SecurityError if the native all-reduce is requested in an encrypted group."""
    if algorithm == "native" and group.protected:
        raise SecurityError(
            "MPI's own all-reduce cannot be encrypted",
            where="algorithm = native",
            setting="sync.algorithm",
            remedy='set sync.algorithm = "auto" or another one, or security.channel = "off"',
        )


def peer(rank: int, group: Group, what: str) -> None:
    """Raise CollectiveError unless `rank` is a rank of the group."""
    if not isinstance(rank, int | np.integer) or not 0 <= rank < group.size:
        raise CollectiveError(
            f"{what}: invalid rank {rank!r} in a group of {group.size}",
            remedy=f"choose 0 to {group.size - 1}",
        )


def wire_tag(tag: int, what: str) -> int:
    """Map a user's tag to an MPI tag outside the range reserved for collectives.

    Raises:
        CollectiveError: The tag is out of range.
    """
    MPI = mpi.initialize()
    most = (MPI.COMM_WORLD.Get_attr(MPI.TAG_UB) or LEAST_TAG_UB) - TAGS
    if not isinstance(tag, int | np.integer) or not 0 <= tag <= most:
        raise CollectiveError(
            f"{what}: invalid tag {tag!r}", remedy=f"choose an integer from 0 to {most}"
        )
    return int(tag) if tag < FIRST_TAG else int(tag) + TAGS


def agreement(group: Group, value: Any = None) -> None:
    """Check that all ranks make the same collective call; if not, raise on every rank.

    Compares the collective, reduction, root and buffer name, and the length and dtype of `value`.
    Takes about a microsecond on a single node, and a small native all-reduce otherwise.
    """
    number = 0 if value is None else value.size * 16 + NUMBERS.get(value.dtype.num, 15)
    if group.fast is not None:
        group.fast.compare(number)
        return
    mark, both = call_hash(group.call), group.guard_buffer
    # The maxima of x and -x give the maximum and minimum in one all-reduce.
    both[:] = number, -number, mark, -mark
    group.comm.Allreduce(mpi.load().IN_PLACE, both, op=mpi.load().MAX)
    if both[0] != -both[1] or both[2] != -both[3]:
        raise disagreement(
            range(group.size), objects.allgather(group.comm, str(group.call or ""), str)
        )


def mean(value: Any, group: Group, name: str, add: Callable[[Any], None], count: int) -> None:
    """Replace an array by its mean over ranks.

    fp16 and bf16 are summed and divided in float32, then rounded once. Integers are rounded down.

    Args:
        value: (n,) array, changed in place.
        add: Function that sums an array over the ranks, in place.
        count: Number that the sum is divided by.

    Raises:
        CollectiveError: On every rank, if the sum of integers does not fit their dtype.
    """
    if is_half(value.dtype):
        wide = value.astype(np.float32)
        add(wide)
        wide /= count
        with np.errstate(over="ignore"):
            value[...] = wide.astype(value.dtype)
        return
    if value.dtype.kind in "iu" and value.size:
        _refuse_overflow(value, group, name)
    add(value)
    xp = array_module(value)
    if value.dtype.kind in "iu":
        xp.floor_divide(value, count, out=value, casting="unsafe")
    else:
        real = value.view(value.real.dtype)  # of complex numbers both parts, as in shared memory
        xp.divide(real, count, out=real)


def _refuse_overflow(value: Any, group: Group, name: str) -> None:
    if group.guard != "off":
        # compare first: ranks with a different reduction would not join the all-gather below
        agreement(group, value)
    peak = max(abs(int(value.max())), abs(int(value.min())))
    peaks = objects.allgather(group.comm, peak, int)
    if sum(peaks) > np.iinfo(value.dtype).max:
        rank = int(np.argmax(np.array(peaks, object)))
        raise CollectiveError(
            f"the mean of {value.dtype} values over {group.size} ranks could overflow: "
            f"rank {rank} holds {peaks[rank]}",
            where=name,
            remedy="convert to int64 or float64 first",
            agreed=True,
        )


@contextmanager
def overflow(
    value: Any, op: str, group: Group, name: str, *, everywhere: bool = True
) -> Iterator[None]:
    """Return a context that raises on exit if a float16 reduction of `value` has overflowed.

    Args:
        everywhere: Whether all ranks hold the same result. If False, the ranks communicate to find
            out whether any result overflowed.
    """
    if value.dtype != FLOAT16 or op in ("min", "max") or not group.checks_overflow:
        yield
        return
    peak = float(np.abs(value).max()) if value.size else 0.0
    yield
    refuse_overflowed(value, peak, op, group, name, everywhere=everywhere)


def refuse_overflowed(
    value: Any, peak: float, op: str, group: Group, name: str, *, everywhere: bool = True
) -> None:
    """Raise if a float16 result is not finite although all inputs were finite.

    Args:
        value: The (n,) result.
        peak: The largest magnitude of this rank's input.
        op: Reduction, one of `OPERATIONS`.
        everywhere: Whether all ranks hold the same result. If False, the ranks communicate to find
            out whether any result overflowed.

    Raises:
        CollectiveError: On every rank.
    """
    broken = ~np.isfinite(value)
    overflowed = bool(broken.any())
    if not (overflowed if everywhere else objects.largest(group.comm, overflowed)):
        return
    peaks = objects.allgather(group.comm, peak, float)
    if np.isfinite(peaks).all():
        at = f" at element {int(broken.view(np.uint8).argmax())}" if overflowed else ""
        raise CollectiveError(
            f"float16 overflow: the {op} over {group.size} ranks exceeds 65504{at}; "
            f"rank {int(np.argmax(peaks))} had the largest value, {max(peaks):g}",
            where=name,
            remedy="use op='mean', bfloat16 or float32, or scale the values down first",
            agreed=True,
        )
