"""metrics.jsonl and TensorBoard events."""

from __future__ import annotations

import errno
import json
import os
import queue
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from mpidl.base.log import route_notes
from mpidl.report import tensorboard
from mpidl.report.metrics import MetricsLog, read_metrics


@pytest.mark.ci
def test_records_are_appended_and_read(tmp_path: Path) -> None:
    for start in (1, 3):
        log = MetricsLog(tmp_path)
        for step in (start, start + 1):
            log.add("step", step, {"loss": 1 / step, "epoch": 0})
        log.close()
    records = read_metrics(tmp_path / "metrics.jsonl")
    assert [record["step"] for record in records] == [1, 2, 3, 4]
    assert records[1] == {"kind": "step", "step": 2, "loss": 0.5, "epoch": 0}
    assert list((tmp_path / "tensorboard").glob("events.*"))


def test_steps_that_ran_again_count_once(tmp_path: Path) -> None:
    path = tmp_path / "metrics.jsonl"
    lines: list[dict[str, Any]] = [{"kind": "step", "step": step, "run": 1} for step in range(1, 6)]
    lines.append({"kind": "resume", "step": 3})
    lines += [{"kind": "step", "step": step, "run": 2} for step in (4, 5)]
    path.write_text("\n".join(map(json.dumps, lines)) + '\n{"kind": "st')  # a job was killed
    records = [record for record in read_metrics(path) if record["kind"] == "step"]
    assert [(record["step"], record["run"]) for record in records] == [
        (1, 1),
        (2, 1),
        (3, 1),
        (4, 2),
        (5, 2),
    ]


def test_a_line_that_was_cut_off_spoils_no_other(tmp_path: Path) -> None:
    path = tmp_path / "metrics.jsonl"
    path.write_text('{"kind": "step", "step": 1}\n{"kind": "step", "step": 2}\n{"kind": "st')
    log = MetricsLog(tmp_path)
    log.add("resume", 1, {})
    log.add("step", 2, {"run": 2})
    log.close()
    assert [(record["step"], record.get("run")) for record in read_metrics(path)] == [
        (1, None),
        (1, None),
        (2, 2),
    ]


def test_a_full_disk_is_said_once(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    class Full:
        def write(self, text: str) -> None:
            raise OSError(errno.ENOSPC, "No space left on device")

        def close(self) -> None:
            raise OSError(errno.ENOSPC, "No space left on device")

    log = MetricsLog(tmp_path)
    log._file.close()
    log._file = Full()  # type: ignore[assignment]
    for step in range(3):
        log.add("step", step, {"loss": 1.0})
    log.close()
    assert capsys.readouterr().err.count(os.strerror(errno.ENOSPC)) == 1


@pytest.mark.ci
def test_tensorboard_events_need_no_pytorch(tmp_path: Path) -> None:
    (tmp_path / "torch.py").write_text("raise SystemExit('PyTorch takes seconds')")
    code = "from pathlib import Path; from mpidl.report.metrics import MetricsLog as Log\n"
    code += "log = Log(Path('run')); log.add('step', 1, {'loss': 1.0}); log.close(); import torch"
    command = [sys.executable, "-c", code]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert done.stderr == "PyTorch takes seconds\n"  # of the last line, once the events are there
    assert list((tmp_path / "run" / "tensorboard").iterdir())


def test_without_tensorboard_there_is_no_note(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "tensorboardX", None)
    notes: list[str] = []
    with route_notes(notes.append):
        log = MetricsLog(tmp_path)
    log.add("step", 1, {"loss": 1.0})
    log.close()
    assert not notes
    assert len(read_metrics(tmp_path / "metrics.jsonl")) == 1


def test_quick_steps_do_not_pile_up_for_tensorboard(monkeypatch: pytest.MonkeyPatch) -> None:
    """Else the run would wait for their curves at its end; metrics.jsonl has all."""
    monkeypatch.setattr(tensorboard, "MAX_WAITING", 3)
    board: Any = SimpleNamespace(records=queue.SimpleQueue())
    for step in range(5):
        tensorboard.TensorBoardThread.add(board, "step", step, {})
    tensorboard.TensorBoardThread.add(board, "evaluation", 5, {})
    assert [board.records.get()[1] for _ in range(board.records.qsize())] == [0, 1, 2, 5]


@pytest.mark.ci
def test_a_resumed_job_writes_the_events_that_a_killed_job_lost(tmp_path: Path) -> None:
    def write(steps: range) -> None:
        log = MetricsLog(tmp_path)
        for step in steps:
            log.add("step", step, {"the loss": step / 2, "epoch": 0})
        log.close()

    write(range(1, 9))
    (path,) = (tmp_path / "tensorboard").iterdir()
    path.write_bytes(path.read_bytes()[:-150])  # some events, and a part of another
    write(range(9, 11))
    write(range(11, 12))
    files = (tmp_path / "tensorboard").iterdir()
    events = [event for file in files for event in tensorboard._read_events(file.read_bytes())]
    values = [(event.step, value.simple_value) for event in events for value in event.summary.value]
    assert sorted(values) == [(step, step / 2) for step in range(1, 12)]
