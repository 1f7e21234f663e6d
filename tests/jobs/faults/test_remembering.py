"""Jobs that crash, and others that go on from what they have left in memory."""

from __future__ import annotations

import shutil
from pathlib import Path

import numpy as np
import pytest

from mpidl.checkpoint import read_checkpoint
from mpidl.collectives.shared import FOLDER
from tests.jobs.helpers import Job, finish, mpidl, resumed_step, start
from tests.support.hosts import Hosts

pytestmark = pytest.mark.needs("cluster")


def command(folder: Path, run: str, *more: str) -> tuple[str, ...]:
    """A run of 42 steps with a checkpoint at step 21, and a state in memory every 5."""
    sets = "train.epochs=2", "checkpoint.memory_steps=5", f"train.output={folder}/{run}"
    words = [word for text in sets for word in ("--set", text)]
    return "train", str(folder / "run.toml"), *words, *more


def crash(folder: Path, fault: str) -> Job:
    job = finish(start(2, "mpidl", *command(folder, "lost", "--auto-resume", "--simulate", fault)))
    assert job.status == 137, job.err
    return job


def left() -> set[Path]:
    return set(FOLDER.glob("mpidl-state-*"))


def test_a_crashed_run_goes_on_from_memory_and_changes_no_bit(run_folder: Path) -> None:
    others = left()
    crash(run_folder, "kill:1@reduce=18")
    assert len(left() - others) == 1
    job = crash(run_folder, "kill:0@reduce=33")
    assert resumed_step(job.err, "memory") == 15
    done = mpidl(2, *command(run_folder, "lost", "--auto-resume"))
    assert done.status == 0 and resumed_step(done.err, "memory") == 30, done.err
    assert left() == others
    assert mpidl(2, *command(run_folder, "whole")).status == 0
    found, whole = (
        read_checkpoint(run_folder / name / "checkpoints/step-00000042.h5")
        for name in ("lost", "whole")
    )
    assert found.meta.metrics == whole.meta.metrics
    for name, array in whole.buffers.items():
        np.testing.assert_array_equal(found.buffers[name], array, err_msg=name)


@pytest.mark.slow
def test_a_lost_node_leaves_its_state_with_its_partner(run_folder: Path) -> None:
    with Hosts(run_folder) as hosts:
        local = "--set", "checkpoint.local=$TMPDIR"
        words = "mpidl", *command(run_folder, "nodes", "--auto-resume", *local)
        job = hosts.run(2, *words, "--simulate", "kill:1@reduce=18")
        assert job.status in (14, 137), job.err  # as the supervisor expects
        [kept] = hosts.local_tmp(1).glob("mpidl-state-*")
        [lost] = hosts.local_tmp(2).glob("mpidl-state-*")
        assert len(list(kept.iterdir())) == 4  # two steps of this rank, and of its partner
        shutil.rmtree(lost)
        done = hosts.run(2, *words)
        assert done.status == 0 and resumed_step(done.err, "memory") == 15, done.err
