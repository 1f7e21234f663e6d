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

from mpidl import nn
from mpidl.backend import create_ops
from mpidl.backend.contract.conv import ConvGeometry
from mpidl.backend.cuda.checks import fast_paths, needs, prove, verdict
from mpidl.backend.cuda.checks.fast_paths import FAST_PATHS
from mpidl.backend.cuda.checks.verdict import GpuVerdict, TrialResult
from mpidl.backend.self_test_inputs import CASES, FREE, operations
from mpidl.backend.signature import CUDA
from mpidl.backend.table import KERNELS
from mpidl.cli.main import main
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

    from mpidl.backend.cupy_ops import CupyOps

    launch = CupyOps.launch

    def set_faults(faults: str = "") -> None:
        monkeypatch.setenv("MPIDL_TEST_FAULTS", faults)
        # Tests also run in this process, which must survive.
        wrong = {pair.partition("=")[0]: "wrong" for pair in faults.split(",") if "=wrong" in pair}
        monkeypatch.setattr(CupyOps, "launch", mock_trials.faulty(launch, wrong))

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
        if fault == "hang" and line is not None and line.begin.startswith("kernel relu_forward"):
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
    tried = {finding.subject for finding in prove.prove(0).findings}
    assert {"kernel relu_backward", "sums"} <= tried  # the rest was tried in another process


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["attention_flash=wrong", "attention_flash=crash", "slow=1"])
def test_a_way_with_an_alternative_that_fails_or_loses_is_left_aside(
    gpu: Any, fault: str, capsys: pytest.CaptureFixture[str]
) -> None:
    gpu(fault)
    ops = create_ops("auto")
    assert ops.name == "cupy" and ops.fast_paths["exact_attention"]
    model = nn.Model([nn.SelfAttention(1)], (4, 16), ops)
    assert not ops.fast_paths["exact_attention"]
    assert re.search("without exact_attention", capsys.readouterr().err)
    x = np.random.default_rng(0).normal(size=(2, 4, 16)).astype(np.float32)
    wanted, _ = nn.Model([nn.SelfAttention(1)], (4, 16), create_ops("numpy")).forward(x)
    np.testing.assert_allclose(ops.to_host(model.forward(x)[0]), wanted, atol=1e-4)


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


def list_all_trials(ops):
    return needs.list_trials(needs.list_all_needs(ops.half_types), ops.capability)


def test_the_whole_self_test_has_every_case_operation_and_fast_path(gpu_ops):
    kernels = [name for name in CASES if CUDA in KERNELS[name].backends or KERNELS[name].passes]
    wanted = {f"kernel {name}" for name in kernels} | {f"way {name}" for name in FAST_PATHS}
    subjects = {trial.subject for trial in list_all_trials(gpu_ops)}
    assert subjects == wanted | set(fast_paths.OPERATIONS)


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
    for trial in list_all_trials(ops):
        if trial.variant in variants and not trial.name.startswith("way"):
            assert trials.run_trial(ops, trial, print)["gap"] <= 1, trial.name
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
def test_exclusive_gpu_of_this_process_is_tested_in_this_process(gpu):
    gpu("exclusive=1,softmax_forward=wrong")
    ops = create_ops("cupy")
    assert ops.name == "cupy" and all(ops.fast_paths.values())
    nn.Model([nn.Activation("tanh")], (3,), ops)
    with pytest.raises(BackendError, match="softmax_forward"):
        nn.Model([nn.Softmax()], (3,), ops)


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
    assert trials._compare(ops, FAST_PATHS[name].trial, trials.KernelVariant(needs.SINGLE)) <= 1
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
    modules = trials._list_compilations(ops, list_all_trials(ops))
    compared = {(KERNELS[name].family, *rest) for name, *rest in modules}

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


@pytest.mark.slow
def test_without_a_writable_cache_a_process_runs_each_test_once(gpu, tmp_path, monkeypatch):
    (tmp_path / "cache").touch()
    monkeypatch.setattr(verdict, "_unsaved", {})
    ops = create_ops("cupy")
    monkeypatch.setattr(prove, "_try_all", None)
    assert nn.Model([nn.Dense(2)], (3,), ops).forward(np.ones((1, 3)))[0].shape == (1, 2)


@pytest.mark.slow
def test_a_wrong_kernel_of_a_fast_path_is_never_launched(gpu):
    """The caller has not asked for the test before it chose the path."""
    gpu("grouped_forward=wrong")
    with pytest.raises(BackendError, match="grouped"):
        create_ops("cupy")._launcher.function("grouped_forward", needs.SINGLE, "-DIDX=int")


def list_cached():
    return {finding.subject for finding in verdict.load_verdict(verdict.identity(0)).findings}


