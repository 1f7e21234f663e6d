"""Initializes the "mpidl" backend of `torch.distributed` on the ranks of an MPI job.

    import mpidl.torch

    mpidl.torch.init_process_group()  # before creating the library's trainer

`torch.distributed.init_process_group("mpidl")` also arrives here; see `mpidl_autoload`.
"""

from __future__ import annotations

import multiprocessing
import os
import sys
from contextlib import nullcontext
from datetime import timedelta
from functools import cache
from typing import Any

import torch
import torch.distributed as c10d

from mpidl import distributed as dist
from mpidl.base.environment import WATCHDOG
from mpidl.base.patches.lookup import find_name
from mpidl.base.patches.replace import INIT_PROCESS_GROUP, SHRINK_GROUP, SPLIT_GROUP
from mpidl.base.patches.store import LOOPBACK
from mpidl.comm import context as job
from mpidl.comm import mpi
from mpidl.comm.hangs import watchdog
from mpidl.distributed.groups import communicator_of_members, world
from mpidl.errors import ConfigError
from mpidl.torch import ranks
from mpidl.torch.backend.group import MessageGroup
from mpidl.torch.backend.mailbox import Mailbox
from mpidl.torch.backend.store import LazyStore, open_store
from mpidl_autoload import BACKEND, originals, register, with_group_method

register()
_stores: list[LazyStore] = []  # PyTorch does not keep the Python objects alive


def is_worker() -> bool:
    """Return whether this process is a `multiprocessing` child of a rank, and must not start MPI.

    A spawned DataLoader worker is such a child, and it runs the top level of the script again.
    """
    is_importing = getattr(multiprocessing.current_process(), "_inheriting", False)
    is_child = is_importing or multiprocessing.parent_process() is not None
    return is_child and os.environ.get("ROLE_NAME") == BACKEND


def create_group(options: Any) -> MessageGroup:
    """Create a process group. PyTorch calls this function on the group's ranks only."""
    rank, size, name = options.group_rank, options.group_size, str(options.group_id)
    for patch, parameter in ((SPLIT_GROUP, "parent_pg"), (SHRINK_GROUP, "group")):
        if not patch.is_applied and find_name(patch.path, patch.purpose):
            patch.replace_permanently(with_group_method(patch.current(), parameter))
    if is_worker():
        return MessageGroup(rank, size, name)
    members = list(options.global_ranks_in_group) or list(range(size))
    if not c10d.is_initialized() or not isinstance(c10d.group.WORLD, MessageGroup):
        _join_job(members[rank], size)
    timeout = options.timeout
    if timeout == c10d.default_pg_timeout:
        timeout = _default_timeout()
    limit = max(timeout.total_seconds(), watchdog.patience())  # the watchdog cannot see this call
    with mpi.ends_process(limit) if timeout else nullcontext():
        comm = communicator_of_members(members, name)
    group, port = MessageGroup(rank, size, name), _mailbox(world()).open_port(name, members)
    group.connect(comm, port, threads=job.init().threads_allowed)
    comm.Free()
    group.set_timeout(timeout)
    return group


def _join_job(rank: int, size: int) -> None:
    """Start MPI for an mpidl process group if there is no default group with the mpidl backend.

    The new group must then contain all ranks.
    """
    if c10d.is_initialized() and size != c10d.get_world_size():
        raise ConfigError(
            "a subgroup can use the mpidl backend only if the default group uses it",
            where="new_group",
            remedy='call init_process_group("mpidl")',
        )
    ranks.init()
    _check_placement(rank, size)


@cache
def _mailbox(everyone: dist.ProcessGroup) -> Mailbox:
    """Return the mailbox of this process. The first call is collective over all ranks."""
    return Mailbox(everyone.group().comm, threads=job.init().threads_allowed)


def _default_timeout() -> timedelta:
    """Return MPIDL_WATCHDOG if it is set, else PyTorch's default timeout."""
    default: timedelta = c10d.default_pg_timeout
    return timedelta(seconds=mpi.set_limit(None)) if WATCHDOG.value else default


