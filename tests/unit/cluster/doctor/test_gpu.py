"""`mpidl doctor --gpu`."""

from __future__ import annotations

from typing import Any

import pytest

from mpidl.backend.cuda.checks import prove
from mpidl.backend.cuda.checks.verdict import GpuVerdict, TrialResult
from mpidl.cli.main import main
from mpidl.cluster.doctor import gpu
from mpidl.errors import BackendError
from tests.gpu.mock_cupy import fake_cupy

pytestmark = pytest.mark.ci


def test_a_table_of_what_was_tried(monkeypatch: Any, capsys: pytest.CaptureFixture[str]) -> None:
    fake_cupy.install()
    sound = (
        TrialResult(name="kernel adam_step", gap=0.1),
        TrialResult(name="sums", gap=0.1),
        TrialResult(name="way graphs", gap=0.1, seconds=0.001, without=0.002),
    )
    monkeypatch.setattr(prove, "prove", lambda device, again: GpuVerdict("H100 (9.0)", sound))
    assert main(["doctor", "--gpu"]) == 0
    out = capsys.readouterr().out
    for words in ("H100 (9.0)", "1 of 1", "graphs: 1 ms", "launches: 2 ms"):
        assert words in out
    broken = (
        TrialResult(name="kernel relu_forward", problem="signal 11"),
        TrialResult(name="way graphs", problem="NotImplementedError: no"),
    )
    monkeypatch.setattr(prove, "prove", lambda device, again: GpuVerdict("H100 (9.0)", broken))
    assert main(["doctor", "--gpu"]) == 1
    out = capsys.readouterr().out
    assert "signal 11" in out and "eager launches" in out


def test_without_a_gpu_it_says_what_is_missing(
    monkeypatch: Any, capsys: pytest.CaptureFixture[str]
) -> None:
    error = BackendError("this node has no NVIDIA driver", remedy="try --gres")
    monkeypatch.setattr(gpu, "find_problem", lambda: error)
    assert main(["doctor", "--gpu"]) == 1
    out = capsys.readouterr().out
    assert "no NVIDIA driver" in out and "try --gres" in out
