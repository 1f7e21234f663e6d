"""Assigns GPUs to ranks and selects the compute backend consistently across a job."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from typing import Any

from mpidl.backend import Ops
from mpidl.backend.select import (
    ChosenBackend,
    backend_name,
    build_ops,
    choose,
    count_gpus,
    find_training_error,
    join,
    name_rank,
    settle,
)
from mpidl.base.accelerator.gpus import current_gpu, hardware_id
from mpidl.base.accelerator.process import this_process
from mpidl.base.log import logger
from mpidl.comm.context import Context
from mpidl.errors import BackendError

_notice_once, _warn_once = cache(logger.notice), cache(logger.warning)


def create_ops_together(
    name: str,
    context: Context,
    *,
    tf32: bool = False,
    pytorch: bool | None = None,
    will_train: bool = False,
) -> Ops:
    """Create this rank's compute backend. Collective.

    All GPUs of the job enable the same set of optional fast kernels.

    Args:
        name: A value of `backend.name`.
        tf32: Whether GPU matmuls may use TF32.
        pytorch: Whether the model is computed by PyTorch. If None, `name` decides.
        will_train: Whether allocated GPUs that are unusable are an error now, and not only in the
            first training pass.

    Raises:
        BackendError: On all ranks, if a GPU was requested and a rank cannot use one.
    """
    pytorch = name.startswith("torch") if pytorch is None else pytorch
    gpu = take_gpu(name, context, pytorch=pytorch)
    with context.fail_together("looking for GPUs"):
        local = choose(name, gpu, pytorch=pytorch)
    choices = context.allgather_object(local, ChosenBackend)
    backend = _agree(name, context, gpu, choices, will_train=will_train)
    ops = build_ops(backend, gpu, context.threads, tf32=tf32)
    ops._training_error = find_training_error(choices)
    this_process.record_backend(name, backend)
    return ops


def announce_gpus(ops: Ops, context: Context) -> None:
    """Print the GPUs of ranks that exchange no gradients, and warn if they share any. Collective.

    Each message appears once in a process.
    """
    device: Any = getattr(ops, "device", None)
    place = hardware_id(device) if ops.name == "torch" and ops.memory else ""
    local = ops.describe() if ops.memory else "", place and f"{context.node} {place}"
    every = context.allgather_object(local, tuple[str, str])
    gpus, places = ([text for text in column if text] for column in zip(*every, strict=True))
    if gpus and context.is_root:
        more = f", and on the GPUs of {len(gpus) - 1} more rank(s)" if len(gpus) > 1 else ""
        _notice_once(f"computing with {gpus[0]}{more}")
        if len(set(places)) < len(places):
            _warn_once(
                f"{len(places)} ranks share {len(set(places))} GPU(s)\n"
                "  what to do: start one rank per GPU, or request more GPUs"
            )


def take_gpu(name: str, context: Context, *, pytorch: bool = False) -> int:
    """Assign GPUs to all ranks and return the index of this rank's GPU. Collective."""
    gpu_count = 0 if backend_name(name) in ("numpy", "torch-cpu") else count_gpus(pytorch=pytorch)
    # GPU 0 is current in any program that has used a GPU without selecting one.
    if pytorch and (selected := current_gpu()) is not None and selected.index:
        this_process.gpu = selected.index
    uses_cupy = gpu_count > 0 and not pytorch
    selects = uses_cupy and this_process.has_selected_gpu()
    preferred = context._node_index if this_process.gpu is None else this_process.gpu
    if uses_cupy:
        preferred = context.gpu
    request = context.node, preferred % max(1, gpu_count), gpu_count
    requests = context.allgather_object((request, selects), tuple[tuple[int, int, int], bool])
    on_node = [(gpu, chose) for (node, gpu, _), chose in requests if node == context.node]
    if uses_cupy and any(chose for _, chose in on_node):
        this_process.selects_gpus = True
        assigned = context.gpu
        used = [gpu if chose else 0 for gpu, chose in on_node]
        if len(set(used)) < min(len(used), gpu_count) and context.local_rank == 0:
            _warn_once(
                f"the ranks of this node keep the GPUs {used} that CuPy has selected, although it "
                f"has {gpu_count}\n  what to do: unless they should share GPUs, select one for "
                "each rank, or only within `with cupy.cuda.Device(...)`"
            )
    else:
        assigned = divide_gpus([wish for wish, _ in requests])[context.rank]
    if gpu_count:
        this_process.gpu = assigned
    return assigned


def divide_gpus(wanted: Sequence[tuple[int, int, int]]) -> list[int]:
    """Assign a GPU to each rank, so that ranks share GPUs only if there are too few.

    Args:
        wanted: For each rank: its node, its preferred GPU and the number of GPUs it sees.

    Returns:
        The GPU index of each rank. If several ranks prefer one GPU, the lowest rank gets it, and
        the others get the lowest GPUs that no rank prefers.
    """
    taken = {(node, gpu) for node, gpu, _ in wanted}
    given: list[int] = []
    claimed: set[tuple[int, int]] = set()
    for node, gpu, seen in wanted:
        if (node, gpu) not in claimed:
            claimed.add((node, gpu))
        else:
            free = (each for each in range(seen) if (node, each) not in taken)
            gpu = next(free, gpu)
            taken.add((node, gpu))
        given.append(gpu)
    return given


def _agree(
    name: str, context: Context, gpu: int, choices: Sequence[ChosenBackend], *, will_train: bool
) -> str:
    """Return this rank's backend, given the choices of all ranks. Collective.

    Args:
        gpu: Index of the GPU that this process would use.
    """
    local, joined = choices[context.rank], join(choices)
    if will_train and backend_name(name) == "auto" and (error := find_training_error(choices)):
        raise BackendError(error.what, remedy=error.remedy, agreed=True)
    with context.fail_together("choosing a backend"):
        settle(name, joined, speaks=context.is_root)
    # If no rank has a GPU, rank 0's report stands for all.
    if local.is_lost and joined.backend != "numpy" and not context.is_root:
        settle(name, name_rank(local), speaks=True)
    if local.backend == "cupy":
        _take(joined, gpu)
    return local.backend


def _take(joined: ChosenBackend, gpu: int) -> None:
    from mpidl.backend.cuda.checks.fast_paths import disable_fast_paths

    disable_fast_paths(gpu, joined.unused)