@pytest.mark.ci
def test_a_family_is_tested_when_it_is_first_needed_and_never_in_a_capture(gpu):
    gpu("pair_loss=wrong,max_pool=wrong")
    ops = create_ops("auto")
    assert ops.name == "cupy" and "kernel act_forward" not in list_cached()
    model = nn.Model([nn.Dense(2, activation="silu")], (3,), ops)
    assert "kernel act_forward" in list_cached() and "kernel pair_loss" not in list_cached()
    y, _ = model.forward(np.ones((4, 3), np.float32))
    with pytest.raises(BackendError, match="graph capture"):
        ops.capture_only(lambda: ops.launch("softmax_forward", y, y, 4, 2, 0))
    assert "kernel pair_loss" not in list_cached()
    for _ in range(2):  # a program may catch the error
        with pytest.raises(BackendError, match="pair_loss") as caught:
            nn.MSELoss(ops)(y, y, 4)
    assert "MPIDL_BACKEND=numpy" in caught.value.remedy


@pytest.mark.slow
@pytest.mark.parametrize("dtype", ["float16", "float64"])
def test_a_family_is_tested_in_the_dtype_of_its_use(gpu, dtype):
    ops = create_ops("auto")
    x = ops.to_device(np.ones((4, 2), dtype))
    ops.launch("softmax_forward", x, x, 4, 2, 0)
    names = {finding.name for finding in verdict.load_verdict(verdict.identity(0)).findings}
    assert {name for name in names if "softmax_forward" in name} == {
        f"kernel softmax_forward ({dtype})"
    }


@pytest.fixture
def table(gpu, tmp_path, monkeypatch):
    """Shard a table, and return the arguments that train with the settings of `init`."""
    monkeypatch.chdir(tmp_path)
    x = np.random.default_rng(0).uniform(-1, 1, (600, 5)).astype(np.float32)
    np.savez("table.npz", x=x, y=np.sin(3 * x[:, :2]) * x[:, 2:4])
    with monkeypatch.context() as patch:
        patch.setenv("MPIDL_BACKEND", "numpy")
        assert main(["shard", "table.npz", "--out", "data", "--split", "0.8,0.2"]) == 0
        assert main(["init", "data"]) == 0
    return ["train", "run.toml", "--set", "train.max_steps=4", "--set", "train.output=run"]


@pytest.mark.ci
def test_the_first_run_of_a_table_compiles_few_modules(gpu, table, monkeypatch, capsys):
    gpu("max_pool=wrong,attention_forward=wrong,row_norm_forward=wrong")
    log = Path("modules").absolute()
    monkeypatch.setenv("MPIDL_TEST_MODULES", str(log))
    monkeypatch.setattr(sys.modules["cupy"], "RawModule", mock_trials.logging_modules(str(log)))
    assert main(table) == 0
    output = "".join(capsys.readouterr())
    assert "testing kernels" in output and "GPU 0: stand-in" in output
    assert "no CUDA graphs" not in output
    assert 3 <= len(set(log.read_text().splitlines())) <= 10
    monkeypatch.setattr(prove, "_try_all", None)  # the second start runs no test
    assert main([*table, "--set", "train.output=again"]) == 0


@pytest.mark.slow
def test_a_failed_family_of_the_model_makes_the_gpu_unusable(gpu, table, monkeypatch, capsys):
    gpu("act_forward=wrong")
    predict = ["predict", "run", "table.npz", "--out", "predicted.h5"]
    assert main(table) == 0
    assert re.search("computing on the CPU.*act_forward", capsys.readouterr().err)
    monkeypatch.setenv("SLURM_JOB_GPUS", "0")
    assert main(predict) == 0
    assert re.search("computing on the CPU.*act_forward", capsys.readouterr().err)
    assert main([*table, "--set", "train.output=again"]) == 1
    assert re.search("(?s)act_forward.*MPIDL_BACKEND=numpy", capsys.readouterr().err)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("layers", "shape"),
    [
        (lambda: [nn.Dense(8, activation="silu"), nn.Dropout(0.1), nn.Softmax()], (4,)),
        (lambda: [nn.Conv2D(8, 3), nn.BatchNorm(), nn.MaxPool2D(2)], (6, 6, 8)),
        (lambda: [nn.Conv2D(8, 3, groups=8), nn.Conv2D(8, 1), nn.GroupNorm(2)], (6, 6, 8)),
        (lambda: [nn.Embedding(5, 16), nn.SelfAttention(1), nn.LayerNorm(), nn.GRU(4)], (3,)),
    ],
)
def test_a_model_names_only_families_that_it_launches(layers, shape, gpu_ops, monkeypatch):
    named = set()
    monkeypatch.setattr(gpu_ops, "_test_kernels", lambda families, dtype: named.update(families))
    model = nn.Model(layers(), shape, gpu_ops)
    at_build = named - {"pointwise"}
    y, backward = model.forward(np.ones((2, *shape), "i8" if shape == (3,) else "f4"), train=True)
    backward(y)
    assert at_build and at_build <= {family for family, *_ in gpu_ops._launcher._modules}
