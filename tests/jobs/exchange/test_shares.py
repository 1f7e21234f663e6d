"""Ranks with unequal shares of the batches."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.jobs.helpers import MODULE, finish, has_line, mpidl, require, start


def losses(folder: Path, ranks: int, *options: str) -> list[float]:
    sets = [word for text in options for word in ("--set", text)]
    job = mpidl(ranks, "train", str(folder / "run.toml"), "--overwrite", "--json", *sets)
    assert job.status == 0, job.err
    records = map(json.loads, (folder / "run/metrics.jsonl").read_text().splitlines())
    return [record["loss"] for record in records if record["kind"] == "step"]


@pytest.mark.ci("[3,1,2]")
@pytest.mark.slow
@pytest.mark.parametrize("shares", ["[3,1,2]", "measured", "[3,1,2] of PyTorch"])
def test_the_loss_curve_is_that_of_equal_shares(run_folder: Path, shares: str) -> None:
    shares, _, module = shares.partition(" of ")
    options = ("optim.lr=0.005", "sync.strategy=allreduce")
    if module:
        require("torch")
        options += (MODULE, "model.dropout=0", "model.norm=false")
    even = losses(run_folder, 3, *options)
    assert losses(run_folder, 3, *options, f"train.shares={shares}") == pytest.approx(
        even, rel=1e-3
    )


def test_a_list_that_does_not_fit(run_folder: Path) -> None:
    job = mpidl(2, "train", str(run_folder / "run.toml"), "--set", "train.shares=[1,2,3]")
    assert job.status == 1 and has_line(job.err, "train.shares", "3 entries", "2 rank")


# Each reading of this clock advances it by 1 ms, so measured speeds do not depend on the machine
VIRTUAL_CLOCK = """
import sys, types
from mpidl.cli.main import main
from mpidl.train.feed import shares
from mpidl.train.observers import faults
now = 0.0
def advance(seconds=0.001):
    global now
    now += seconds
    return now
clock = types.SimpleNamespace(monotonic=advance, perf_counter=advance, sleep=advance)
shares.time = faults.time = clock
sys.exit(main(sys.argv[1:]))
"""


@pytest.mark.slow
def test_a_slow_rank_is_named(run_folder: Path) -> None:
    sets = ("--set", "train.epochs=4", "--set", "train.global_batch=15")
    command = "train", str(run_folder / "run.toml"), "--simulate", "slow:1x30", *sets
    job = finish(start(2, "python", "-c", VIRTUAL_CLOCK, *command))
    assert job.status == 0 and job.err.count("median") == 1, job.err
    assert has_line(job.err, "rank 1 ", "median", 'train.shares = "measured"'), job.err
