"""Progress on a terminal and elsewhere."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from types import SimpleNamespace
from typing import TextIO

import pytest

from mpidl.report import progress as module
from mpidl.report.progress import Progress, write_rate
from mpidl.train.observers.metrics import ProgressObserver


@pytest.fixture
def terminal(monkeypatch: pytest.MonkeyPatch) -> Iterator[int]:
    """A terminal that Progress finds; read what it shows from the descriptor."""
    shown, end = os.openpty()
    with os.fdopen(end, "w") as file:

        def find() -> TextIO:
            return file

        monkeypatch.setattr(module, "find_terminal", find)
        monkeypatch.setattr(os, "get_terminal_size", lambda handle: os.terminal_size((80, 24)))
        yield shown
    os.close(shown)


@pytest.fixture
def lines(monkeypatch: pytest.MonkeyPatch) -> None:
    """No terminal, and a line for each advance."""
    monkeypatch.setattr(module, "find_terminal", lambda: None)
    monkeypatch.setattr(module, "LINE_SECONDS", 0.0)


def test_lines_count_from_where_a_resumed_run_continues(
    lines: None, capsys: pytest.CaptureFixture[str]
) -> None:
    progress = Progress(200, "samples", label="epoch 2", initial=100)
    progress.advance(50, "loss 0.5")
    progress.advance(50)
    progress.close()
    first, second = capsys.readouterr().err.splitlines()
    assert first.startswith("epoch 2: 75 % (") and "samples/s" in first
    assert first.endswith("loss 0.5") and second.startswith("epoch 2: 100 %")


def test_lines_come_now_and_then(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(module, "find_terminal", lambda: None)
    progress = Progress(10, "samples")
    for _ in range(10):
        progress.advance(1)
    progress.say("a message")
    assert capsys.readouterr().err == "a message\n"


def test_quiet_ranks_print_nothing(lines: None, capsys: pytest.CaptureFixture[str]) -> None:
    progress = Progress(10, "samples", quiet=True)
    progress.advance(10)
    progress.say("a message")
    progress.close()
    assert capsys.readouterr().err == ""


def test_a_bar_on_a_terminal(terminal: int) -> None:
    progress = Progress(10, "samples", label="sharding")
    progress.advance(10, "done")
    progress.say("a message")
    progress.close()
    shown = ""
    while "a message" not in shown or "100%" not in shown:  # a terminal delivers it in pieces
        shown += os.read(terminal, 10_000).decode()
    assert "sharding: 100%" in shown


def test_lines_on_a_terminal_without_tqdm(
    terminal: int, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(module, "LINE_SECONDS", 0.0)
    monkeypatch.setitem(sys.modules, "tqdm", None)
    Progress(10, "samples").advance(5)
    assert capsys.readouterr().err.startswith("50 % (")


def test_rates_that_are_small_keep_their_digits() -> None:
    assert [write_rate(rate) for rate in (8235.4, 12.6, 0.4321, 0)] == ["8,235", "13", "0.43", "0"]


@pytest.mark.parametrize("hours", [0.01, 1, 48])
@pytest.mark.parametrize("evaluations", [0, 1, 9, 20, 21, 100, 2000])
@pytest.mark.parametrize("planned", [2000, 200_000])  # the latter run ends early
def test_a_log_file_gets_few_lines_but_shows_that_a_run_is_alive(
    monkeypatch, capsys, hours, evaluations, planned
) -> None:
    now = 0.0
    monkeypatch.setattr(module, "find_terminal", lambda: None)
    monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: now))
    observer = ProgressObserver()
    observer.run_started(SimpleNamespace(total_samples=planned, seen=0))
    record = SimpleNamespace(epoch=0, epochs=evaluations, loss=1.0, metrics={}, mid_epoch=False)
    record.result = SimpleNamespace(describe=lambda: "loss 1")
    lines, last = [], 0.0
    for step in range(1, 2001):
        now = step * hours * 1.8
        record.totals = SimpleNamespace(seen=step)
        observer.step_finished(record)
        if step * evaluations // 2000 > record.epoch:
            record.epoch += 1
            observer.evaluated(record)
        if text := capsys.readouterr().err:
            lines += text.splitlines()
            last = now
        assert now - last <= max(10, min(last, hours * 1.8 * planned / 10))
    observer.run_finished(None)
    lines += capsys.readouterr().err.splitlines()
    assert len(lines) <= 31
    epochs = [line.partition("/")[0] for line in lines if "validation" in line]
    assert epochs[-1:] == [f"epoch {evaluations}"] * bool(evaluations)
    if evaluations <= 20 and planned == 2000:
        assert len(epochs) == evaluations
