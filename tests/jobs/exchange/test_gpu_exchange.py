"""GPUs that wait for each other: who is missing is named, though no host waits in a collective.

On the stand-in for CuPy and NCCL.
"""

from __future__ import annotations

import pytest

from tests.jobs.faults.scripts import SHORT_WATCHDOG
from tests.jobs.helpers import Job, finish, has_line, start

HEAD = f"""{SHORT_WATCHDOG}
import time
from tests.gpu.mock_cupy import fake_cupy
fake_cupy.install()
import cupy, numpy as np
import mpidl.distributed as dist
dist.init()
cupy.cuda.Device(dist.rank()).use()
x = cupy.ones(1000, np.float32)
dist.all_reduce(x, name="first")
assert (x.get() == dist.size()).all()
shorten_watchdog(3)
"""


def job(code: str, ranks: int = 3) -> Job:
    settings = {"MPIDL_WATCHDOG": "150", "MPIDL_STANDIN": "devices=4"}
    return finish(start(ranks, "python", "-c", HEAD + code, **settings))


@pytest.mark.slow
def test_a_rank_that_never_sums_is_named() -> None:
    """The others have queued their sums, and wait for a copy of the result."""
    ended = job("""
if dist.rank() == 1:
    time.sleep(600)
dist.all_reduce(x, name="gradients")
print(x.get()[0])
""")
    assert ended.status != 0
    assert has_line(ended.err, "all_reduce (sum)", "1000 x float32, gradients", " 3 s"), ended.err
    assert has_line(ended.err, "rank 1 ", "not arrived", "<module>"), ended.err
    assert not has_line(ended.err, "rank 2 ", "not arrived"), ended.err
