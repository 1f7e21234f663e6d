"""Which backend is taken, and what is said where the one that was wanted cannot run."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mpidl.backend import create_ops, select
from mpidl.backend import select as gpu_presence
from mpidl.backend.select import ChosenBackend, join
from mpidl.errors import BackendError
from mpidl.nn import Dense, Model
from tests.gpu.mock_cupy import fake_cupy
from tests.gpu.mock_cupy.settings import configured
from tests.support.raising import raises


@pytest.fixture(autouse=True)
def no_choice_from_outside(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    gpus = "CUDA_VISIBLE_DEVICES", "SLURM_GPUS_ON_NODE", "SLURM_JOB_GPUS", "SLURM_STEP_GPUS"
    for name in ("MPIDL_BACKEND", *gpus):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(gpu_presence, "DEVICES", tmp_path)


def problem(monkeypatch: Any, what: str) -> None:
    error = BackendError(what, remedy="try --gres")
    monkeypatch.setattr(select, "find_problem", lambda: error)


def test_cupy_without_a_driver_falls_back_and_says_so_once_a_node(
    monkeypatch: Any, capsys: Any
) -> None:
    problem(monkeypatch, "no driver")
    assert create_ops("auto", 0).name == "numpy"
    message = capsys.readouterr().err
    assert "no driver" in message and "try --gres" in message
    create_ops("auto", 1)
    assert capsys.readouterr().err == ""
    with raises(BackendError, "no driver", setting="backend.name") as caught:
        create_ops("cupy")
    assert "try --gres" in caught.value.remedy and "backend.name = 'numpy'" in caught.value.remedy


@pytest.mark.parametrize("name", ["gpu", "auto"])
def test_gpu_takes_a_gpu_or_fails(name, gpu_ops, monkeypatch):
    monkeypatch.setenv("MPIDL_BACKEND", "gpu")
    monkeypatch.setenv("MPIDL_GPU_TRIALS", "off")
    assert create_ops(name).name == "cupy"
    monkeypatch.setattr(select, "_try_pytorch", lambda rank: ChosenBackend("torch"))
    assert select.choose(name, pytorch=True).backend == "torch"
    problem(monkeypatch, "no driver")
    with raises(BackendError, "no driver", setting="backend.name"):
        create_ops(name)


def test_no_cupy_is_nothing_to_speak_of(monkeypatch: Any, capsys: Any) -> None:
    monkeypatch.setitem(sys.modules, "cupy", None)
    assert create_ops("auto").name == "numpy" and capsys.readouterr().err == ""
    with pytest.raises(BackendError, match="not installed"):
        create_ops("cupy")


@pytest.mark.parametrize(
    ("source", "cause"),
    [
        ("raise ImportError('libcudart.so.12: not installed')", "libcudart.so.12"),
        ("import fastrlock_of_cupy", "fastrlock_of_cupy"),
        ("import cupy._core", "cupy._core"),
        ("raise ImportError('=====\\nadvice') from OSError('libnvrtc.so')", "libnvrtc.so"),
    ],
)
def test_a_broken_cupy_is_reported_with_its_cause(source, cause, tmp_path, monkeypatch, capsys):
    (tmp_path / "cupy").mkdir()
    (tmp_path / "cupy" / "__init__.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    for name in [name for name in sys.modules if name.partition(".")[0] == "cupy"]:
        monkeypatch.delitem(sys.modules, name)
    assert create_ops("auto").name == "numpy"
    message = capsys.readouterr().err
    assert "import" in message and cause in message


@pytest.mark.parametrize(
    ("variables", "has_device", "warns"),
    [
        ({"SLURM_GPUS_ON_NODE": "4"}, False, True),
        ({"SLURM_JOB_GPUS": "0"}, False, True),
        ({"CUDA_VISIBLE_DEVICES": "0"}, False, True),
        ({}, True, True),
        ({"CUDA_VISIBLE_DEVICES": ""}, True, False),
        ({"SLURM_GPUS_ON_NODE": "0", "CUDA_VISIBLE_DEVICES": "NoDevFiles"}, True, False),
    ],
)
def test_idle_gpus_get_a_warning(variables, has_device, warns, tmp_path, monkeypatch, capsys):
    monkeypatch.setitem(sys.modules, "cupy", None)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    if has_device:
        (tmp_path / "nvidia0").touch()
    assert create_ops("auto").name == "numpy"
    message = capsys.readouterr().err
    assert ("warning" in message and "CuPy" in message) if warns else not message


def test_a_job_that_selects_the_cpu_is_warned_of_allocated_gpus(monkeypatch, capsys):
    monkeypatch.setenv("SLURM_GPUS_ON_NODE", "4")
    create_ops("numpy")
    assert capsys.readouterr().err == ""
    monkeypatch.setenv("MPIDL_BACKEND", "numpy")
    create_ops("auto")
    assert "MPIDL_BACKEND" in capsys.readouterr().err


class CudaError(RuntimeError):
    """As CuPy raises them: the number is in `status`."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(text)
        self.status = status


