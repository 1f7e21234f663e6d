"""What a rank has recorded can be read, whatever has happened to it or to its file."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from mpidl.comm import activity, journal, phases
from mpidl.comm.fault import flight
from mpidl.comm.fault.recorder import Recorder
from mpidl.errors import DataError


@pytest.fixture(params=["C", "Python"])
def recorder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> Iterator[Recorder]:
    """Phases are written by a C function where it was compiled."""
    if request.param == "Python":
        monkeypatch.setattr("mpidl.comm.fault.recorder._enter", None)
    phases.enter("setup", 0)
    made = Recorder(tmp_path, 2, 4)
    yield made
    made.close()
    phases.enter("setup", 0)


def test_phases_are_read_in_order(recorder: Recorder) -> None:
    begun = time.time()
    for step in range(1, 100):
        for phase in ("read", "forward", "reduce"):
            phases.enter(phase, step)
    (found,) = flight.read(recorder.path)
    assert (found.rank, found.ranks, found.process) == (2, 4, os.getpid())
    assert len(found.events) == flight.KEPT
    assert (found.last.phase, found.last.step) == ("reduce", 99)
    assert begun - 1 <= found.last.time <= time.time() + 1 and found.end == ""
    first = found.events[0].time  # a fast processor gives neighbors the same time
    assert found.phase_at(first) == [event for event in found.events if event.time == first][-1]


def test_collectives_and_signals_are_recorded(recorder: Recorder, context: Any) -> None:
    one = activity.Activity(context.comm, "world")
    phases.enter("reduce", 7)
    for _ in range(journal.CALLS):  # more than there is room for
        with one.during("all_reduce", np.ones(2), "sum", "gradients"):
            pass
    with suppress(ValueError), one.during("gather"):
        raise ValueError
    with one.during("broadcast", np.ones(4)):
        journal.latest.entry[journal.PEER] = 3
        (found,) = flight.read(recorder.path)
    assert found.call and (found.call.what, found.call.peer) == ("broadcast", 3)
    assert len(found.collectives) == journal.CALLS
    first, failed = found.collectives[0], found.collectives[-2]
    assert (first.what, first.nbytes, first.state) == ("all_reduce (sum), gradients", 16, "done")
    assert (first.step, first.phase, failed.state) == (7, "reduce", "failed")
    assert found.events[0].time <= first.begun <= first.ended <= found.call.begun
    before = signal.signal(signal.SIGUSR2, lambda number, frame: None)
    os.kill(os.getpid(), signal.SIGUSR2)
    signal.signal(signal.SIGUSR2, before)
    assert flight.read(recorder.path)[0].signals == (signal.SIGUSR2,)


def test_an_error_names_its_rank(tmp_path: Path) -> None:
    for rank, error, causes in (
        (0, DataError("is damaged", where="rank 3, x.h5", agreed=True), (3,)),
        (1, DataError("is damaged", where="x.h5", agreed=True), ()),
        (2, ValueError("odd"), (2,)),
    ):
        made = Recorder(tmp_path, rank, 4)
        made.close(error)
        (found,) = flight.read(made.path)
        assert (found.end, found.causes) == ("error", causes) and str(error) in found.reason


@pytest.mark.ci
def test_the_record_outlives_kill_9(tmp_path: Path) -> None:
    code = f"""
import os, pathlib
from mpidl.comm import phases
from mpidl.comm.fault.recorder import Recorder
made = Recorder(pathlib.Path({str(tmp_path)!r}), 0, 1)
phases.enter("checkpoint", 7)
os.kill(os.getpid(), 9)
"""
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == -signal.SIGKILL
    (found,) = flight.read_all(tmp_path)
    assert (found.last.phase, found.last.step, found.end) == ("checkpoint", 7, "")


@pytest.mark.ci
@given(st.data())
def test_a_damaged_file_is_read_or_refused(data: st.DataObject) -> None:
    raw = bytearray(flight.SIZE)
    flight.HEADER.pack_into(raw, 0, flight.MAGIC, 0, 1, 9, 1e9, 5.0, b"node")
    for _ in range(data.draw(st.integers(0, 12))):
        at = data.draw(st.integers(0, flight.AT_RING + 64))
        piece = data.draw(st.binary(max_size=16))
        raw[at : at + len(piece)] = piece
    path = Path(f"/tmp/mpidl-test-{os.getpid()}.flight")
    path.write_bytes(raw[: data.draw(st.sampled_from([len(raw), 0, 100, flight.SIZE - 1]))])
    try:
        records = flight.read(path)
    except DataError as error:
        assert error.file == str(path)
    else:
        assert all(record.last.phase in phases.PHASES for record in records)
        assert all(record.reason.replace("\n", "").isprintable() for record in records)
    finally:
        path.unlink()


def test_times_and_memory_are_summed(recorder: Recorder) -> None:
    for step in (1, 2):
        phases.enter("read", step)
        time.sleep(0.02)
        phases.enter("forward")
    phases.enter("finish")
    recorder.close()
    (found,) = flight.read(recorder.path)
    assert found.totals["read"] >= 0.04 and found.totals["forward"] > 0
    assert sum(found.totals.values()) <= found.seen - found.started + 1
    assert found.memory > 1 << 20


def test_the_ranks_of_a_node_share_one_file(tmp_path: Path) -> None:
    """Rank 5 has died before it wrote its record. Rank 4 receives more signals than are kept."""
    handler = signal.signal(signal.SIGUSR2, lambda number, frame: None)
    for number in (2, 0):
        made = Recorder(tmp_path, 4 + number, 8, slot=flight.NodeSlot(1, number, 3))
        for _ in range(2 * flight.SIGNAL_BYTES if number == 0 else 0):
            signal.raise_signal(signal.SIGUSR2)
            made.signals()
        made._watchdog_reports(f"reason {number}", [1])
        made.close()
    signal.signal(signal.SIGUSR2, handler)
    assert len(list(tmp_path.iterdir())) == 1
    records = flight.read_all(tmp_path)
    assert [(record.rank, record.reason) for record in records] == [
        (4, "reason 0"),
        (6, "reason 2"),
    ]
    assert [len(record.signals) for record in records] == [flight.SIGNALS, 0]
    assert all("_watchdog_reports" in record.stack.calls[2] for record in records)


def test_per_rank_files_of_earlier_releases_are_read(tmp_path: Path) -> None:
    raw = bytearray(flight.SIZE)
    flight.HEADER.pack_into(raw, 0, b"mpidlFR2", 1, 2, 9, 1e9, 5.0, b"node")
    (tmp_path / "rank-00001.flight").write_bytes(raw + bytes([signal.SIGTERM]))
    (tmp_path / "rank-00001.stacks").write_text('Thread 0x1 (x):\n  File "a.py", line 3 in f\n')
    (record,) = flight.read_all(tmp_path)
    assert (record.rank, record.signals) == (1, (signal.SIGTERM,))
    assert record.stack.calls == ('File "a.py", line 3 in f',)
