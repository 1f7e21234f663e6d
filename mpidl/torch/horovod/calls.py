"""Validates the arguments of Horovod's collectives, and submits the calls to the negotiator."""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any

import torch

from mpidl.collectives.buffers import mark_overwritten
from mpidl.comm.transport import follow
from mpidl.distributed import Handle, ProcessGroup
from mpidl.distributed.groups import resolve_group
from mpidl.distributed.negotiation import Call, CallRequest, negotiator_of, synchronize_ranks
from mpidl.torch.backend.tensors import ELEMENTS, ProcessGroupError, check_dense, is_integral
from mpidl.torch.horovod.errors import (
    InvalidArgumentError,
    UnsupportedCallError,
    with_horovod_errors,
)
from mpidl.torch.horovod.runners import (
    ALLGATHER,
    ALLREDUCE,
    ALLTOALL,
    BROADCAST,
    REDUCESCATTER,
    Adasum,
    Average,
    Max,
    Min,
    Operands,
    Product,
    Sum,
    scale_,
)
from mpidl.torch.ranks import ProcessSet, group_of

Factors = tuple[float, float]  # prescale_factor and postscale_factor
_REDUCIBLE = ELEMENTS.keys() - {torch.bool, torch.complex32}


class Later(Handle):
    """A handle for an asynchronous collective that post-processes the result in `wait`.

    Args:
        call: The submitted call.
        finish: Maps the list of results, one for each tensor, to the result of `wait`.
    """

    __slots__ = ("_call", "_finish", "_streams")

    def __init__(self, call: Call, finish: Callable[[list[Any]], Any]) -> None:
        self._call, self._finish = call, finish
        self._streams = list(call.payload.streams.values())
        call.start()

    def done(self) -> bool:
        return self._call.done()

    @with_horovod_errors
    def wait(self) -> Any:
        results = self._call.wait()
        for stream in self._streams:  # another stream may be current by now
            follow(stream.record())
        return self._finish(results)


@contextmanager
def _validating(kind: str, name: str | None, group: ProcessGroup) -> Iterator[None]:
    """Return a context that makes the other ranks fail too on an InvalidArgumentError."""
    try:
        yield
    except InvalidArgumentError as error:
        with suppress(KeyError):  # the name is in use
            negotiator_of(group).submit(CallRequest(kind, problem=error.what), name=name).start()
        raise


def _detached(kind: str, tensors: Sequence[Any], *, in_place: bool = False) -> list[Any]:
    for tensor in tensors:
        try:
            check_dense(tensor, kind)
        except ProcessGroupError as error:
            raise InvalidArgumentError(error.what, remedy=error.remedy) from None
        except AttributeError:
            raise InvalidArgumentError(
                f"{kind} requires a tensor, got {type(tensor).__name__}",
                remedy="convert it with torch.as_tensor",
            ) from None
    if len({tensor.device.type for tensor in tensors}) > 1:
        raise InvalidArgumentError(
            f"the tensors of a grouped {kind} must be on one type of device",
            remedy="make one call for each type of device",
        )
    for tensor in tensors if in_place else ():
        mark_overwritten(tensor)
    return [tensor.detach() for tensor in tensors]


def _submit(
    kind: str, operands: Operands, name: str | None, group: ProcessGroup, **arguments: Any
) -> Call:
    """Submit a collective, with the shapes, dtypes and device that all ranks must agree on.

    For all-gather and all-to-all, the length of the first axis may differ between ranks.
    """
    negotiator, tensors = negotiator_of(group), operands.tensors
    rows = ["any"] if kind in (ALLGATHER, ALLTOALL) else []
    arguments["shapes"] = [[*rows, *tensor.shape[len(rows) :]] for tensor in tensors]
    arguments["dtypes"] = [str(tensor.dtype).removeprefix("torch.") for tensor in tensors]
    is_mixed = negotiator.group.mixed or not tensors
    arguments["device"] = "mixed" if is_mixed else tensors[0].device.type
    try:
        request = CallRequest(kind, arguments, kind == ALLREDUCE)
        request.is_on_gpu = bool(operands.streams) and not is_mixed
        return negotiator.submit(request, operands, name)
    except KeyError:
        raise InvalidArgumentError(
            f"the name {name!r} is already in use by a {kind} that has not completed",
            remedy="give each tensor its own name, or omit the name",
        ) from None


def _check_reduction(kind: str, tensors: list[Any], op: Any, ranks: int) -> None:
    allowed = [Average, Sum, Min, Max, Product, *[Adasum] * (kind == ALLREDUCE)]
    if op not in allowed:
        raise InvalidArgumentError(
            f"{kind} does not support op={op!r}", remedy=f"choose one of {allowed}"
        )
    if op == Adasum and ranks & (ranks - 1):
        raise UnsupportedCallError(
            f"Adasum requires a number of ranks that is a power of two, got {ranks} ranks",
            remedy="use 2, 4, 8, ... ranks, or op=Average",
        )
    for tensor in tensors:
        if tensor.dtype not in _REDUCIBLE or (tensor.is_complex() and op not in (Average, Sum)):
            raise InvalidArgumentError(
                f"{kind} ({op}) does not support {tensor.dtype}",
                remedy="convert the tensor to float32 or int32",
            )
        if kind == REDUCESCATTER:
            _check_rows(kind, tensor)


