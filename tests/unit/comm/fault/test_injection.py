"""Simulated faults happen where they should, once in a run."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from mpidl.comm import phases
from mpidl.comm.fault import injection
from mpidl.comm.fault.injection import Injector, SimulatedError, parse
from tests.support.raising import raises


@pytest.fixture(autouse=True)
def quiet_phase() -> Iterator[None]:
    phases.enter("setup", 0)
    yield
    phases.enter("setup", 0)


def test_an_exception_comes_at_its_step_and_once_in_a_run(tmp_path: Path) -> None:
    faults = parse("error:1@backward=3", 2)
    injector = Injector(faults, 1, tmp_path)
    for step in (1, 2, 3):
        phases.enter("read", step)
        if step < 3:
            phases.enter("backward")
    with pytest.raises(SimulatedError):
        phases.enter("backward")
    phases.enter("backward", 4)
    injector.close()
    resumed = Injector(faults, 1, tmp_path)
    assert resumed.waiting == []
    resumed.close()
    other = Injector(faults, 0, tmp_path)
    assert other.waiting == []
    other.close()


def test_nothing_happens_after_the_end(tmp_path: Path) -> None:
    Injector(parse("error:0@checkpoint", 1), 0, tmp_path).close()
    phases.enter("checkpoint", 5)


def test_a_slow_rank_stays_slow_in_a_resumed_run(tmp_path: Path) -> None:
    for _ in range(2):
        phases.enter("setup", 0)
        injector = Injector(parse("slow:0x5@step=2", 1), 0, tmp_path)
        phases.enter("read", 1)
        assert injector.slower == 1
        phases.enter("read", 2)
        assert injector.slower == 5
        injector.close()


def test_a_full_disk_refuses_blocks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in injection.DISK_CALLS:
        monkeypatch.setattr(os, name, getattr(os, name))
    injector = Injector(parse("full:checkpoint", 1), 0, tmp_path)
    phases.enter("checkpoint", 1)
    with raises(OSError, errno=errno.ENOSPC), (tmp_path / "x").open("wb") as file:
        os.posix_fallocate(file.fileno(), 0, 9)
    injector.close()


def test_a_fault_that_two_threads_reach_together_happens_once(tmp_path: Path) -> None:
    injector = Injector(parse("error:0@backward=3", 1), 0, tmp_path)
    injector.close()
    injector.waiting = list(injector.faults)
    with pytest.raises(SimulatedError):
        injector._trigger(injector.faults[0])
    injector._trigger(injector.faults[0])  # the second thread had already seen it as pending
