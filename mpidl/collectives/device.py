"""NCCL collectives on GPU arrays, and the choice of how a process group sends GPU arrays.

CuPy arrays use CuPy's NCCL. `TensorArray`s use PyTorch's process group for their device, for which
"NCCL" also stands here: NCCL, RCCL, XCCL, or Gloo on the device "cpu".

A group uses NCCL if no two ranks share a GPU. Otherwise it uses GPU-aware MPI if that is known to
work and the ranks of each node see each other's GPUs. As a last resort it copies through the host.

NCCL accumulates fp16 and bf16 in half precision, drops NaN in min and max, and sums in an order
that depends on the number of ranks. When that matters, NCCL is used only to send data: each rank
receives one block of the array from all ranks and reduces it in the order of
`reduction.tree_reduce`, and the blocks are then gathered. This sends as many bytes as a ring.
"""

from __future__ import annotations

import threading
from functools import cache, partial
from importlib import import_module
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from mpidl.base.accelerator import gpus
from mpidl.base.accelerator.process import identify_gpu, is_mig_instance
from mpidl.base.environment import GPU_AWARE, NCCL
from mpidl.base.log import logger
from mpidl.collectives.reduction import MEAN, OPERATIONS, is_half
from mpidl.collectives.schedule import Range, block_range
from mpidl.comm import objects
from mpidl.comm.device import gpu_aware, nccl
from mpidl.comm.transport import array_module

if TYPE_CHECKING:
    from mpi4py import MPI as MPITypes

SCRATCH = 64 << 20  # bytes of the parts that a rank receives at once
MIG_VERSION = (2, 31)  # the first NCCL that connects MIG instances of one GPU


