"""A rank that waits in the memory of its node for one that is lost."""

from __future__ import annotations

import ctypes
import threading

import numpy as np
import pytest

from mpidl.backend.kernels import load_library
from mpidl.collectives import shared
from mpidl.comm import losses, mpi
from mpidl.errors import RankLostError


def node_of_two(stop: ctypes.c_int64) -> tuple[shared._Node, list[object]]:
    """Rank 0 of a node whose rank 1 never comes."""
    memory = np.zeros((2, shared.BYTES), np.uint8)
    pointers = ctypes.c_void_p * 2
    lines = pointers(*(one.ctypes.data for one in memory))
    slots = pointers(*(one.ctypes.data + shared.LINES for one in memory))
    scratch = np.zeros(2 * shared.SEGMENT, np.uint8)
    addresses = ctypes.cast(lines, ctypes.c_void_p), ctypes.cast(slots, ctypes.c_void_p)
    node = shared._Node(
        *(0, 2, shared.SLOT, shared.SMALL, shared.TRIED, 10, 0),
        *addresses,
        scratch.ctypes.data,
        ctypes.addressof(stop),
    )
    return node, [memory, lines, slots, scratch]


@pytest.mark.parametrize("elements", [4, 10_000, 100_000])
def test_it_stops_to_wait(elements: int) -> None:
    library = load_library()
    if library is None:
        pytest.skip("no C kernels")
    stop, data = ctypes.c_int64(0), np.ones(elements, np.float32)
    node, held = node_of_two(stop)
    timer = threading.Timer(0.05, lambda: setattr(stop, "value", 1))
    timer.start()
    args = ctypes.byref(node), ctypes.c_void_p(data.ctypes.data), ctypes.c_int64(elements)
    status = library[0].mpidl_shared(*args, 4, 0, 0, 0, 0, ctypes.c_uint64(7))
    assert held
    assert status & shared.LOST


def test_a_loss_is_known_by_its_cause() -> None:
    MPI = mpi.load()
    try:
        try:
            raise MPI.Exception(MPI.ERR_PROC_FAILED)
        except MPI.Exception as error:
            raise RuntimeError("cannot read") from error
    except RuntimeError as error:
        assert losses.is_loss(error)
    assert losses.is_loss(RankLostError("gone"))
    assert not losses.is_loss(MPI.Exception(MPI.ERR_TRUNCATE))
    assert not losses.is_loss(RuntimeError("of our own"))
