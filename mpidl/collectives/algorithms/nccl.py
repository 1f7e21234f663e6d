"""All-reduce by NCCL: one call for the GPUs of all ranks (`mpidl.collectives.device`).

The schedule is what is simulated and predicted of it, and never executed: NCCL sends as many bytes.
"""

from __future__ import annotations

from mpidl.collectives.ring import ring
from mpidl.collectives.schedule import AllReduceAlgorithm

NCCL = AllReduceAlgorithm(lambda placement: ring, on_devices=True)
