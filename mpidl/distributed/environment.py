"""Initialization under PaddlePaddle's name."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mpidl.compat import differences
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
    if is_paddle_imported() and not differences.PADDLE_RANKS.is_restored:
        from mpidl.distributed.paddle.parallel import attach_paddle

        attach_paddle(groups.world_context())
