"""Detects whether MPI sends messages between nodes over TCP, and sets the size of their pieces.

A message above MPI's eager limit waits for a reply from its receiver. Over TCP, that reply queues
behind the receiver's own data, so the two directions of a link take turns. Shorter messages need
no reply. Shared memory and RDMA have no such queue, and are faster with whole messages.

MPI has no call that names its transport, so the sockets of this process are observed.
"""

from __future__ import annotations

import ctypes
import socket
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from mpidl.base.log import logger
from mpidl.comm import losses, objects

if TYPE_CHECKING:
    from mpi4py import MPI as MPITypes

# Bytes. With MPI's and the encryption's headers, a piece is below Open MPI's btl_tcp_eager_limit
# (64 KiB). MPICH's limits are 128 KiB: CH3_EAGER_MAX_MSG_SIZE, and libfabric's RXM_SAR_LIMIT.
PIECE = 63 << 10
PROBE = 8 << 10  # bytes; far more than a launcher's own messages
TAG = 2  # below the tags of collectives
_RECEIVED = 16  # index of tcpi_bytes_received in Linux's struct tcp_info, as 64-bit words
# RDMA devices: InfiniBand, Omni-Path, RoCE and EFA; Slingshot
FAST = (Path("/sys/class/infiniband"), Path("/sys/class/cxi"))
_has_reported = False  # whether any group of this rank has reported an unused network


def choose_piece(comm: Any, nodes: Sequence[int]) -> int:
    """Return `PIECE` if any two nodes communicate over TCP, else 0. Collective.

    Args:
        nodes: The node of each rank, numbered in the order of their first ranks.
    """
    rank, count = comm.Get_rank(), max(nodes) + 1
    if count == 1:
        return 0
    node, received = nodes[rank], 0
    is_first = nodes.index(node) == rank
    before = _received_bytes() if is_first else 0
    comm.Barrier()
    if is_first:
        dest, source = (nodes.index((node + shift) % count) for shift in (1, -1))
        outgoing, incoming = np.zeros((2, PROBE), np.uint8)
        comm.Sendrecv(outgoing, dest, TAG, incoming, source, TAG)
        received = _received_bytes() - before
    if objects.largest(comm, received) < PROBE:
        return 0
    _report_unused_network(comm)
    return PIECE


def list_fast_devices() -> list[Path]:
    """Return the folders of this node's RDMA devices."""
    return sorted(device for kind in FAST for device in kind.glob("*"))


def _is_connected(device: Path) -> bool:
    with suppress(OSError):
        states = [path.read_text() for path in device.glob("ports/*/state")]
        return not states or any("ACTIVE" in state for state in states)  # Slingshot lists none
    return False


def _report_unused_network(comm: MPITypes.Intracomm) -> None:
    """Log once that a job uses TCP, if all its nodes have a faster network. Collective."""
    global _has_reported
    names = [device.name for device in list_fast_devices() if _is_connected(device)]
    if not objects.smallest(comm, int(bool(names) and not _has_reported)):
        return
    _has_reported = True
    remedy = "use your site's MPI and its settings (docs/reference/hpc-centers.md)"
    if losses.reported():
        remedy = (
            "Open MPI does not use UCX with fault tolerance; if communication limits the speed, "
            'set fault.mode = "off" and omit --with-ft'
        )
    if comm.Get_rank() == 0:
        logger.notice(
            "MPI uses TCP between nodes, although they have a faster network "
            f"({', '.join(names)})\n  what to do: {remedy}"
        )


def _received_bytes() -> int:
    """Return the bytes that the open TCP sockets of this process have received; 0 without Linux."""
    # A Python socket object could change the descriptor's blocking mode, or close it.
    getsockopt, total = ctypes.CDLL(None).getsockopt, 0
    for entry in Path("/proc/self/fd").glob("*"):
        info = (ctypes.c_uint64 * (_RECEIVED + 1))()  # stays zero for other descriptors
        length = ctypes.c_uint32(ctypes.sizeof(info))
        getsockopt(int(entry.name), socket.IPPROTO_TCP, socket.TCP_INFO, info, ctypes.byref(length))
        total += info[_RECEIVED]
    return total
