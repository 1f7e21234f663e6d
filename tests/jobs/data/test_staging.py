"""Training on data that are copied to the nodes meanwhile."""

from __future__ import annotations

import sys
from pathlib import Path

import numpy as np
import pytest

from tests.jobs.helpers import finish, mpidl, start

LOST_IN_COPYING = """
import os, signal, sys
from mpidl.cli.main import main
from mpidl.data.storage.locations import LocalSource
read = LocalSource.read_into
def die(self, name, offset, out):
    if name.endswith(".h5") and os.environ["OMPI_COMM_WORLD_RANK"] == "0":
        os.kill(os.getpid(), signal.SIGKILL)
    read(self, name, offset, out)
LocalSource.read_into = die
sys.exit(main(sys.argv[1:]))
"""


def test_a_run_from_copies_equals_one_from_the_data(run_folder: Path) -> None:
    config = str(run_folder / "run.toml")
    plain = mpidl(2, "train", config, "--json")
    folder = f"stage.folder={run_folder}/$MPIDL_TEST_DISK"
    staged = mpidl(
        2, "train", config, "--overwrite", "--json", "--set", folder, MPIDL_TEST_DISK="disk"
    )
    assert staged.status == 0, staged.err
    for name in ("loss", "accuracy"):
        assert staged.result[name] == plain.result[name]
    assert len(list((run_folder / "disk").glob("mpidl-copies-*/*/manifest.json"))) == 2


def test_a_damaged_copy_source_ends_all_ranks(run_folder: Path) -> None:
    path = run_folder / "train/shard-00001.h5"
    raw = np.frombuffer(path.read_bytes(), np.uint8).copy()
    raw[-100] ^= 1
    path.write_bytes(raw.tobytes())
    job = mpidl(
        2, "train", str(run_folder / "run.toml"), "--set", f"stage.folder={run_folder}/disk"
    )
    assert job.status == 1 and "damaged" in job.err and "shard-00001.h5" in job.err
    assert not list((run_folder / "run").glob("checkpoints/*.h5"))


def test_a_url_without_a_folder_for_copies(run_folder: Path) -> None:
    job = mpidl(1, "train", str(run_folder / "run.toml"), "--set", "data.train=s3://bucket/x")
    assert job.status == 1 and "--set stage.folder" in job.err


@pytest.mark.slow
def test_the_rank_that_copies_is_lost(run_folder: Path) -> None:
    """The others take over what it has begun, and train on."""
    settings = f"stage.folder={run_folder}/disk", "fault.mode=shrink", "train.epochs=1"
    command = ["train", str(run_folder / "run.toml"), "--json"]
    command += [word for text in settings for word in ("--set", text)]
    launcher = "--with-ft", "ulfm"
    job = finish(start(3, sys.executable, "-c", LOST_IN_COPYING, *command, launcher=launcher))
    assert job.status == 0 and job.result["steps"] == 21 and job.result["ranks"] == 2, job.err
