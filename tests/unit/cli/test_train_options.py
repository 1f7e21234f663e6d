"""The command line of `mpidl train`."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from mpidl.cli.main import parse
from mpidl.cli.train import TrainCommand, _describe_layout
from mpidl.parallel.mesh import Mesh
from mpidl.parallel.pipeline.schedule import SCHEDULES


@pytest.mark.parametrize("name", ["../other", "a/b", "", ".", "..", "-x", "a b", "x" * 101])
def test_a_subfolder_stays_within_the_output(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as caught:
        parse(["train", "run.toml", f"--subfolder={name}"])
    assert caught.value.code == 2 and "letters, digits" in capsys.readouterr().err


def test_a_subfolder_of_a_job_array() -> None:
    _, command = parse(["train", "run.toml", "--subfolder", "task-12"])
    assert isinstance(command, TrainCommand) and command.subfolder == "task-12"


def test_the_first_line_knows_the_chunks_of_a_rank() -> None:
    stages, schedule = SimpleNamespace(size=2), SCHEDULES["interleaved"]
    division = SimpleNamespace(mesh=Mesh(pipeline=2), stages=stages, schedule=schedule)
    model = SimpleNamespace(chunks=[None] * 2)
    step = SimpleNamespace(micro_batches=4, model=model, division=division)
    trainer: Any = SimpleNamespace(parts=SimpleNamespace(step=step))
    assert "idle for 11 %" in _describe_layout(trainer)  # (p - 1) / (v m + p - 1)