@pytest.mark.parametrize(
    ("status", "text", "what", "remedy"),
    [
        (35, "cudaErrorInsufficientDriver: too old", "supports CUDA 12.2", "'cupy-cuda12x"),
        (100, "cudaErrorNoDevice: no device", "finds no GPU", "CUDA_VISIBLE_DEVICES"),
        (803, "cudaErrorSystemDriverMismatch: x", "different versions", "restarted"),
        (999, "cudaErrorUnknown: unknown error", "unknown error", "mpidl doctor --gpu"),
    ],
)
def test_what_the_driver_says_is_explained(
    status: int, text: str, what: str, remedy: str, monkeypatch: Any
) -> None:
    fake_cupy.install()
    from cupy.cuda import runtime

    def refuse() -> int:
        raise CudaError(status, text)

    monkeypatch.setattr(runtime, "getDeviceCount", refuse)
    monkeypatch.setattr(runtime, "driverGetVersion", lambda: 12020)
    monkeypatch.setattr(runtime, "runtimeGetVersion", lambda: 13000)
    with pytest.raises(BackendError, match=what) as caught:
        create_ops("cupy")
    assert remedy in caught.value.remedy
    monkeypatch.setattr(runtime, "driverGetVersion", lambda: 0)
    if status == 35:
        with pytest.raises(BackendError, match="no NVIDIA driver"):
            create_ops("cupy")


def test_cupy_without_its_libraries_is_named_with_the_extra(monkeypatch: Any) -> None:
    fake_cupy.install()
    import cupy

    monkeypatch.delattr(cupy.cuda, "cublas")
    with pytest.raises(BackendError, match="has no cuBLAS") as caught:
        create_ops("cupy")
    assert "'cupy-cuda12x" in caught.value.remedy


@pytest.mark.parametrize(
    ("error", "what"),
    [
        (CudaError(46, "cudaErrorDevicesUnavailable: busy"), "exclusive mode"),
        (MemoryError("Out of memory allocating 512 bytes"), "nvidia-smi"),
    ],
)
def test_a_gpu_that_another_process_has_is_left_to_it(
    error: Exception, what: str, monkeypatch: Any, capsys: Any
) -> None:
    fake_cupy.install()

    def refuse(local_rank: int) -> None:
        raise error

    monkeypatch.setattr(select, "_try_gpu", refuse)
    assert create_ops("auto").name == "numpy"
    assert what in capsys.readouterr().err


def test_a_job_knows_who_has_no_gpu() -> None:
    gpu, slow = ChosenBackend("cupy"), ChosenBackend("cupy", unused={"graphs": "they lose"})
    none = ChosenBackend("numpy", "CuPy finds no GPU", "ask for one")
    assert join([gpu, slow, gpu]) == slow
    assert join([gpu, none]) == ChosenBackend("cupy", "rank 1: CuPy finds no GPU", "ask for one")
    problem = join([none, gpu, none]).problem
    assert "rank 0" in problem and "1 more" in problem and none.problem in problem
    assert join([none, none]) == none
    idle = ChosenBackend("numpy", "CuPy is not installed", wastes_gpus=True)
    assert join([none, idle]) == idle and join([gpu, idle]).wastes_gpus


