"""Training jobs that lose ranks, and their undisturbed reference."""

from __future__ import annotations

from pathlib import Path

import numpy as np

from mpidl.checkpoint import read_checkpoint
from tests.jobs.helpers import Job, finish, mpidl, start

SPARE = "fault.mode=spare", "fault.spares=1"
SHRINK = ("fault.mode=shrink",)


def train(
    ranks: int,
    folder: Path,
    *settings: str,
    faults: str = "",
    overwrite: bool = True,
    program: tuple[str, ...] = ("mpidl",),
    **environment: str,
) -> Job:
    """A run of 21 steps."""
    sets = [word for text in ("train.epochs=1", *settings) for word in ("--set", text)]
    more = [*(["--simulate", faults] if faults else []), *(["--overwrite"] if overwrite else [])]
    command = *program, "train", str(folder / "run.toml"), "--json", *sets, *more
    return finish(start(ranks, *command, launcher=("--with-ft", "ulfm"), **environment))


def train_undisturbed(ranks: int, folder: Path, *settings: str) -> Job:
    """Run the steps of `train` on a pool of ranks, without fault tolerance."""
    sets = [word for text in ("train.epochs=1", *settings) for word in ("--set", text)]
    return mpidl(ranks, "train", str(folder / "run.toml"), "--overwrite", *sets)


def parameters(folder: Path) -> np.ndarray:
    return read_checkpoint(folder / "run" / "checkpoints" / "step-00000021.h5").buffers[
        "parameters"
    ]
