"""The backends of a job: all ranks know which of them have no GPU, and GPUs work alike."""

from __future__ import annotations

from collections.abc import Sequence

from mpidl.backend import Ops
from mpidl.backend.select import (
    ChosenBackend,
    backend_name,
    build_ops,
    choose,
    count_gpus,
    join,
    settle,
)
from mpidl.comm import launcher
from mpidl.comm.context import Context

# The GPU of this process. Ranks that go on without lost ones keep theirs, where their memory is;
# and the GPU of a lost one may be the reason for the loss.
_gpu: int | None = None


def create_ops_together(name: str, context: Context, *, tf32: bool = False) -> Ops:
    """`create_ops` for all ranks of a job, with one message, and the same ways on all GPUs.

    Collective.

    Args:
        name: "auto", "numpy" or "cupy".
        tf32: Whether matrix products on GPUs may use TF32.

    Raises:
        BackendError: "cupy" was asked for and a rank cannot have it; on all ranks together.
    """
    gpu = take_gpu(name, context)
    return build_ops(agree(name, context, gpu), gpu, context.threads, tf32=tf32)


def take_gpu(name: str, context: Context) -> int:
    """The number of the GPU that this process uses, if it uses one. Collective."""
    global _gpu
    found = 0 if backend_name(name) == "numpy" else count_gpus()
    if _gpu is None:  # the others of a node may use GPUs too: spares, or another part of the job
        whole = context.size == launcher.size()
        _gpu = context.local_rank if whole else (launcher.local_rank() or 0)
    own = context.node, _gpu % max(1, found), found
    _gpu = divide_gpus(context.allgather_object(own, tuple[int, int, int]))[context.rank]
    return _gpu


def divide_gpus(wanted: Sequence[tuple[int, int, int]]) -> list[int]:
    """Give each rank a GPU of its own, as long as there are any.

    Args:
        wanted: Node of each rank, the GPU that it wants, and how many it sees.

    Returns:
        Their GPUs: the first that wants one has it; others have the lowest that nobody wants.
    """
    taken = {(node, gpu) for node, gpu, _ in wanted}
    given: list[int] = []
    for rank, (node, gpu, seen) in enumerate(wanted):
        if any((node, gpu) == other[:2] for other in wanted[:rank]):
            free = (each for each in range(seen) if (node, each) not in taken)
            gpu = next(free, gpu)
            taken.add((node, gpu))
        given.append(gpu)
    return given


def agree(name: str, context: Context, gpu: int) -> str:
    """The backend of this rank, "numpy" or "cupy". Collective.

    Args:
        name: "auto", "numpy" or "cupy", as for `create_ops_together`.
        gpu: Number of the GPU that this process would use.

    Raises:
        BackendError: As for `create_ops_together`.
    """
    with context.fail_together("looking for GPUs"):
        own = choose(name, gpu)
    joined = join(context.allgather_object(own, ChosenBackend))
    with context.fail_together("choosing a backend"):
        settle(name, joined, speaks=context.is_root)
    if own.backend == "cupy":
        _take(joined, gpu)
    return own.backend


def _take(joined: ChosenBackend, gpu: int) -> None:
    from mpidl.backend.cuda.checks.ways import take_ways

    take_ways(gpu, joined.unused)
