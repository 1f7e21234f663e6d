"""`mpidl predict` of one volume in 64 tiles: on two ranks beside one, with one thread each.

    python scripts/bench/defaults/tiles.py

Each job times the commands itself, which excludes the start of Python, MPI and PyTorch.
"""

from __future__ import annotations

import subprocess
import sys
from functools import partial
from pathlib import Path

import numpy as np
import torch
from pairs import ENVIRONMENT, compare, in_temporary_folder, job, measure, print_head

import mpidl.torch
from mpidl.cli.main import main

SCRIPT = str(Path(__file__).resolve())
TILE, MARGIN = 40, 3
LENGTH = 4 * TILE - 6 * MARGIN


def save_model_and_volume() -> None:
    torch.manual_seed(0)
    conv = partial(torch.nn.Conv3d, kernel_size=3, padding=1)
    layers = conv(1, 16), torch.nn.ReLU(), conv(16, 16), torch.nn.ReLU(), conv(16, 2)
    net, x = torch.nn.Sequential(*layers).eval(), torch.randn(2, 1, TILE, TILE, TILE)
    mpidl.torch.save_model("run", net, x, net(x).detach())
    x, y = (torch.randn(1, LENGTH, LENGTH, LENGTH, channels).numpy() for channels in (1, 2))
    np.savez("volume.npz", x=x, y=y)
    np.savez("tile.npz", x=x[:, :TILE, :TILE, :TILE])


def predict(options: str) -> None:
    line = f"predict run volume.npz --tile {TILE},{TILE},{TILE}:{MARGIN} --overwrite --out p.h5"
    assert main(f"{line} {options}".split()) == 0


def time_job(ranks: int) -> list[float]:
    command = ["mpirun", "-n", str(ranks), sys.executable, SCRIPT, "job"]
    printed = subprocess.check_output(command, env=ENVIRONMENT | {"OMP_NUM_THREADS": "1"})
    return list(map(float, printed.splitlines()[-1].split()))


if __name__ == "__main__":
    if sys.argv[1:]:
        assert main(["predict", "run", "tile.npz", "--overwrite", "--out", "p.h5"]) == 0  # imports
        seconds = [measure(partial(predict, options)) for options in ("", "--metrics")]
        if job.is_root:
            print(*seconds)
    else:
        with in_temporary_folder():
            save_model_and_volume()
            print_head("work", "peer")
            titles = [f"`predict{more}` on 2 ranks | one rank" for more in ("", " --metrics")]
            compare(titles, partial(time_job, 1), partial(time_job, 2))
