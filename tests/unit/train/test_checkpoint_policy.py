"""When to save, what to keep, and which checkpoints are given up."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
from hypothesis import given
from hypothesis import strategies as st

from mpidl import checkpoint as ckpt
from mpidl.base.log import route_messages
from mpidl.checkpoint.restarts import MAX_FAILED_RESTARTS
from tests.support.checkpoints.files import save


def lost_share(interval: float, cost: float, between: float) -> float:
    """Time lost for each second of work, with failures at random (Daly 2006, equation 13)."""
    return between * np.expm1((interval + cost) / between) / interval


@given(st.floats(0.1, 600), st.floats(3600, 3e6))
def test_no_other_interval_loses_much_less(cost: float, between: float) -> None:
    best = ckpt.best_interval(cost, between)
    least = min(lost_share(best * factor, cost, between) for factor in (0.5, 0.8, 1.25, 2))
    assert lost_share(best, cost, between) <= least * 1.0001


def test_a_checkpoint_that_costs_more_than_failures_leave_time_for() -> None:
    assert ckpt.best_interval(100, 10) == 10


def test_multiples_of_a_number_of_steps_are_kept(tmp_path: Path, context: Any) -> None:
    for step in range(1, 9):
        ckpt.retain(save(tmp_path, step, context, keep=9), keep=2, every=3)
    assert [ckpt.step_in_name(path) for path in ckpt.list_checkpoints(tmp_path)] == [8, 7, 6, 3]


def test_a_checkpoint_is_given_up_after_restarts_that_failed(tmp_path: Path, context: Any) -> None:
    said: list[str] = []
    newest = [save(tmp_path, step, context) for step in (1, 2)][1]
    for _ in range(MAX_FAILED_RESTARTS):
        with route_messages(said.append):
            ckpt.give_up_bad(tmp_path)
        assert newest.is_file() and not said
        ckpt.note_restart(newest)
    with route_messages(said.append):
        ckpt.give_up_bad(tmp_path)
    assert "--resume-from" in said[0] and newest.name in said[0]
    assert ckpt.load_latest(tmp_path, print).meta.step == 1
    assert ckpt.read_checkpoint(tmp_path / f"{newest.name}.bad").meta.step == 2
    for _ in range(MAX_FAILED_RESTARTS + 1):  # the only one that is left stays
        ckpt.note_restart(tmp_path / "step-00000001.h5")
    with route_messages(said.append):
        ckpt.give_up_bad(tmp_path)
    assert len(said) == 1 and len(ckpt.list_checkpoints(tmp_path)) == 1


def test_progress_clears_the_count(tmp_path: Path, context: Any) -> None:
    newest = [save(tmp_path, step, context) for step in (1, 2)][1]
    for _ in range(2 * MAX_FAILED_RESTARTS):
        ckpt.note_restart(newest)
        ckpt.forget_restarts(tmp_path)
    ckpt.give_up_bad(tmp_path)
    assert newest.is_file()
    (tmp_path / ckpt.RESTARTS).write_text("no JSON")
    ckpt.note_restart(newest)
    ckpt.give_up_bad(tmp_path)
    assert newest.is_file()
