"""A short run that is interrupted ends with the same bits as one that is not."""

from __future__ import annotations

from pathlib import Path

import numpy as np

from mpidl import checkpoint as ckpt
from tests.jobs.helpers import mpidl, resumed_step


def check_resumed(config: str, folder: Path, middle: int, end: int) -> None:
    """Interrupt a run of one rank, and go on with it on two.

    Args:
        config: Of the run.
        folder: For the runs straight/ and halves/.
        middle: The step of the interruption, inside an epoch.
        end: The last step, that of an epoch, so that metrics are compared too.
    """
    for run, ranks, steps in ("straight", 2, end), ("halves", 1, middle), ("halves", 2, end):
        resume = ["--resume"] if (folder / run).exists() else []
        sets = f"train.output={folder}/{run}", f"train.max_steps={steps}"
        sets += ("train.micro_batches=4",)  # for equal bits on both numbers of ranks
        words = [word for text in sets for word in ("--set", text)]
        job = mpidl(ranks, "train", config, *words, *resume)
        assert job.status == 0, job.err
        assert resumed_step(job.err) == (middle if resume else None), job.err
    straight, halves = (
        ckpt.read_checkpoint(ckpt.list_checkpoints(folder / run / "checkpoints")[0])
        for run in ("straight", "halves")
    )
    assert straight.meta.step == halves.meta.step == end
    assert straight.meta.metrics == halves.meta.metrics
    for name, array in straight.buffers.items():
        np.testing.assert_array_equal(array, halves.buffers[name], err_msg=name)
