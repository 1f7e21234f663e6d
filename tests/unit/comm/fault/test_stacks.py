"""A rank that crashes says where."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from mpidl.comm.fault import flight
from mpidl.comm.fault.diagnosis import diagnose

CRASH = """
import faulthandler, pathlib, threading, time
from mpidl.comm.fault.recorder import Recorder
Recorder(pathlib.Path({folder!r}), 0, 2)
threading.Thread(target=time.sleep, args=(9,), daemon=True).start()
def strike():
    faulthandler._sigsegv()
strike()
"""


def test_a_segmentation_fault_is_told_from_a_kill(tmp_path: Path) -> None:
    code = CRASH.format(folder=str(tmp_path))
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == -11
    (found,) = flight.read_all(tmp_path)
    assert found.stack.crash == "Segmentation fault" and "in strike" in found.stack.calls[0]
    verdict = diagnose([found])
    assert verdict.what == "crashed" and "Segmentation fault" in verdict.sentence
    assert found.stack.calls[0] in verdict.sentence


def test_write_after_close_does_nothing(tmp_path: Path) -> None:
    """The watchdog thread can report while the main thread closes the flight recorder."""
    (tmp_path / "rank.stacks").touch()
    writer = flight.Stacks(tmp_path / "rank.stacks")
    writer.close()
    writer.write()
    assert (tmp_path / "rank.stacks").read_text() == ""
