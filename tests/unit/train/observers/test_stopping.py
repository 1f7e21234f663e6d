"""What a run says when its launcher ends it."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from mpidl.train.observers import defaults as stopping
from mpidl.train.observers.defaults import ResumeHint, StopObserver, resuming
from mpidl.train.observers.events import RunStart, SavedRecord


def test_a_signal_tells_what_is_saved_and_how_to_go_on(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shown = tmp_path / "errors"
    monkeypatch.setattr(
        stopping, "_open_stderr", lambda process: os.open(shown, os.O_WRONLY | os.O_CREAT)
    )
    monkeypatch.setattr("sys.argv", ["/bin/mpidl", "train", "my run.toml", "--overwrite"])
    hint = ResumeHint(tmp_path / "run", 2)
    stop = StopObserver(hint.tell)
    start = RunStart(0, 2, 100, 0)
    for observer in (hint, stop):
        observer.run_started(start)
    try:
        hint.saved(SavedRecord(40, tmp_path / "run", best=False))
        for _ in range(2):
            os.kill(os.getpid(), signal.SIGTERM)
    finally:
        stop.close()
        hint.close()
    text = shown.read_text()
    assert stop.stop_requested and text.count("step 40") == 1
    assert "mpirun -n 2 mpidl train 'my run.toml' --auto-resume\n" in text
    assert f"kill -USR1 {os.getppid()}" in text


def test_a_parent_that_is_no_launcher_is_left_alone() -> None:
    assert stopping._open_stderr(os.getpid()) is None


def test_the_command_of_a_script_is_kept() -> None:
    found = resuming(["fit.py", "--lr", "1"], 4)
    assert found == "mpirun -n 4 python fit.py --lr 1".split()  # noqa: SIM905


def test_a_signal_during_close_does_not_use_the_closed_descriptor(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stopping, "_open_stderr", lambda process: os.open(os.devnull, os.O_WRONLY))
    hint, close, closed = ResumeHint(tmp_path, 1), os.close, []

    def close_then_signal(descriptor: int) -> None:
        closed.append(descriptor)
        close(descriptor)
        hint.tell()

    with monkeypatch.context() as patch:
        patch.setattr(os, "close", close_then_signal)
        hint.close()
    assert len(closed) == 1
