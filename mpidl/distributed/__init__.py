"""Single collective calls on arrays, as Horovod, Paddle and torch.distributed name them.

See docs/reference/collectives.md.

    import numpy as np
    import mpidl.distributed as dist

    dist.init()
    x = np.full(3, dist.rank(), np.float32)
    dist.all_reduce(x, op=dist.MEAN)

Arrays are NumPy or CuPy, C-contiguous, of any shape. Every rank of a group must call the same
operations in the same order. An uncaught exception on one rank ends the job; a collective that
times out (MPIDL_WATCHDOG) also ends it, and reports the missing ranks.

Concepts and the modules that own them:

* Arguments of collectives as flat buffers: `arrays.py`.
"""

from typing import NoReturn

from mpidl.distributed.channel import Handle
from mpidl.distributed.environment import ParallelEnv as ParallelEnv
from mpidl.distributed.environment import init_parallel_env
from mpidl.distributed.groups import (
    ProcessGroup,
    init,
    is_initialized,
    local_rank,
    local_size,
    poll,
    rank,
    shutdown,
    size,
    synchronize,
)
from mpidl.distributed.joining import join
from mpidl.distributed.objects import (
    broadcast_object,
    broadcast_optimizer_state,
    broadcast_parameters,
)
from mpidl.distributed.objects import (
    broadcast_object_list as broadcast_object_list,
)
from mpidl.distributed.operations import (
    grouped_all_gather,
    grouped_all_reduce,
)
from mpidl.distributed.paddle.spelling import (
    REPLACEMENTS,
    all_gather,
    all_gather_object,
    all_reduce,
    alltoall,
    barrier,
    broadcast,
    explain_missing,
    gather,
    new_group,
    recv,
    reduce,
    reduce_scatter,
    scatter,
    send,
)
from mpidl.distributed.paddle.spelling import ReduceOp as ReduceOp

SUM, MEAN, PRODUCT, MIN, MAX = "sum", "mean", "product", "min", "max"
AVERAGE = MEAN
add_process_set = new_group
get_rank, get_world_size = rank, size  # as other frameworks call them

__all__ = [
    "AVERAGE",
    "MAX",
    "MEAN",
    "MIN",
    "PRODUCT",
    "SUM",
    "Handle",
    "ProcessGroup",
    "add_process_set",
    "all_gather",
    "all_gather_object",
    "all_reduce",
    "alltoall",
    "barrier",
    "broadcast",
    "broadcast_object",
    "broadcast_optimizer_state",
    "broadcast_parameters",
    "gather",
    "get_rank",
    "get_world_size",
    "grouped_all_gather",
    "grouped_all_reduce",
    "init",
    "init_parallel_env",
    "is_initialized",
    "join",
    "local_rank",
    "local_size",
    "new_group",
    "poll",
    "rank",
    "recv",
    "reduce",
    "reduce_scatter",
    "scatter",
    "send",
    "shutdown",
    "size",
    "synchronize",
]


def __getattr__(name: str) -> NoReturn:
    raise explain_missing(__name__, name, REPLACEMENTS)
