"""A GPU proves itself before it is used: what fails, disagrees or loses there is left aside."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mpidl.backend import create_ops
from mpidl.backend.cuda.checks import prove, verdict, ways
from mpidl.backend.cuda.checks.verdict import GpuVerdict, TrialResult
from mpidl.backend.cuda.checks.ways import WAYS, GpuWay
from mpidl.backend.examples import FREE, operations
from mpidl.backend.signature import CUDA
from mpidl.backend.table import KERNELS
from mpidl.errors import BackendError
from tests.paths import ROOT
from tests.standin import fake_cupy, nccl
from tests.standin.settings import configured


@pytest.fixture
def gpu(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Any:
    """gpu(FAULTS): the stand-in, new to this user, with faults."""
    fake_cupy.install()
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("MPIDL_GPU_TRIALS", "on")
    monkeypatch.setenv("MPIDL_BACKEND", "auto")
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setattr(prove, "COMMAND", (sys.executable, "-m", "tests.standin.trials"))
    monkeypatch.setattr(ways, "_taken", {})

    def set_faults(faults: str = "") -> None:
        monkeypatch.setenv("MPIDL_TEST_FAULTS", faults)

    set_faults()
    return set_faults


@pytest.mark.full
def test_a_sound_gpu_is_tried_once(
    gpu: Any, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    assert create_ops("auto").name == "cupy"
    assert "GPU 0" in capsys.readouterr().err
    monkeypatch.setattr(prove, "COMMAND", ("false",))
    assert create_ops("auto").name == "cupy"
    assert capsys.readouterr().err == ""
    (held,) = verdict.verdict_path("").parent.glob("*.json")
    for damage in (b"{", b"[]", held.read_bytes().replace(b'"findings"', b'"found"')):
        held.write_bytes(damage)
        with pytest.raises(BackendError, match="exit status 1"):  # of `false`: it is tried anew
            prove.prove(0)


def time_out_at_hang(read_line, fault):
    """Shorten the timeout for the trial that hangs only: others may be slow on a busy machine."""
    hanging = set()

    def read(process):
        with pytest.MonkeyPatch.context() as patch:
            if process in hanging:
                patch.setattr(prove, "PATIENCE", 0.1)
            line = read_line(process)
        if fault == "hang" and line is not None and line.begin == "kernel relu_forward":
            hanging.add(process)
        return line

    return read


@pytest.mark.quick("wrong-differ")
@pytest.mark.parametrize(
    ("fault", "reason"),
    [
        ("wrong", "differ"),
        ("raise", "illegal instruction"),
        ("lose", "cudaErrorInvalidValue"),
        ("crash", "signal 6"),
        ("hang", " 60 s"),
    ],
)
def test_a_kernel_that_fails_costs_the_gpu_and_not_the_run(
    gpu: Any, fault: str, reason: str, monkeypatch: Any, capsys: pytest.CaptureFixture[str]
) -> None:
    gpu(f"relu_forward={fault}")
    monkeypatch.setattr(prove._Trials, "_next", time_out_at_hang(prove._Trials._next, fault))
    assert create_ops("auto").name == "numpy"
    said = capsys.readouterr().err
    assert "kernel relu_forward" in said and reason in said
    assert said.count("kernel relu_forward") == 1
    with pytest.raises(BackendError, match="relu_forward") as caught:
        create_ops("cupy")
    assert "mpidl doctor --gpu" in caught.value.remedy
    tried = {finding.name for finding in prove.prove(0).findings}
    assert {"kernel relu_backward", "sums"} <= tried  # the rest was tried in another process


@pytest.mark.full
@pytest.mark.parametrize("fault", ["maxpool2d_forward=wrong", "slow=1"])
def test_a_way_with_an_alternative_that_fails_or_loses_is_left_aside(
    gpu: Any, fault: str, monkeypatch: Any, capsys: pytest.CaptureFixture[str]
) -> None:
    name = "graphs"
    way = GpuWay("tiles", "windows", operations.whole_sum, ("pool2d",))
    monkeypatch.setitem(WAYS, name, way)
    gpu(fault)
    ops = create_ops("auto")
    assert ops.name == "cupy" and ops.ways[name] is False  # type: ignore[attr-defined]
    assert f"without {name}" in capsys.readouterr().err


@pytest.mark.full
def test_ranks_of_a_node_do_not_try_the_same_gpu_twice(gpu: Any, tmp_path: Path) -> None:
    """Two processes ask at once: one tries, and the other takes what it has found."""
    program = (
        "import sys; from tests.standin import fake_cupy; fake_cupy.install(); "
        "from mpidl.backend.cuda.checks import prove; "
        "prove.COMMAND = (sys.executable, '-m', 'tests.standin.trials'); "
        "print(len(prove.prove(0).findings))"
    )
    ranks = [
        subprocess.Popen(
            [sys.executable, "-c", program],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        for _ in range(2)
    ]
    said = [rank.communicate(timeout=100) for rank in ranks]
    assert said[0][0] == said[1][0] and int(said[0][0]) > 4
    assert sum("GPU 0" in errors for _, errors in said) == 1


def test_what_a_verdict_says() -> None:
    assert TrialResult(name="x", gap=1e30).reason and not TrialResult(name="x", gap=0.9).reason
    assert re.search("20 ms.* 10 ms", TrialResult(name="x", seconds=0.02, without=0.01).reason)
    assert GpuVerdict("gpu", (TrialResult(name="kernel adam_step", problem="lost"),)).problem


def test_all_ways_of_the_sources_have_a_line() -> None:
    text = "".join(path.read_text() for path in (ROOT / "mpidl").rglob("*.py"))
    asked = re.findall(r'ways(?:", \{\}\))?(?:\.get\(|\[)"(\w+)"', text)
    assert set(asked) - {"NAME"} <= set(WAYS)


@pytest.mark.full
def test_trials_launch_every_cuda_kernel(monkeypatch: pytest.MonkeyPatch) -> None:
    """Those that only operations have, too."""
    fake_cupy.install()
    from mpidl.backend.cuda.checks import trials
    from mpidl.backend.cuda.launch import KernelLauncher
    from mpidl.backend.cupy_ops import CupyOps

    launched: set[str] = set()
    call = KernelLauncher.__call__

    def note(self: Any, name: str, *args: Any) -> None:
        launched.add(name)
        call(self, name, *args)

    monkeypatch.setattr(KernelLauncher, "__call__", note)
    monkeypatch.setattr(trials, "DRAWS", trials.DRAWS[-1:])
    ops = CupyOps()
    for name, trial in trials.trials(ops):
        if not name.startswith(("way", "compiling")):
            assert trial()["gap"] <= 1, name
    for name, way in WAYS.items():
        if name != "graphs":
            assert trials._compare(ops, way.trial, ops.half_types[-1]) <= 1, name
    cuda = {name for name, kernel in KERNELS.items() if CUDA in kernel.backends}
    packages = (ROOT / "mpidl" / "backend").rglob("*.py")
    text = "".join(path.read_text() for path in packages if "table" not in path.name)
    used = {name for name in cuda if f'launch("{name}"' in text}
    assert used - launched - FREE == set()


def test_gpus_of_a_machine_sum_by_nccl_before_a_job_does(monkeypatch: pytest.MonkeyPatch) -> None:
    """A GPU that another process has alone is left out, and an error is left to the job."""
    fake_cupy.install()
    import cupy

    from mpidl.backend.cuda import links

    with configured("devices=3"):
        ones = cupy.ones(5, np.float32)
        assert links.multiply(ones, 4).get() == pytest.approx(4)
        assert (3, 1) in _summed(monkeypatch, lambda: links.multiply(ones, 4))
        monkeypatch.setattr(links, "_has_room", lambda device: device != 1)
        assert {size for size, _ in _summed(monkeypatch, lambda: links.multiply(ones, 4))} == {2}
        nowhere = b"/nowhere".ljust(128, b"\0")
        monkeypatch.setattr(sys.modules["cupy.cuda.nccl"], "get_unique_id", lambda: nowhere)
        assert links.multiply(ones, 4).get() == pytest.approx(4)


def _summed(monkeypatch: pytest.MonkeyPatch, work: Any) -> set[tuple[int, int]]:
    """Ranks and rank of each communicator that is made."""
    made = set()
    make = nccl.NcclCommunicator.__init__

    def note(self: Any, ndev: int, commId: Any, rank: int) -> None:
        made.add((ndev, rank))
        make(self, ndev, commId, rank)

    with monkeypatch.context() as patched:
        patched.setattr(nccl.NcclCommunicator, "__init__", note)
        work()
    return made
