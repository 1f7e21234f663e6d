"""A GPU proves itself before it is used: what fails, disagrees or loses there is left aside."""

from __future__ import annotations

import platform
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mpidl.backend import create_ops
from mpidl.backend.contract.conv import ConvGeometry
from mpidl.backend.cuda.checks import fast_paths, prove, verdict
from mpidl.backend.cuda.checks.fast_paths import FAST_PATHS, GpuFastPath
from mpidl.backend.cuda.checks.verdict import GpuVerdict, TrialResult
from mpidl.backend.examples import FREE, operations
from mpidl.backend.signature import CUDA
from mpidl.backend.table import KERNELS
from mpidl.errors import BackendError
from tests.gpu.mock_cupy import fake_cupy
from tests.gpu.mock_cupy import trials as mock_trials
from tests.paths import ROOT


@pytest.fixture
def gpu(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Any:
    """gpu(FAULTS): the stand-in, new to this user, with faults."""
    fake_cupy.install()
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("MPIDL_GPU_TRIALS", "on")
    monkeypatch.setenv("MPIDL_BACKEND", "auto")
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setattr(prove, "COMMAND", (sys.executable, "-m", "tests.gpu.mock_cupy.trials"))
    monkeypatch.setattr(fast_paths, "_enabled", {})

    def set_faults(faults: str = "") -> None:
        monkeypatch.setenv("MPIDL_TEST_FAULTS", faults)

    set_faults()
    return set_faults


@pytest.mark.slow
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


@pytest.mark.ci("wrong-differ")
@pytest.mark.slow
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


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["maxpool2d_forward=wrong", "slow=1"])
def test_a_way_with_an_alternative_that_fails_or_loses_is_left_aside(
    gpu: Any, fault: str, monkeypatch: Any, capsys: pytest.CaptureFixture[str]
) -> None:
    name = "graphs"
    path = GpuFastPath("tiles", "windows", operations.whole_sum, ("pool2d",))
    monkeypatch.setitem(FAST_PATHS, name, path)
    gpu(fault)
    ops = create_ops("auto")
    assert ops.name == "cupy" and ops.fast_paths[name] is False  # type: ignore[attr-defined]
    assert re.search(f"without .*{name}", capsys.readouterr().err)


@pytest.mark.slow
def test_ranks_of_a_node_do_not_try_the_same_gpu_twice(gpu: Any, tmp_path: Path) -> None:
    """Two processes ask at once: one tries, and the other takes what it has found."""
    program = (
        "import sys; from tests.gpu.mock_cupy import fake_cupy; fake_cupy.install(); "
        "from mpidl.backend.cuda.checks import prove; "
        "prove.COMMAND = (sys.executable, '-m', 'tests.gpu.mock_cupy.trials'); "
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


@pytest.mark.static
def test_all_fast_paths_of_the_sources_have_a_line() -> None:
    text = "".join(path.read_text() for path in (ROOT / "mpidl").rglob("*.py"))
    asked = re.findall(r'fast_paths(?:", \{\}\))?(?:\.get\(|\[)"(\w+)"', text)
    assert asked and set(asked) - {"NAME"} <= set(FAST_PATHS)


@pytest.mark.slow
@pytest.mark.static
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
    variants = [trials.KernelVariant(dtype) for dtype in (np.dtype("f4"), ops.half_types[-1])]
    monkeypatch.setattr(trials, "list_variants", lambda ops, path=None: variants)
    for name, trial in trials.trials(ops):
        if not name.startswith(("way", "compiling")):
            assert trial()["gap"] <= 1, name
    for name, path in FAST_PATHS.items():
        if name != "graphs":
            assert trials._compare(ops, path.trial, variants[-1]) <= 1, name
    cuda = {name for name, kernel in KERNELS.items() if CUDA in kernel.backends}
    packages = (ROOT / "mpidl" / "backend").rglob("*.py")
    text = "".join(path.read_text() for path in packages if "table" not in path.name)
    used = {name for name in cuda if f'launch("{name}"' in text}
    assert used - launched - FREE == set()


@pytest.mark.ci("memory-cupy")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "finally_used"),
    [("memory", "cupy"), ("crash", "cupy"), ("wrong", "numpy"), ("compile", "numpy")],
)
def test_only_a_repeated_deterministic_failure_is_cached(gpu, fault, finally_used):
    gpu(f"bias_act={fault}")
    assert [create_ops("auto").name for _ in range(2)] == ["numpy", "numpy"]
    gpu()
    assert create_ops("auto").name == finally_used


