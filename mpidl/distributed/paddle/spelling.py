"""Recognizes the calls of `mpidl.distributed` that have Paddle's arguments; `calls` runs them.

A call that is valid with mpidl's arguments keeps mpidl's meaning, unless its rank is ambiguous.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Mapping, Sequence
from functools import wraps
from typing import ParamSpec, TypeVar, cast

from mpidl.distributed import groups, objects, operations
from mpidl.distributed.paddle import has_bool_dtype, is_paddle_object
from mpidl.errors import CollectiveError

_Arguments = ParamSpec("_Arguments")
_Result = TypeVar("_Result")

KEYWORDS = frozenset(
    {"backend", "dst", "gather_list", "in_tensor_list", "obj", "object_list", "out_tensor_list"}
    | {"ranks", "src", "sync_op", "tensor", "tensor_list"}
)
REDUCE_IN_PLACE = ("all_reduce", "reduce")
TAKE_LISTS = ("gather", "reduce_scatter", "scatter")  # as their second argument in Paddle
# Names of `paddle.distributed` that mpidl lacks, with what to use instead
REPLACEMENTS = {
    "alltoall_single": "dist.alltoall(out_tensor, in_tensor), with equal parts",
    "batch_isend_irecv": "dist.send and dist.recv with sync_op=False",
    "destroy_process_group": "dist.shutdown() or group.free()",
    "fleet": "from mpidl import fleet",
    "get_group": "the result of dist.new_group, or None for all ranks",
    "irecv": "dist.recv(tensor, src=..., sync_op=False)",
    "isend": "dist.send(tensor, dst=..., sync_op=False)",
    "launch": "mpirun -n N python script.py",
    "P2POp": "dist.send and dist.recv with sync_op=False",
    "recv_object_list": "dist.broadcast_object_list in a group of the two ranks",
    "scatter_object_list": "dist.broadcast_object(objects, src)[dist.get_rank()]",
    "send_object_list": "dist.broadcast_object_list in a group of the two ranks",
    "spawn": "mpirun to start the processes, and call your function directly",
    "stream": "the function of the same name in dist, without use_calc_stream",
    "wait": "the method wait() of the task that a call with sync_op=False returns",
}


class _PaddleReduction(str):
    """The name of a reduction, whose type shows that the call was written for Paddle."""


class ReduceOp:
    """The reductions under Paddle's names: `SUM`, `MAX`, `MIN`, `PROD` and `AVG`."""

    SUM = _PaddleReduction("sum")
    MAX = _PaddleReduction("max")
    MIN = _PaddleReduction("min")
    PROD = _PaddleReduction("product")
    AVG = _PaddleReduction("mean")


def with_paddle_arguments(
    function: Callable[_Arguments, _Result],
) -> Callable[_Arguments, _Result]:
    """Make a function also accept the arguments of Paddle's function of the same name."""
    name = function.__name__
    parameters = inspect.signature(function).parameters
    positional = [key for key, each in parameters.items() if each.kind is not each.KEYWORD_ONLY]
    own_keywords = parameters.keys() - {"group", "op"}
    op_index = [*positional, "op"].index("op")

    def is_paddles(args: Sequence[object], options: Mapping[str, object]) -> bool:
        if len(args) > len(positional) or not KEYWORDS.isdisjoint(options):
            return True
        if not args or not own_keywords.isdisjoint(options):
            return False
        if name in TAKE_LISTS and len(args) > 1 and _is_list_or_tensor(args[1]):
            return True
        op = args[op_index] if op_index < len(args) else options.get("op")
        if isinstance(op, _PaddleReduction):
            return True
        if "paddle" not in sys.modules or not is_paddle_object(args[0]):
            return False
        if name in TAKE_LISTS and len(args) > 1 and args[1] is None:
            return True
        group = options.get("group")
        if type(op) is int or getattr(group, "rank", 0) < 0:  # Paddle skips nonmembers
            return True
        members = getattr(group, "ranks", ())
        if len(args) > 1 and args[1] in members and members.index(args[1]) != args[1]:
            raise CollectiveError(
                f"{name}: the positional rank {args[1]} is ambiguous, because mpidl counts it "
                "within the group, and Paddle takes it as a global rank",
                remedy="write src= or dst= for a global rank, or root=, source= or dest= for "
                "a rank of the group",
            )
        return False

    @wraps(function)
    def call(*args: _Arguments.args, **options: _Arguments.kwargs) -> _Result:
        if not ((options or len(args) > 1 or not positional) and is_paddles(args, options)):
            try:
                return function(*args, **options)
            except CollectiveError:
                # Only Paddle reduces booleans. mpidl rejects them before it communicates.
                is_plain = args and name in REDUCE_IN_PLACE and own_keywords.isdisjoint(options)
                if not (is_plain and is_paddle_object(args[0]) and has_bool_dtype(args[0])):
                    raise
        from mpidl.distributed.paddle import calls

        return cast("_Result", calls.call_as_paddle(name, args, options))

    return call


def _is_list_or_tensor(value: object) -> bool:
    return isinstance(value, list | tuple) or bool(getattr(value, "shape", ()))


def explain_missing(module: str, name: str, replacements: Mapping[str, str]) -> AttributeError:
    """Return the error for an unknown name, with its replacement if only Paddle has that name."""
    if name in replacements:
        return AttributeError(f"{module} has no {name}: use {replacements[name]}")
    return AttributeError(f"module {module!r} has no attribute {name!r}")


# The public functions, which accept both kinds of arguments
all_gather = with_paddle_arguments(operations.all_gather)
all_reduce = with_paddle_arguments(operations.all_reduce)
alltoall = with_paddle_arguments(operations.alltoall)
barrier = with_paddle_arguments(operations.barrier)
broadcast = with_paddle_arguments(operations.broadcast)
gather = with_paddle_arguments(operations.gather)
recv = with_paddle_arguments(operations.recv)
reduce = with_paddle_arguments(operations.reduce)
reduce_scatter = with_paddle_arguments(operations.reduce_scatter)
scatter = with_paddle_arguments(operations.scatter)
send = with_paddle_arguments(operations.send)
all_gather_object = with_paddle_arguments(objects.all_gather_object)
new_group = with_paddle_arguments(groups.new_group)