def _check_rows(kind: str, tensor: Any) -> None:
    if not tensor.dim():
        raise InvalidArgumentError(
            f"{kind} cannot split a scalar", remedy="pass a tensor with at least one axis"
        )


def _dense_copy(tensor: Any) -> Any:
    return tensor.clone(memory_format=torch.contiguous_format)


@with_horovod_errors
def submit_reduction(
    kind: str,
    tensors: Sequence[Any],
    name: str | None,
    op: str,
    factors: Factors,
    process_set: ProcessSet | None,
    *,
    in_place: bool = False,
) -> Call:
    """Submit an all-reduce or a reduce-scatter, whose result is a list of tensors."""
    group = resolve_group(group_of(process_set))
    with _validating(kind, name, group):
        tensors = _detached(kind, tensors, in_place=in_place)
        _check_reduction(kind, tensors, op, group.size)
    before, after = map(float, factors)
    if not in_place and (kind == ALLREDUCE or before != 1):
        tensors = [_dense_copy(tensor) for tensor in tensors]
    operands = Operands([scale_(tensor, before) for tensor in tensors])
    return _submit(
        kind, operands, name, group, op=op, prescale_factor=before, postscale_factor=after
    )


@with_horovod_errors
def submit_allgather(
    tensors: Sequence[Any], name: str | None = None, process_set: ProcessSet | None = None
) -> Call:
    """Submit an all-gather.

    Its result has one pair per input: the gathered tensor, and the row at which this rank's part
    starts.
    """
    group = resolve_group(group_of(process_set))
    with _validating(ALLGATHER, name, group):
        tensors = _detached(ALLGATHER, tensors)
    return _submit(ALLGATHER, Operands([torch.atleast_1d(t) for t in tensors]), name, group)


@with_horovod_errors
def submit_broadcast(
    tensor: Any,
    root_rank: int,
    name: str | None,
    process_set: ProcessSet | None,
    *,
    in_place: bool = False,
) -> Call:
    """Submit a broadcast, whose result is a list of one tensor."""
    group = resolve_group(group_of(process_set))
    with _validating(BROADCAST, name, group):
        [tensor] = _detached(BROADCAST, [tensor], in_place=in_place)
        root = _root_within(group, root_rank)
    operands = Operands([tensor if in_place else _dense_copy(tensor)])
    operands.root = root
    return _submit(BROADCAST, operands, name, group, root_rank=group.ranks[root])


def _root_within(group: ProcessGroup, root_rank: Any) -> int:
    with suppress(TypeError, ValueError):
        return group.ranks.index(operator.index(root_rank))
    raise InvalidArgumentError(
        f"root_rank must be one of the {group.size} participating ranks, got {root_rank!r}",
        remedy=f"pass the root's hvd.rank(), such as {group.ranks[0]}, also in a process set",
    )


def agree_on_root(kind: str, root_rank: int, group: ProcessGroup) -> int:
    """Check that all ranks passed the same `root_rank`, and return its rank within `group`."""
    with _validating(kind, None, group):
        root = _root_within(group, root_rank)
    synchronize_ranks(group, CallRequest(kind, {"root_rank": group.ranks[root]}))
    return root


@with_horovod_errors
def submit_alltoall(
    tensor: Any, splits: Any = None, name: str | None = None, process_set: ProcessSet | None = None
) -> Call:
    """Submit an all-to-all. Its result is `[(received rows, row count from each rank)]`."""
    group = resolve_group(group_of(process_set))
    with _validating(ALLTOALL, name, group):
        operands = Operands(_detached(ALLTOALL, [tensor]))
        _check_rows(ALLTOALL, tensor)
        operands.splits = _row_counts(len(tensor), splits, group.size)
    return _submit(ALLTOALL, operands, name, group)


def _row_counts(rows: int, splits: Any, ranks: int) -> list[int]:
    given = torch.as_tensor([] if splits is None else splits)
    if not given.numel():
        if rows % ranks:
            raise InvalidArgumentError(
                f"alltoall cannot divide {rows} rows among {ranks} ranks", remedy="pass splits"
            )
        return [rows // ranks] * ranks
    counts: list[int] = given.tolist()
    if given.shape != (ranks,) or not is_integral(given) or min(counts) < 0 or sum(counts) > rows:
        raise InvalidArgumentError(
            f"splits must be {ranks} non-negative integers whose sum is at most {rows}, "
            f"got {counts}",
            remedy="give a number of rows for each rank",
        )
    return counts
