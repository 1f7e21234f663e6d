"""Limits of the watchdog are learned from the run, and kept in its folder."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from mpidl.comm.fault.limits import FLOORS, Limits, load
from tests.paths import ROOT


class Clock:
    now = 0.0

    def __call__(self) -> float:
        return self.now


@pytest.mark.static
def test_every_phase_of_a_run_is_known() -> None:
    texts = (path.read_text() for path in (ROOT / "mpidl").rglob("*.py"))
    phases = {phase for text in texts for phase in re.findall(r'phases\.enter\("(\w+)"', text)}
    for phase in phases:
        limits = Limits(None, {})
        limits.entered(phase, 1)
        assert limits.part in FLOORS, phase


def test_each_part_has_its_own_limit(tmp_path: Path) -> None:
    clock, path = Clock(), tmp_path / "limits.json"
    limits = Limits(path, {}, clock)

    def after(seconds: float, phase: str) -> float:
        clock.now += seconds
        limits.entered(phase, 1)
        return limits.allowed()

    assert limits.allowed() == FLOORS["setup"]
    assert after(5, "read") == FLOORS["first step"]
    assert after(1, "reduce") == FLOORS["first step"]
    assert after(50, "read") == FLOORS["step"]
    assert after(20, "reduce") == FLOORS["step"]  # that step is not over
    assert after(10, "read") == 20 * 30
    assert after(1, "evaluate") == FLOORS["evaluate"]
    assert after(7200, "checkpoint") == FLOORS["checkpoint"]
    assert after(1, "evaluate") == 7200 + 3600
    assert after(9000, "setup") == FLOORS["setup"]  # ranks were lost in the evaluation
    assert limits.longest["evaluate"] == 7200
    limits.save()
    assert load(path) == limits.longest
    assert Limits(None, load(path), clock).longest["step"] == 30


@pytest.mark.parametrize("text", ["", "{", "[]", '{"step": "x"}', '{"step": -1}'])
def test_a_damaged_file_teaches_nothing(tmp_path: Path, text: str) -> None:
    (tmp_path / "x").write_text(text)
    assert load(tmp_path / "x") == {} and load(tmp_path / "y") == {}
