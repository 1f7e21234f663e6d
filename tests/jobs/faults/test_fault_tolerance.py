"""Jobs that lose ranks to kill -9 and go on in the same processes."""

from __future__ import annotations

import re
import sys
from pathlib import Path

import numpy as np
import pytest

from mpidl.report.metrics import read_metrics
from tests.gpu.mock_cupy.compiler import require_compiler
from tests.jobs.helpers import MODULE, has_line, require
from tests.support.jobs.fault_tolerance import SHRINK, SPARE, parameters, train, train_undisturbed

pytestmark = pytest.mark.slow


def kinds(folder: Path) -> list[str]:
    return [one["kind"] for one in read_metrics(folder / "run" / "metrics.jsonl")]


@pytest.mark.ci("cnn")
@pytest.mark.parametrize("settings", [(), (MODULE,)], ids=["cnn", "PyTorch"])
def test_a_spare_takes_the_place_of_rank_0_and_changes_no_bit(
    run_folder: Path, settings: tuple[str, ...]
) -> None:
    if settings:
        require("torch")
    lost = train(3, run_folder, *SPARE, *settings, faults="kill:0@reduce=10")
    assert lost.status == 0 and lost.result["ranks"] == 2, lost.err
    assert "lost rank 0" in lost.err and has_line(lost.err, "continuing", "2 rank")
    records = read_metrics(run_folder / "run" / "metrics.jsonl")
    assert [one["step"] for one in records if one["kind"] == "step"] == list(range(1, 22))
    found = parameters(run_folder)
    clean = train_undisturbed(2, run_folder, *settings)
    assert clean.status == 0, clean.err
    np.testing.assert_array_equal(found, parameters(run_folder))


def test_two_ranks_are_lost_one_after_the_other(run_folder: Path) -> None:
    """One in a step of ZeRO, whose state is partitioned, and one in the evaluation."""
    zero = "sync.strategy=zero", "fault.copy_steps=5"
    lost = train(3, run_folder, *SHRINK, *zero, faults="kill:1@reduce=12 kill:0@evaluate")
    assert lost.status == 0 and lost.result["ranks"] == 1, lost.err
    assert lost.result["steps"] == 21
    assert kinds(run_folder).count("evaluation") == 1


@pytest.mark.parametrize(
    ("strategy", "faults"),
    [
        ("local_sgd", "kill:1@backward=12"),
        ("gossip", "kill:1@backward=12"),
        ("parameter_server", "kill:1@backward=7 kill:3@reduce=11"),  # a worker, then the server
        ("parameter_server sync.overlap=true", "kill:3@reduce=11"),
    ],
)
def test_other_strategies_go_on_from_copies(run_folder: Path, strategy: str, faults: str) -> None:
    settings = *f"sync.strategy={strategy}".split(), "fault.copy_steps=5"
    lost = train(4, run_folder, *SHRINK, *settings, faults=faults)
    assert lost.status == 0 and lost.result["steps"] == 21, lost.err
    assert re.search(r"resuming\D*10\b.*memory", lost.err), lost.err


def test_a_stopped_rank_does_not_keep_the_others_from_going_on(run_folder: Path) -> None:
    """They cannot ask it whether it goes on with them; nor can a later one that hangs."""
    faults = "kill:2@reduce=5 stop:3@reduce=5 hang:1@reduce=12"
    lost = train(4, run_folder, *SHRINK, "sync.watchdog=10", faults=faults)
    assert lost.status == 0 and lost.result["ranks"] == 1, lost.err


def test_the_best_checkpoint_comes_after_a_loss_while_it_is_written(run_folder: Path) -> None:
    """The two ranks that are left have the shares that they had."""
    lost = train(3, run_folder, *SHRINK, "train.shares=[1,2,3]", faults="kill:1@checkpoint")
    assert lost.status == 0 and lost.result["ranks"] == 2, lost.err
    names = sorted(path.name for path in (run_folder / "run/checkpoints").iterdir())
    assert names == ["best.h5", "step-00000021.h5"]


def test_gpus_that_exchange_by_nccl_go_on_without_a_rank(run_folder: Path) -> None:
    """A sum that waits for the lost one ends, and those that are left connect anew."""
    require_compiler()
    played = sys.executable, "-m", "tests.gpu.mock_cupy.run", "devices=3"
    lost = train(
        3, run_folder, *SHRINK, faults="kill:1@reduce=5", program=played, MPIDL_BACKEND="auto"
    )
    assert lost.status == 0 and lost.result["ranks"] == 2, lost.err
    assert "gradients: NCCL 2.27 over 3 GPUs" in lost.err and "lost rank 1" in lost.err


def test_a_run_that_a_fault_ends_does_not_exit_with_zero(run_folder: Path) -> None:
    assert train(2, run_folder, faults="kill:1@step=6").status


def test_a_spare_replaces_a_worker_of_a_server(run_folder: Path) -> None:
    settings = "fault.mode=spare", "fault.spares=1", "sync.strategy=parameter_server"
    job = train(3, run_folder, *settings, faults="kill:0@step=6")
    assert job.status == 0 and parameters(run_folder).size, job.err