def _check_placement(rank: int, size: int) -> None:
    """Raise ConfigError if `rank` or `size` differs from the MPI value; -1 means unspecified."""
    if rank not in (-1, dist.rank()) or size not in (-1, dist.size()):
        raise ConfigError(
            f"expected MPI's rank {dist.rank()} and world size {dist.size()}, got rank {rank} and "
            f"world size {size}",
            where="init_process_group",
            remedy="launch with mpirun or srun instead of torchrun, and omit rank and world_size",
        )


def initialize_by_name(
    init_method: str | None = None,
    timeout: timedelta | None = None,
    world_size: int = -1,
    rank: int = -1,
    store: Any = None,
    *_: Any,
    **__: Any,
) -> None:
    """Implement `torch.distributed.init_process_group("mpidl", ...)`. Collective."""
    if c10d.is_initialized():
        raise ValueError("the default process group of torch.distributed is already initialized")
    if is_worker():
        rank, world_size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
        store = LazyStore((LOOPBACK, 0), "this process is a worker of a rank")
    else:
        ranks.init(watchdog_seconds=None if timeout is None else timeout.total_seconds())
        _check_placement(rank, world_size)
        if c10d.is_torchelastic_launched():
            _check_placement(int(os.environ.get("RANK", -1)), int(os.environ.get("WORLD_SIZE", -1)))
        rank, world_size = dist.rank(), dist.size()
        job_store, host, port = open_store(job.init())
        store = job_store if store is None else store
        _export_variables(host, port)
    _stores[:] = [store]
    hook = sys.excepthook
    initialize = originals["init_process_group"]
    initialize(BACKEND, store=store, rank=rank, world_size=world_size, timeout=timeout)
    sys.excepthook = hook  # PyTorch's hook would buffer the message until after the job is aborted
    _apply_timeout(timeout)


def _apply_timeout(timeout: timedelta | None) -> None:
    if timeout is not None and isinstance(c10d.group.WORLD, MessageGroup):
        c10d.group.WORLD.set_timeout(timeout)


def _export_variables(host: str, port: int) -> None:
    """Set the environment variables that torchrun sets for its workers."""
    context = job.init()
    variables = {
        "RANK": dist.rank(),
        "WORLD_SIZE": dist.size(),
        "LOCAL_RANK": context.local_rank,
        "LOCAL_WORLD_SIZE": context.local_size,
        "GROUP_RANK": context.node,
        "GROUP_WORLD_SIZE": context.nodes,
        "ROLE_RANK": dist.rank(),
        "ROLE_WORLD_SIZE": dist.size(),
        "ROLE_NAME": BACKEND,
    }
    os.environ |= {name: str(value) for name, value in variables.items()}
    os.environ.setdefault("MASTER_ADDR", host)
    os.environ.setdefault("MASTER_PORT", str(port))
    if not (torch.cuda.is_available() or torch.xpu.is_available()):
        os.environ.setdefault("ACCELERATE_USE_CPU", "true")  # or each rank would train alone


def init_process_group(*args: Any, timeout: timedelta | None = None, **_: Any) -> None:
    """Initialize `torch.distributed` with the mpidl backend, whatever backend is requested.

    Collective. Trainers that look for a process group, such as those of transformers and
    Accelerate, then use this group. Later calls to this function or to
    `torch.distributed.init_process_group` only apply their `timeout`. Other arguments are ignored.

    Args:
        timeout: How long a rank waits for others before the job is aborted. Defaults to
            MPIDL_WATCHDOG if that is set, else to 30 minutes.
    """
    if timeout is None and len(args) > 2:  # PyTorch's position of the argument
        timeout = args[2]
    if c10d.is_initialized():
        _apply_timeout(timeout)
        return
    initialize_by_name(timeout=timeout)
    INIT_PROCESS_GROUP.replace_permanently(init_process_group)
