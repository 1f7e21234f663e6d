"""One rank of `scripts/bench/gpu/exchange.py`, which starts it:

ranks.py FOLDER SIZES END [RANK COUNT]     without the last two it is started by mpirun
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

import numpy as np

sys.path[:0] = [str(Path(__file__).parents[3])]
from scripts.bench.gpu.bare import has, prepare  # noqa: E402
from scripts.bench.gpu.exchange import MARK  # noqa: E402

LARGE = 64 << 20  # bytes from which on few rounds are enough
PATIENCE = 30  # seconds to meet the other ranks
Sum = Callable[[Any], Callable[[], object]]


class Ranks(NamedTuple):
    """How the ranks exchange.

    Attributes:
        ways: Of a device array, what sums it over the ranks, in place.
        words: About them, for people.
    """

    rank: int
    count: int
    ways: dict[str, Sum]
    words: str


def say(**record: Any) -> None:
    """A line for the process that prints the table."""
    print(MARK + json.dumps(record), flush=True)


def by_mpi() -> Ranks:
    """The collectives of mpidl: NCCL where it serves, and our ring by messages."""
    import cupy

    from mpidl.collectives import Group, all_reduce
    from mpidl.comm.context import init

    context = init()
    cupy.cuda.Device(context.local_rank % cupy.cuda.runtime.getDeviceCount()).use()
    group = Group(context.comm, name="benchmark")
    route = group.connect_devices()
    ways: dict[str, Sum] = {}
    if route.by_nccl is not None:
        ways["nccl"] = lambda array: partial(all_reduce, array, comm=group)
    ways["messages"] = lambda array: partial(all_reduce, array, comm=group, algorithm="ring")
    memory = "from device memory" if group.reads_devices() else "through host memory"
    return Ranks(context.rank, context.size, ways, f"{route.words}; messages {memory}")


def alone(folder: Path, rank: int, count: int) -> Ranks:
    """NCCL without MPI: its id travels in a file."""
    import cupy
    from cupy.cuda import nccl

    from mpidl.collectives.device import DeviceCollectives
    from mpidl.comm.device.nccl import Communicator, version_of

    cupy.cuda.Device(rank).use()
    place, end = folder / "id", time.monotonic() + PATIENCE
    if rank == 0:
        written = folder / "id.new"
        written.write_text(json.dumps(list(nccl.get_unique_id())))
        written.rename(place)
    while not place.exists():
        if time.monotonic() > end:
            sys.exit("rank 0 has not begun")
        time.sleep(0.01)
    unique: Any = json.loads(place.read_text())
    unique = tuple(unique) if int(cupy.__version__.split(".")[0]) < 14 else bytes(unique)
    made = DeviceCollectives(Communicator(count, unique, rank))
    words = f"NCCL {version_of(nccl.get_version())}; no MPI for messages"
    ways: dict[str, Sum] = {"nccl": lambda array: partial(made.run, "all_reduce", array, "sum")}
    return Ranks(rank, count, ways, words)


def add_torch(ranks: Ranks, folder: Path) -> Any:
    """Let PyTorch sum as well, if it is installed with NCCL; returns what frees its ranks."""
    if "nccl" not in ranks.ways or not has("torch"):
        return None
    import cupy
    import torch
    import torch.distributed as theirs

    if not (torch.cuda.is_available() and theirs.is_nccl_available()):
        return None
    torch.cuda.set_device(cupy.cuda.Device().id)
    theirs.init_process_group(
        "nccl",
        init_method=f"file://{folder}/torch",
        rank=ranks.rank,
        world_size=ranks.count,
        timeout=timedelta(seconds=PATIENCE),
    )

    ranks.ways["torch"] = lambda array: partial(theirs.all_reduce, torch.from_dlpack(array))
    return theirs.destroy_process_group


def measure(ranks: Ranks, nbytes: int) -> dict[str, float]:
    """Median seconds of each way, which take turns."""
    import cupy

    from mpidl.backend.cuda.checks import trials

    array = cupy.zeros(nbytes // 4, np.float32)
    device = SimpleNamespace(synchronize=cupy.cuda.Device().synchronize)
    rounds = 5 if nbytes >= LARGE else 21
    return {name: trials.measure(device, way(array), rounds) for name, way in ranks.ways.items()}


def goes_on(ranks: Ranks, end: float) -> bool:
    """Whether all ranks have time for more, which they have to know together."""
    import cupy

    late = cupy.full(1, float(time.monotonic() > end), np.float32)
    next(iter(ranks.ways.values()))(late)()
    return not late.get()[0]


def main(folder: Path, sizes: list[int], end: float, place: list[int]) -> None:
    if "MPIDL_STANDIN" in os.environ:  # tests of this script
        from tests.gpu.mock_cupy import fake_cupy

        fake_cupy.install()
    ranks = alone(folder, *place) if place else by_mpi()
    free = add_torch(ranks, folder)
    if ranks.rank == 0:
        say(words=ranks.words)
    for nbytes in sizes:
        if not goes_on(ranks, end):
            break
        found = measure(ranks, nbytes)
        if ranks.rank == 0:
            say(bytes=nbytes, **found)
    if free is not None:
        free()


if __name__ == "__main__":
    prepare()
    _, where, lengths, until, *numbers = sys.argv
    main(Path(where), [*map(int, lengths.split(","))], float(until), [*map(int, numbers)])
