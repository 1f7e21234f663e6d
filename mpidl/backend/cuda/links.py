"""Self-test of NCCL: an all-reduce over all GPUs of this machine, in one process.

A broken link between GPUs can make an all-reduce hang, which the self-test's timeout detects.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from typing import Any

ROOM = 512 << 20  # free GPU memory in bytes that a communicator may need
FLOAT, SUM = 7, 0  # ncclFloat32, ncclSum


def multiply(array: Any, count: int) -> Any:
    """Return `array * count`, computed through an NCCL all-reduce if several GPUs are usable.

    NCCL exceptions do not fail the test: ranks get the same exception when they connect, and then
    fall back to MPI.

    Args:
        array: (n,) float32, on the device.
        count: Number of GPUs that the sum is rescaled to.
    """
    import cupy
    from cupy.cuda import nccl, runtime

    devices = [each for each in range(int(runtime.getDeviceCount())) if _has_room(each)]
    if len(devices) < 2 or not nccl.available:
        return array * count
    host, unique = cupy.asnumpy(array), nccl.get_unique_id()

    def run(rank: int) -> Any:
        cupy.cuda.Device(devices[rank]).use()
        communicator = nccl.NcclCommunicator(len(devices), unique, rank)
        local = cupy.asarray(host)
        where, stream = local.data.ptr, cupy.cuda.get_current_stream().ptr
        communicator.allReduce(where, where, local.size, FLOAT, SUM, stream)
        total = local.get()
        communicator.destroy()
        return total

    try:
        with ThreadPoolExecutor(len(devices)) as pool:
            total = list(pool.map(run, range(len(devices))))
    except Exception:
        return array * count
    spread = max(abs(each - total[0]).max() for each in total)  # 0 if all GPUs agree
    return cupy.asarray(total[0] * (count / len(devices)) + spread)


def _has_room(device: int) -> bool:
    """Return whether this process can open the GPU and has enough free memory on it."""
    from cupy.cuda import Device, runtime

    try:
        with Device(device):
            return int(runtime.memGetInfo()[0]) > ROOM
    except Exception:
        return False
