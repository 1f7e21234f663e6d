"""How fast a data set comes to all nodes, compared with each node copying it by itself.

    scripts/netns/cluster.sh up 4 400
    scripts/netns/cluster.sh run 4 python scripts/bench/data/staging.py DATA

One rank on each of 4 hosts. DATA: a folder, which all see, as on a parallel file system with a
network of its own; or a URL. Prints the speed at which all nodes get the data set as a share of
what one message between two hosts reaches, and how often each byte was read.
"""

from __future__ import annotations

import argparse
import shutil
import statistics
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import numpy as np

from mpidl.comm.context import Context, init
from mpidl.data.staging.stage import stage
from mpidl.data.staging.store import describe_original
from mpidl.data.storage.locations import StageConfig, open_file_source
from mpidl.report.table import markdown_table


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", help="folder or URL of a data set")
    parser.add_argument("--repeats", type=int, default=3)
    args = parser.parse_args()
    context = init()
    size = context.on_root(lambda: describe_original(args.data).size, "looking", int)
    link = statistics.median(link_speed(context) for _ in range(3))
    ways: dict[str, Callable[[Path], int]] = {
        "stage": lambda folder: staged(args.data, folder, context),
        "each by itself": lambda folder: copied(args.data, folder),
    }
    seconds: dict[str, list[float]] = {name: [] for name in ways}
    read: dict[str, int] = {}
    for _ in range(args.repeats):
        for name, way in ways.items():
            taken, read[name] = timed(way, context)
            seconds[name].append(taken)
    if context.is_root:
        print(f"{size >> 20} MiB to {context.nodes} hosts with links of {link * 8e-6:.0f} Mbit/s")
        middle = {name: statistics.median(seconds[name]) for name in ways}
        rows = [
            {
                "method": name,
                "reads per byte": read[name] / size,
                "seconds": middle[name],
                "link utilization": f"{100 * size / middle[name] / link:.0f} %",
            }
            for name in ways
        ]
        print(markdown_table(rows))


def timed(way: Callable[[Path], int], context: Context) -> tuple[float, int]:
    """Seconds until the slowest node has all, and bytes that all have read from the source."""
    folder = Path(tempfile.mkdtemp())
    context.barrier()
    started = time.perf_counter()
    read = way(folder)
    taken = time.perf_counter() - started
    shutil.rmtree(folder)
    found = context.allgather_object((taken, read), tuple[float, int])
    return max(each[0] for each in found), sum(each[1] for each in found)


def staged(place: str, folder: Path, context: Context) -> int:
    staging = stage([place], StageConfig(folder=str(folder)), context, verify=True)
    staging.wait()
    staging.close()
    return staging.bytes_read


def copied(place: str, folder: Path) -> int:
    """What a script with cp or curl does: one file after another, without checksums."""
    original = describe_original(place)
    source = open_file_source(original.place)
    for name, file in zip(original.names, original.files, strict=True):
        with open(folder / name, "wb") as out:
            for start in range(0, file.size, 4 << 20):
                part = np.empty(min(4 << 20, file.size - start), np.uint8)
                source.read_into(name, start, part)
                out.write(part.data)
    return original.size


def link_speed(context: Context) -> float:
    """Bytes a second of one long message from rank 0 to rank 1."""
    buffer = np.zeros(16 << 20, np.uint8)
    context.barrier()
    started = time.perf_counter()
    if context.rank == 0:
        context.comm.Send(buffer, 1)
        context.comm.Recv(buffer[:1], 1)
    elif context.rank == 1:
        context.comm.Recv(buffer, 0)
        context.comm.Send(buffer[:1], 0)
    taken = time.perf_counter() - started
    return buffer.size / context.bcast_object(taken, float)


if __name__ == "__main__":
    main()
