"""`python -m tests.gpu.mock_cupy.run [SETTINGS] train x.toml` runs `mpidl` on the mock GPU,
also under mpirun. SETTINGS, such as `devices=4,seed=3`, are those of `settings`.

With the folder of a pool (tests/jobs/pool.py) it is one of its ranks.
"""

from __future__ import annotations

import sys
from pathlib import Path

import mpidl  # noqa: F401  (loads MPI first)
from mpidl.backend.cuda.checks import fast_paths
from mpidl.base.accelerator.process import this_process
from tests.gpu.mock_cupy import device, fake_cupy
from tests.gpu.mock_cupy.settings import settings

FOREIGN = "rank {rank} computes on GPU {own}, but has memory on GPU {others}"
_own: set[int] = set()  # also of earlier commands, whose threads may still look there


def main(args: list[str]) -> int:
    """Run one command.

    Returns:
        Its exit status; 1 where the rank has touched the GPU of another one.
    """
    from mpidl.cli.main import main as command
    from mpidl.comm import context

    device.forget_contexts()
    this_process.is_settled = False
    this_process.has_gpu = None
    if "=" in args[0]:
        settings.read(args.pop(0))
    status = command(args)
    known = context.current()
    own = this_process.gpu or 0
    _own.add(own)
    if known and (others := device.contexts() - _own):
        print(FOREIGN.format(rank=known.rank, own=own, others=others), file=sys.stderr)
        return 1
    return status


def disable_slow_paths() -> None:
    """Disable float32 on tensor cores, which takes seconds per step here and has unit tests."""
    taken = fast_paths.enabled_fast_paths
    fast_paths.enabled_fast_paths = lambda device: (
        taken(device) | {"exact_convolution": False, "exact_attention": False}
    )


if __name__ == "__main__":
    fake_cupy.install()
    disable_slow_paths()
    if Path(sys.argv[1]).is_dir():
        from tests.jobs.pool import serve

        serve(Path(sys.argv[1]), main)
    else:
        sys.exit(main(sys.argv[1:]))
