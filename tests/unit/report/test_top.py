"""The live screen of a run: on terminals of any width, from files alone."""

from __future__ import annotations

import json
import os
import pty
import select
import subprocess
import sys
import time
from contextlib import suppress
from io import StringIO
from pathlib import Path

import pytest

from mpidl.cli.main import main
from mpidl.errors import DataError
from mpidl.report.facts import newest_speed, read_facts
from mpidl.report.status import SILENT, Watcher, draw, spark
from tests.support.raising import raises
from tests.unit.report.folder import write_run

pytestmark = pytest.mark.ci

console = pytest.importorskip("rich.console")
RANK = {"forward": 50.0, "backward": 50.0}
TESTS = [{"loss": 0.5, "accuracy": 0.75, "samples": 100}]


def run_of(tmp_path: Path, ranks: int = 3, end: str = "finished") -> Path:
    seconds = [RANK | ({"forward": 150.0} if rank == 1 else {}) for rank in range(ranks)]
    train = {"epochs": 2, "global_batch": 32, "max_steps": 2000}
    return write_run(
        tmp_path / "a long name of a run <b>",
        [2.0 / (n + 1) for n in range(100)],
        settings={"train": train},
        tests=TESTS,
        ranks=seconds,
        end=end,
    )


def shown(folder: Path, width: int, height: int = 40) -> list[str]:
    out = StringIO()
    screen = console.Console(file=out, width=width, height=height)
    screen.print(draw(Watcher(folder).look(), width, height))
    return out.getvalue().splitlines()


@pytest.mark.parametrize("width", [20, 40, 80, 200])
def test_it_fits_any_terminal(tmp_path: Path, width: int) -> None:
    lines = shown(run_of(tmp_path, 500), width, 24)
    assert max(map(len, lines)) <= width and len(lines) <= 24
    text = "\n".join(lines)
    assert "loss 0.02" in text and "rank" in text
    if width >= 80:
        assert "accuracy 75.00 %" in text and "step 991" in text and "node1" in text
        assert "50 %" in text  # 31,680 of 64,000 samples


def test_what_others_see_of_a_killed_or_new_run(tmp_path: Path) -> None:
    watcher = Watcher(run_of(tmp_path, end=""))
    assert watcher.look().state == "running"
    watcher._changed -= 60
    assert watcher.look().state == watcher.look(once=True).state == SILENT
    new = write_run(tmp_path / "new")
    (new / "metrics.jsonl").unlink()
    assert "0 samples" in "\n".join(shown(new, 80))
    with raises(DataError, file=tmp_path):
        Watcher(tmp_path)


def test_a_run_that_goes_on_for_longer(tmp_path: Path) -> None:
    folder = run_of(tmp_path)
    watcher = Watcher(folder)
    assert watcher.look().total == 64_000
    config = json.loads((folder / "config.json").read_text())
    config["train"]["max_steps"] = 4000
    (folder / "config.json").write_text(json.dumps(config))
    (folder / "flight" / "later").mkdir()
    assert watcher.look().total == 128_000


@pytest.mark.core
def test_speed_without_evaluations_and_time_left_with_them(tmp_path: Path) -> None:
    folder = run_of(tmp_path)
    steps = [
        {"kind": "step", "step": 10 * n, "loss": 1.0, "seconds": n + 9.0 * (n > 2), "seen": 100 * n}
        for n in range(1, 5)
    ]
    test = {"kind": "evaluation", "step": 20, "loss": 1.0, "seconds": 11.0, "seen": 200}
    records = [*steps[:2], test, *steps[2:]]
    (folder / "metrics.jsonl").write_text("".join(f"{json.dumps(one)}\n" for one in records))
    status = Watcher(folder).look()
    assert status.speed == newest_speed(read_facts(folder).records) == 100
    assert status.overall == 300 / 12 and status.left == (64_000 - 400) / 25


@pytest.mark.core
def test_values_as_blocks() -> None:
    assert spark([0.0, 1.0], 10) == "▁█" and spark([3.0] * 50, 10) == "▁" * 10
    assert spark([0.0, float("nan"), 1.0], 10) == "▁ █" and spark([float("inf")], 10) == ""


@pytest.mark.slow
def test_q_leaves(tmp_path: Path) -> None:
    """On a real terminal; the screen of before is there again."""
    folder = run_of(tmp_path)
    mine, its = pty.openpty()
    command = [sys.executable, "-m", "mpidl", "top", str(folder)]
    process = subprocess.Popen(command, stdin=its, stdout=its, stderr=its, env={**os.environ})
    os.close(its)
    seen, deadline = b"", time.monotonic() + 240
    while b"accuracy" not in seen and time.monotonic() < deadline:
        if select.select([mine], [], [], 0.2)[0]:
            seen += os.read(mine, 65536)
    os.write(mine, b"q")
    with suppress(OSError):  # once the other side is closed
        while time.monotonic() < deadline:
            if select.select([mine], [], [], 0.1)[0]:
                seen += os.read(mine, 65536)
    assert process.wait(120) == 0 and b"\x1b[?1049l" in seen


def test_it_ends_with_its_terminal(tmp_path: Path) -> None:
    """Without a signal, as for a process that does not lead its session."""
    folder, (screen, terminal) = run_of(tmp_path, end=""), pty.openpty()
    command = [sys.executable, "-m", "mpidl", "top", str(folder)]
    environment = os.environ | {"TERM": "xterm"}
    process = subprocess.Popen(
        command, stdin=terminal, stdout=terminal, stderr=terminal, env=environment
    )
    os.close(terminal)
    assert os.read(screen, 1)
    os.close(screen)
    assert process.wait(60) == 1


def test_values_for_programs(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["top", str(run_of(tmp_path)), "--json"]) == 0
    found = json.loads(capsys.readouterr().out)
    assert found["state"] == "finished" and len(found["ranks"]) == 3
    assert found["samples_per_second"] == 320