class DeviceCollectives:
    """In-place NCCL collectives on (n,) device arrays, enqueued on the current stream.

    Args:
        communicator: A `nccl.Communicator` or a `TensorCommunicator`.
    """

    def __init__(self, communicator: Any) -> None:
        self.communicator = communicator
        self.rank, self.size = communicator.rank, communicator.size
        self._others = [rank for rank in range(self.size) if rank != self.rank]

    def run(self, what: str, array: Any, op: str, *, root: int = 0, exact: bool = False) -> None:
        """Enqueue one of the collectives in `mpidl.collectives.api`.

        Args:
            what: Name of the collective.
            array: (n,) device array, modified in place.
            op: Reduction; "mean" for 16-bit floats only.
            root: Root rank of a rooted collective.
            exact: Whether to sum in a fixed binary-tree order.
        """
        if what in ("all_reduce", "reduce", "reduce_scatter"):
            self._reduce(what, array, op, root, exact)
        elif what == "broadcast":
            self.communicator.broadcast(array, root)
        elif what == "all_gather":
            self._all_gather(array)
        elif what == "gather":
            self._move_blocks(array, root, towards=True)
        elif what == "scatter":
            self._move_blocks(array, root, towards=False)
        else:
            self._all_to_all(array)

    def _blocks(self, array: Any) -> list[Range]:
        return [block_range(rank, self.size, array.size) for rank in range(self.size)]

    def _reduce(self, what: str, array: Any, op: str, root: int, exact: bool) -> None:
        if not self._matches_nccl(array.dtype, op, exact):
            self._reduce_local_block(array, op)
            if what == "all_reduce":
                self._all_gather(array)
            elif what == "reduce":
                self._move_blocks(array, root, towards=True)
        elif what == "all_reduce":
            self.communicator.all_reduce(array, op)
        elif what == "reduce":
            self.communicator.reduce(array, op, root)
        elif array.size % self.size == 0:
            self.communicator.reduce_scatter(array, op)
        elif self.communicator.pads:
            self.communicator.reduce_scatter_padded(array, op, self._blocks(array))
        else:
            with self.communicator.together():
                for owner, (start, stop) in enumerate(self._blocks(array)):
                    self.communicator.reduce(array[start:stop], op, owner)

    def _matches_nccl(self, dtype: np.dtype[Any], op: str, exact: bool) -> bool:
        """Return whether NCCL's built-in reduction gives the result that mpidl requires.

        With two ranks, the order of summation cannot differ.
        """
        if dtype.num not in self.communicator.types or op == MEAN:
            return False
        return dtype.kind not in "fc" or (
            op not in ("min", "max") and (not exact or self.size == 2)
        )

    def _reduce_local_block(self, array: Any, op: str) -> None:
        """Reduce block `self.rank` of the array (one of P equal blocks) over all ranks."""
        blocks = self._blocks(array)
        step = max(1, SCRATCH // (self.size * array.itemsize))
        for low in range(0, max(stop - start for start, stop in blocks), step):
            parts = [array[start + low : min(start + low + step, stop)] for start, stop in blocks]
            received = array_module(array).empty((self.size, parts[self.rank].size), array.dtype)
            received[self.rank] = parts[self.rank]
            self.communicator.exchange(
                [(parts[rank], rank) for rank in self._others],
                [(received[rank], rank) for rank in self._others],
            )
            parts[self.rank][...] = _along_tree(received, op).astype(array.dtype)

    def _all_gather(self, array: Any) -> None:
        if array.size % self.size == 0:
            self.communicator.all_gather(array)
            return
        if self.communicator.pads:
            self.communicator.all_gather_padded(array, self._blocks(array))
            return
        with self.communicator.together():
            for owner, (start, stop) in enumerate(self._blocks(array)):
                if stop > start:
                    self.communicator.broadcast(array[start:stop], owner)

    def _move_blocks(self, array: Any, root: int, *, towards: bool) -> None:
        """Gather the ranks' blocks at the root if `towards`, else scatter them."""
        blocks = [array[start:stop] for start, stop in self._blocks(array)]
        at_root = [(blocks[rank], rank) for rank in self._others] if self.rank == root else []
        elsewhere = [(blocks[self.rank], root)] if self.rank != root else []
        sent, received = (elsewhere, at_root) if towards else (at_root, elsewhere)
        self.communicator.exchange(sent, received)

    def _all_to_all(self, both: Any) -> None:
        """Run an all-to-all that sends the first half of `both` and fills the second half."""
        length = both.size // 2
        sent, received = both[:length], both[length:]
        blocks = [(rank, *block_range(rank, self.size, length)) for rank in self._others]
        self.communicator.exchange(
            [(sent[start:stop], rank) for rank, start, stop in blocks],
            [(received[start:stop], rank) for rank, start, stop in blocks],
        )


def _along_tree(rows: Any, op: str) -> Any:
    """Reduce the rows of a (P, n) array in binary-tree order, overwriting the array."""
    size = len(rows)
    if is_half(rows.dtype):
        rows = rows.astype(np.float32)
    function = OPERATIONS["sum" if op == MEAN else op]
    while len(rows) > 1:
        pairs = 2 * (len(rows) // 2)
        function(rows[:pairs:2], rows[1:pairs:2], out=rows[:pairs:2])
        rows = rows[::2]
    if op == MEAN:
        rows /= size
    return rows[0]


ENCRYPTED = "messages are encrypted, which NCCL does not support"


class Route(NamedTuple):
    """How a process group sends GPU arrays: by NCCL, by GPU-aware MPI, or through the host.

    Attributes:
        by_nccl: NCCL collectives, or None if device arrays are sent with MPI.
        aware: Whether MPI can read device memory.
        words: Description for messages: "NCCL 2.27 over 8 GPUs", "through host memory (why)".
    """

    by_nccl: DeviceCollectives | None
    aware: bool
    words: str


def choose_route(group: Any, *, messages: str = "") -> Route:
    """Choose how a group sends GPU arrays. Collective; all its ranks must have a GPU.

    Args:
        messages: Reason not to use NCCL, or "" to allow it.
    """
    collectives, description = (None, messages) if messages else _connect(group)
    if collectives is not None:
        return Route(collectives, False, description)
    if reads_devices(group):
        return Route(None, True, f"MPI from device memory ({description})")
    return Route(None, False, f"through host memory ({description})")


def _connect(group: Any) -> tuple[DeviceCollectives | None, str]:
    """Set up NCCL. Return (collectives, description), or (None, reason) if it is unusable."""
    if group.protected:
        return None, ENCRYPTED
    ranks = objects.allgather(group.comm, _examine(), nccl.Examined)
    if problem := _obstacle(ranks, group.nodes):
        return None, problem
    # The call order of two threads may differ by rank.
    key = group._sharing_key(threading.current_thread())
    communicator = nccl.connect(group.comm, key)
    if isinstance(communicator, str):
        return None, communicator
    return DeviceCollectives(communicator), f"NCCL {ranks[0].version} over {group.size} GPUs"


def _examine() -> nccl.Examined:
    if NCCL.value == "0":
        return nccl.Examined(f"{NCCL.name}=0")
    try:
        return nccl.examine()
    except Exception as error:  # a library that does not fit, a GPU that does not answer
        return nccl.Examined(f"NCCL cannot be used: {error or type(error).__name__}")


def _obstacle(ranks: list[nccl.Examined], nodes: tuple[int, ...]) -> str:
    """Return the reason why these ranks cannot use NCCL together, or ""."""
    for rank, info in enumerate(ranks):
        if info.problem:
            return info.problem
        if info.version != ranks[0].version:
            return f"rank 0 has NCCL {ranks[0].version}, rank {rank} {info.version}"
    if pair := _sharing([info.gpu for info in ranks], nodes):
        return (
            f"ranks {pair[0]} and {pair[1]} share a GPU, which NCCL rejects: use one rank per GPU"
        )
    pair = _sharing([info.gpu.partition("/")[0] for info in ranks], nodes)
    if pair and tuple(map(int, ranks[0].version.split("."))) < MIG_VERSION:
        return (
            f"ranks {pair[0]} and {pair[1]} have MIG instances of one GPU, which NCCL "
            f"{ranks[0].version} rejects: use whole GPUs"
        )
    return ""


_warn_once = cache(logger.warning)


def warn_of_host_memory(reason: str) -> None:
    """Warn that GPU tensors go through host memory, once for each reason."""
    _warn_once(f"GPU tensors such as gradients go through host memory, which is slow: {reason}")


def choose_tensor_route(group: Any, device: Any, *, messages: str = "") -> Route:
    """Choose how a group sends `TensorArray`s, and warn if that is slow. Collective.

    Args:
        device: This rank's `torch.device`.
        messages: Reason not to use PyTorch's process group, or "" to allow it.
    """
    library = gpus.collective_library(device)[0]
    local = _examine_tensors(device, group.node_comm.Get_size())
    ranks = objects.allgather(group.comm, local, nccl.Examined)
    sharing = _sharing([info.gpu for info in ranks], group.nodes)
    if sharing and group.rank == 0:
        _warn_once(_describe_sharing(group, sharing))
    reasons = (
        ENCRYPTED.replace("NCCL", library) if group.protected else messages,
        *(info.problem for info in ranks),
        sharing and f"ranks share a GPU, which {library} rejects",
    )
    communicator = next(filter(None, reasons), None) or _connect_tensors(group, device)
    if not isinstance(communicator, str):
        words = f"{library} over {group.size} {'ranks' if device.type == 'cpu' else 'GPUs'}"
        return Route(DeviceCollectives(communicator), False, words)
    # The self-test of GPU-aware MPI needs CuPy, so the user has to vouch for it.
    if objects.smallest(group.comm, int(bool(gpu_aware.wanted()) and not group.protected)):
        return Route(None, True, f"MPI from device memory ({communicator})")
    if group.rank == 0 and device.type != "cpu":
        warn_of_host_memory(communicator)
    return Route(None, False, f"through host memory ({communicator})")


def _connect_tensors(group: Any, device: Any) -> Any:
    """Return a `TensorCommunicator`, or the reason why the ranks cannot connect. Collective.

    The ranks may interleave the calls of two groups differently, so these need two communicators.
    The groups of a training step share one, which keeps their calls from running concurrently.
    """
    from mpidl.comm.device.process_group import open_process_group

    key = group._sharing_key(None if group.is_in_step else group.name, device.type)
    create = partial(open_process_group, group.comm, device)
    return nccl.shared_communicator(group.comm, key, device, create)


def _examine_tensors(device: Any, local_size: int) -> nccl.Examined:
    library, kind = gpus.collective_library(device)
    problem = f"{NCCL.name}=0" if NCCL.value == "0" else ""
    if not hasattr(import_module("torch.distributed"), kind):
        problem = f"this PyTorch was built without {library}"
    if device.type == "cpu":
        return nccl.Examined(problem)
    # Without an id, ranks that see too few GPUs may each see others. The library then decides.
    index = str(device.index) if gpus.visible_gpus() >= local_size else ""
    return nccl.Examined(problem, gpus.hardware_id(device) or index)


def _sharing(ids: list[str], nodes: tuple[int, ...]) -> tuple[int, int] | None:
    """Return the first two ranks that have the same GPU, or None. Empty ids are skipped."""
    places: dict[tuple[int, str], int] = {}
    for rank, place in enumerate(zip(nodes, ids, strict=True)):
        if place[1] and places.setdefault(place, rank) != rank:
            return places[place], rank
    return None


def _describe_sharing(group: Any, ranks: tuple[int, int]) -> str:
    count, visible = group.nodes.count(group.nodes[ranks[0]]), gpus.visible_gpus()
    text = f"ranks {group.world[ranks[0]]} and {group.world[ranks[1]]} share a GPU"
    if count > visible:
        return (
            f"{text}: their node runs {count} ranks, but has {visible} visible GPU(s)\n"
            "  what to do: start one rank per GPU, or request more GPUs"
        )
    return (
        f"{text}, while others are idle\n  what to do: import mpidl.torch before the first use of "
        'a GPU, and write "cuda" instead of "cuda:0"; or call torch.cuda.set_device(local_rank)'
    )


def reads_devices(group: Any) -> bool:
    """Return whether MPI can send device memory between all ranks; log it if not. Collective."""
    if group.protected:
        return False
    local = _find_mpi_obstacle(group.node_comm), _examine()
    ranks = objects.allgather(group.comm, local, tuple[tuple[str, str], nccl.Examined])
    reason, remedy = max(obstacle for obstacle, _ in ranks)
    if reason and group.rank == 0:
        if obstacle := _obstacle([examined for _, examined in ranks], group.nodes):
            remedy += f"; or enable NCCL ({obstacle})"
        else:
            remedy += '; the algorithm "auto" tries NCCL first'
        report_host_route(reason, remedy)
    return not reason


def _find_mpi_obstacle(node_comm: MPITypes.Intracomm) -> tuple[str, str]:
    """Return why MPI must not get device memory and the remedy, or empty strings. Collective."""
    from cupy.cuda import Device, runtime

    local = identify_gpu(Device().id), is_mig_instance(Device().id)
    used, are_mig = zip(*objects.allgather(node_comm, local, tuple[str, bool]), strict=True)
    wanted = gpu_aware.wanted()
    if wanted:
        return "", ""
    if wanted is not None:
        return f"{GPU_AWARE.name}=0", "unset that variable"
    if not gpu_aware.claimed():
        return "this MPI is not CUDA-aware", "load a CUDA-aware MPI"
    # CUDA IPC needs both GPUs, and MPI libraries abort without it. The self-test cannot find that:
    # its processes belong to one task.
    if any(are_mig) and len(used) > 1:  # even if a process sees several instances
        return "CUDA IPC does not work between MIG instances", "request whole GPUs"
    visible = {identify_gpu(gpu) for gpu in range(runtime.getDeviceCount())}
    if not visible.issuperset(used):
        return (
            "the ranks of a node cannot see each other's GPUs",
            "request --gpus-per-node instead of --gpus-per-task, and give all ranks the same "
            f"CUDA_VISIBLE_DEVICES, or set {GPU_AWARE.name}=1 if your MPI supports isolated GPUs",
        )
    if node_comm.Get_rank() == 0 and not gpu_aware.tried(Device().id):
        return "CUDA-aware MPI has failed its self-test", "load another CUDA-aware MPI"
    return "", ""


_has_reported_route = False


def report_host_route(reason: str, remedy: str) -> None:
    """Log that CuPy arrays go through host memory, once in a process."""
    global _has_reported_route
    if not _has_reported_route:
        _has_reported_route = True
        logger.notice(
            f"GPU arrays go through host memory, which is slow: {reason}\n  what to do: {remedy}"
        )
