"""Initialization and rank numbers under PaddlePaddle's names."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mpidl.comm import context as ranks
from mpidl.distributed import groups
from mpidl.distributed.paddle import is_paddle_imported

if TYPE_CHECKING:
    from mpi4py import MPI as MPITypes


def init_parallel_env(
    comm: MPITypes.Comm | None = None,
    *,
    watchdog_seconds: float | None = None,
    joinable: bool = False,
) -> None:
    """Call `init`. If Paddle is imported, its samplers and `DataParallel` then use these ranks."""
    groups.init(comm, watchdog_seconds=watchdog_seconds, joinable=joinable)
    if is_paddle_imported():
        from mpidl.distributed.paddle.parallel import attach_paddle

        attach_paddle(groups.world_context())


class ParallelEnv:
    """This process's place in the job, as in Paddle. Before `init`, creating it is collective.

    Attributes:
        rank: The global rank.
        world_size: The number of ranks.
        device_id: The index of this rank among the ranks of its node.
        local_rank: Paddle's older name of `rank`, which is global too.
        nranks: Paddle's older name of `world_size`.
        dev_id: Paddle's older name of `device_id`.
    """

    def __init__(self) -> None:
        context = groups.world_context() if groups.is_initialized() else ranks.init()
        self.rank = self.local_rank = context.rank
        self.world_size = self.nranks = context.size
        self.device_id = self.dev_id = context.local_rank
