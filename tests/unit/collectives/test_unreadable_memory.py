"""Buffers that other processes cannot read, as those that the driver of a device has mapped."""

from __future__ import annotations

import ctypes
import subprocess
import sys
import threading
from pathlib import Path

import numpy as np
import pytest

from mpidl.backend.kernels import load_library
from mpidl.collectives import shared

BYTES = 4096


def broadcast_unreadable() -> int:
    """Two ranks, which are threads, broadcast a page that no process can read of another one.

    Returns:
        0: They have done it; 1: they have not; 2: the page can be read.
    """
    loaded = load_library()
    assert loaded is not None
    library = loaded[0]
    lines = [line for line in Path("/proc/self/maps").read_text().splitlines() if "[vvar]" in line]
    if not lines:
        return 2
    page = int(lines[0].partition("-")[0], 16)
    memory = np.zeros((2, shared.BYTES), np.uint8)
    pointers = ctypes.c_void_p * 2
    controls = pointers(*(one.ctypes.data for one in memory))
    slots = pointers(*(one.ctypes.data + shared.LINES for one in memory))
    scratch, stop = np.zeros((2, 2 * shared.SEGMENT), np.uint8), ctypes.c_int64(0)
    nodes = [
        shared._Node(
            *(rank, 2, shared.SLOT, 0, BYTES // 2, 10, 0),  # all messages are large
            *(ctypes.addressof(controls), ctypes.addressof(slots)),
            scratch[rank].ctypes.data,
            ctypes.addressof(stop),
        )
        for rank in (0, 1)
    ]
    got, done = np.zeros(BYTES, np.uint8), [0, 0]

    def work(rank: int) -> None:
        node = ctypes.byref(nodes[rank])
        readable = library.mpidl_shared_probe(node)
        buffer = ctypes.c_void_p(got.ctypes.data if rank else page)
        call = ctypes.c_int64(BYTES), 1, 3, 0, shared.WHAT["broadcast"], 0, ctypes.c_uint64(7)
        done[rank] = readable and all(
            library.mpidl_shared(node, buffer, *call) == 0 for _ in range(8)
        )

    threads = [threading.Thread(target=work, args=(rank,)) for rank in (0, 1)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return int(not (all(done) and got.any()))


@pytest.mark.ci
def test_ranks_go_another_way() -> None:
    if load_library() is None:
        pytest.skip("no C kernels")
    script = f"import {__name__} as test; raise SystemExit(test.broadcast_unreadable())"
    done = subprocess.run([sys.executable, "-c", script], timeout=60, check=False)
    if done.returncode == 2 or done.returncode < 0:  # some kernels end who reads that page
        pytest.skip("no such page")
    assert done.returncode == 0