def test_an_unsupported_dtype_is_refused() -> None:
    with pytest.raises(BackendError, match="float16"):
        Model([Dense(3)], (4,), create_ops("numpy"), dtype=np.float16)


def test_winograd_can_be_turned_off(monkeypatch: Any, rng: np.random.Generator) -> None:
    """And rounding errors are smaller then."""
    from mpidl.backend.contract.conv import ConvGeometry
    from mpidl.backend.numpy_ops import NumpyOps

    g = ConvGeometry((1, 16, 16), 64, 32, (1, 3, 3), pad=(0, 1, 1))
    x, w = rng.standard_normal((1, 16, 16, 64)), rng.standard_normal((3, 3, 64, 32))
    exact, errors = np.empty((1, 16, 16, 32)), []
    NumpyOps(use_c=False).conv_forward(x, w, np.zeros(32), exact, g, relu=False)
    for value in ("on", "off"):
        monkeypatch.setenv("MPIDL_WINOGRAD", value)
        ops, y = NumpyOps(), np.empty(exact.shape, np.float32)
        if ops.level == "none":
            pytest.skip("the C kernels were not built")
        ops.conv_forward(
            x.astype(np.float32), w.astype(np.float32), np.zeros(32, np.float32), y, g, relu=False
        )
        errors.append(np.abs(y - exact).max())
    monkeypatch.delenv("MPIDL_WINOGRAD")
    NumpyOps()
    assert errors[1] < errors[0] < 2e-4 * np.abs(exact).max()


def test_an_old_gpu_refuses_bfloat16_before_the_first_step() -> None:
    fake_cupy.install()
    from mpidl.backend.cupy_ops import CupyOps

    with configured("capability=7.0"):
        ops = CupyOps()
    with pytest.raises(BackendError, match="bfloat16") as caught:
        Model([Dense(3)], (4,), ops, compute_dtype="bfloat16")
    assert "capability 8.0" in caught.value.remedy


def test_unusable_allocated_gpus_allow_inference_but_no_training(monkeypatch):
    problem(monkeypatch, "no driver")
    monkeypatch.setenv("SLURM_JOB_GPUS", "0")
    model, x = Model([Dense(2)], (3,), create_ops()), np.ones((1, 3), np.float32)
    assert model.forward(x)[0].shape == (1, 2)
    with raises(BackendError, "no driver") as caught:
        model.forward(x, train=True)
    assert "MPIDL_BACKEND=numpy" in caught.value.remedy


@pytest.mark.parametrize("variable", ["SLURM_JOB_GPUS", "CUDA_VISIBLE_DEVICES"])
def test_a_pytorch_module_does_not_train_beside_allocated_gpus(variable, monkeypatch):
    pytest.importorskip("torch")
    monkeypatch.setattr(select.gpus, "accelerator_kind", lambda: "")
    monkeypatch.setenv(variable, "0")
    error = select.find_training_error([select.choose("auto", pytorch=True)])
    assert (error is not None) == (variable == "SLURM_JOB_GPUS")
    assert select.find_training_error([select.choose("numpy", pytorch=True)]) is None


@pytest.mark.parametrize("case", ["selected", "workstation", "AMD"])
def test_other_idle_gpus_allow_training_on_the_cpu(case, monkeypatch):
    problem(monkeypatch, "no driver")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES" if case == "workstation" else "SLURM_JOB_GPUS", "0")
    monkeypatch.setenv("MPIDL_BACKEND", "numpy" if case == "selected" else "auto")
    monkeypatch.setattr(select, "find_other_gpus", lambda: "AMD" if case == "AMD" else "")
    model = Model([Dense(2)], (3,), create_ops())
    assert model.forward(np.ones((1, 3), np.float32), train=True)[0].shape == (1, 2)