@pytest.mark.slow
def test_a_crashing_library_disables_only_the_paths_that_need_it(gpu):
    gpu("cublaslt=crash")
    fast_paths = create_ops("cupy").fast_paths
    assert fast_paths == {
        name: "cublaslt" not in (name, *path.needs) for name, path in FAST_PATHS.items()
    }


@pytest.mark.slow
def test_one_faulty_gpu_does_not_decide_for_its_model(gpu, monkeypatch):
    gpu("bias_act=wrong")
    assert [create_ops("auto").name for _ in range(2)] == ["numpy", "numpy"]
    monkeypatch.setattr(platform, "node", lambda: "another-node")
    gpu("relu_forward=crash")  # this kernel has passed, so it does not run again
    assert create_ops("auto").name == "cupy"


@pytest.mark.ci
def test_cache_key_has_library_versions_and_no_host_name(gpu, monkeypatch):
    before = verdict.identity(0)
    monkeypatch.setattr(platform, "node", lambda: "another-node")
    assert verdict.identity(0) == before
    monkeypatch.setattr(sys.modules["cupy"].cuda.nvrtc, "getVersion", lambda: (13, 0))
    assert verdict.identity(0) != before


@pytest.mark.ci
def test_exclusive_gpu_of_this_process_is_used_without_fast_paths(gpu, capsys):
    gpu("exclusive=1")
    ops = create_ops("cupy")
    assert ops.name == "cupy" and not any(ops.fast_paths.values())
    assert capsys.readouterr().err.count("mpidl doctor --gpu") == 1
    assert not list(verdict.verdict_path("").parent.glob("*.json"))


@pytest.mark.ci
def test_exclusive_gpu_of_another_process_is_reported(gpu, monkeypatch):
    gpu("exclusive=1")
    monkeypatch.setattr(sys.modules["cupy"].cuda.Device, "synchronize", mock_trials.unavailable)
    with pytest.raises(BackendError, match="exclusive") as caught:
        create_ops("cupy")
    assert "nvidia-smi" in caught.value.remedy


@pytest.mark.parametrize("name", [name for name in FAST_PATHS if name.startswith("epilogue")])
def test_each_epilogue_has_a_test_that_uses_it(name, monkeypatch):
    fake_cupy.install()
    from mpidl.backend.cuda.checks import trials
    from mpidl.backend.cuda.matmul.plan import ProductPlan
    from mpidl.backend.cupy_ops import CupyOps

    ops, used, start = CupyOps(), set(), ProductPlan.start
    assert trials._compare(ops, FAST_PATHS[name].trial, trials.list_variants(ops)[0]) <= 1
    work = FAST_PATHS[name].trial(operations.ExampleInputs(ops), 1)
    monkeypatch.setattr(
        ProductPlan, "start", lambda plan, *args: used.add(plan._epilogue) or start(plan, *args)
    )
    work()
    assert {f"epilogue {epilogue.name}" for epilogue in used} == {name}


@pytest.mark.ci
def test_self_test_covers_the_kernel_variants_of_real_models():
    """ResNet-50's convolutions and common attention heads, in all precisions."""
    fake_cupy.install()
    from mpidl.backend.cuda.checks import trials
    from mpidl.backend.cupy_ops import CupyOps

    ops, launched = CupyOps(), set()
    compared = {(KERNELS[name].family, *rest) for name, *rest in trials._list_compilations(ops)}

    def record(name, *options):
        launched.add((KERNELS[name].family, *options))
        return lambda *args: None

    variants = [trials.KernelVariant(dtype) for dtype in (np.dtype("f4"), *ops.half_types)]
    for variant in (*variants, variants[0]._replace(tf32=True)):
        make = operations.ExampleInputs(trials._configure(ops, variant, record), variant.dtype)
        for side, inputs, outputs, k in ((224, 3, 64, 7), (56, 64, 64, 3), (28, 128, 128, 3)):
            g = ConvGeometry((1, side, side), inputs, outputs, (1, k, k), pad=(0, k // 2, k // 2))
            x, y = (make.empty(32 if k == 3 else 1, 1, side, side, c) for c in (inputs, outputs))
            w = make.empty(1, k, k, inputs, outputs)
            make.ops.conv_forward(x, w, None, y, g)
            make.ops.conv_backward_input(y, w, x, g)
            make.ops.conv_backward_weights(x, y, make.sums(*w.shape), None, g)
        for dim in (32, 64, 80, 128):
            operations.attention(make, 1, dim=dim)()
    assert len(launched) > 30 and launched - compared == set()
