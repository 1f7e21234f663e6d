"""Jobs whose ranks divide the model, and that go on without some of them."""

from __future__ import annotations

import re
from pathlib import Path

import numpy as np
import pytest

from tests.jobs.helpers import resumed_step
from tests.support.jobs.fault_tolerance import (
    SHRINK,
    SPARE,
    parameters,
    train,
    train_undisturbed,
)

pytestmark = pytest.mark.slow

COPIES = "fault.copy_steps=4"


def test_a_spare_takes_a_place_in_the_mesh_and_changes_no_bit(run_folder: Path) -> None:
    pipeline = "parallel.pipeline=2"
    lost = train(5, run_folder, *SPARE, COPIES, pipeline, faults="kill:1@reduce=10")
    assert lost.status == 0 and lost.result["ranks"] == 4, lost.err
    assert resumed_step(lost.err, "memory") == 8, lost.err
    found = parameters(run_folder)
    clean = train_undisturbed(4, run_folder, pipeline)
    assert clean.status == 0, clean.err
    np.testing.assert_array_equal(found, parameters(run_folder))


def test_fewer_replicas_then_a_waiting_rank_then_whole_models(run_folder: Path) -> None:
    """Of two replicas on two ranks each one is left, then that one, then one rank for all."""
    faults = "kill:3@reduce=6 kill:0@reduce=11 kill:1@reduce=16"
    settings = "parallel.tensor=2", COPIES
    lost = train(4, run_folder, *SHRINK, *settings, faults=faults)
    assert lost.status == 0 and lost.result["steps"] == 21, lost.err
    ranks = re.findall(r"continuing with\D*(\d)", lost.err)
    assert ranks == ["2", "2", "1"], lost.err
    assert lost.err.count("from memory") == 3, lost.err
