"""Run `SCRIPT ...` or `-m MODULE ...` so that its ranks use NCCL, even if they share a GPU.

NCCL accepts two ranks on one GPU if their host ids differ. It then uses sockets on loopback.
"""

import os
import runpy
import sys

from mpidl.backend.select import count_gpus
from mpidl.base.accelerator import gpus
from mpidl.comm.device import nccl

rank, size = int(os.environ["OMPI_COMM_WORLD_RANK"]), int(os.environ["OMPI_COMM_WORLD_SIZE"])
if 0 < count_gpus() < size:
    os.environ |= {
        "NCCL_HOSTID": f"host{rank}",
        "NCCL_SOCKET_IFNAME": "lo",
        "NCCL_NET": "Socket",
        "NCCL_IB_DISABLE": "1",
        "NCCL_RAS_ENABLE": "0",
        "NCCL_MAX_NCHANNELS": "2",
        "NCCL_DEBUG": "WARN",
    }
    examine = nccl.examine
    nccl.examine = lambda: examine()._replace(gpu=f"gpu of rank {rank}")
    gpus.hardware_id = lambda device: f"gpu of rank {rank}"

if sys.argv[1] == "-m":
    sys.argv = sys.argv[2:]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
else:
    sys.argv = sys.argv[1:]
    runpy.run_path(sys.argv[0], run_name="__main__")
