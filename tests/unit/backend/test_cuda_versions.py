"""Advice on CUDA versions, and the detection of versions that cannot work."""

import os
from importlib.machinery import ModuleSpec
from types import SimpleNamespace

import ml_dtypes
import numpy as np
import pytest

from mpidl.backend import select
from mpidl.backend.cuda.checks.verdict import GpuVerdict, TrialResult
from mpidl.base import extras
from mpidl.cluster.doctor.examine import check_cuda_versions
from mpidl.nn.layers.attention import _matmul
from tests.ranks.gpus import fresh_gpus

DRIVER = "NVRM version: NVIDIA UNIX Open Kernel Module for x86_64  {}.65.06  Release Build\n"


@pytest.fixture
def install(tmp_path, monkeypatch):
    """Return a function that mocks the NVIDIA driver, its GPUs and PyTorch's CUDA version."""

    def describe(driver=None, capabilities="", torch=None):
        monkeypatch.setattr(extras, "NVIDIA_DRIVER", tmp_path / "driver")
        if driver:
            extras.NVIDIA_DRIVER.write_text(DRIVER.format(driver))
        (tmp_path / "nvidia-smi").write_text(f"#!/bin/sh\nprintf '%s\\n' {capabilities}\n")
        (tmp_path / "nvidia-smi").chmod(0o755)
        monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
        (tmp_path / "version.py").write_text(f"debug = False\ncuda: Optional[str] = {torch!r}\n")
        spec = ModuleSpec("torch", None, origin=str(tmp_path / "__init__.py"))
        monkeypatch.setattr(extras, "find_spec", lambda name: spec)

    return describe


@pytest.fixture
def cupy(monkeypatch):
    """Return a function that sets the mock CuPy's versions."""
    with fresh_gpus() as module:

        def configure(built, nvrtc, driver=13, capability=(9, 0)):
            runtime = module.cuda.runtime
            gpu = dict(zip(("major", "minor"), capability, strict=True))
            monkeypatch.setattr(runtime, "runtimeGetVersion", lambda: 1000 * built)
            monkeypatch.setattr(runtime, "driverGetVersion", lambda: 1000 * driver)
            monkeypatch.setattr(runtime, "getDeviceProperties", lambda device: gpu)
            monkeypatch.setattr(module.cuda.nvrtc, "getVersion", lambda: (nvrtc, 0))

        yield configure


@pytest.mark.parametrize(
    ("driver", "capabilities", "torch", "extra"),
    [
        (None, "", None, "cuda12"),
        (None, "", "13.0", "cuda13"),
        (580, "8.0", None, "cuda13"),
        (580, "7.5 10.0", "13.0", "cuda13"),
        (580, "8.0 7.0", None, "cuda12"),
        (580, "unknown", None, "cuda12"),
        (580, "9.0", "12.8", "cuda12"),
        (580, "7.0", "13.0", "torch-cuda12"),
        (570, "9.0", "13.0", "torch-cuda12"),
    ],
)
def test_advice_fits_the_gpus_the_driver_and_pytorch(install, driver, capabilities, torch, extra):
    install(driver, capabilities, torch)
    assert extras.advise_gpu_install().endswith(extras.pip_install(extra).partition(" -m ")[2])


@pytest.mark.parametrize(
    ("versions", "term"),
    [
        ((13, 13, 13, (7, 0)), "capability"),
        ((12, 13, 13, (7, 0)), "mixed"),
        ((12, 13, 12), "driver 580"),
    ],
)
def test_cuda_13_falls_back_on_an_old_gpu_or_driver(install, cupy, versions, term):
    install(torch="13.0")
    cupy(*versions)
    choice = select.choose("cupy")
    assert choice.backend == "numpy" and term in choice.problem
    assert extras.pip_install("torch-cuda12").partition(" -m ")[2] in choice.remedy


@pytest.mark.parametrize(
    ("built", "nvrtc", "torch", "is_mixed"),
    [(13, 13, "13.0", 0), (12, 12, None, 0), (12, 13, None, 1), (13, 13, "12.8", 1)],
)
def test_doctor_reports_mixed_versions(install, cupy, built, nvrtc, torch, is_mixed):
    install(torch=torch)
    cupy(built, nvrtc)
    assert len(check_cuda_versions()) == is_mixed
    assert select.find_problem() is None


@pytest.mark.parametrize(("trial", "backend"), [("matmuls", "numpy"), ("way graphs", "cupy")])
def test_a_failed_self_test_names_mixed_versions(
    install, cupy, monkeypatch, capsys, trial, backend
):
    install(torch="13.0")
    cupy(12, 13)
    verdict = GpuVerdict("gpu", (TrialResult(name=trial, problem="failure"),))
    monkeypatch.setenv("MPIDL_GPU_TRIALS", "on")
    monkeypatch.setattr("mpidl.backend.cuda.checks.prove.prove", lambda device: verdict)
    assert select.settle("auto", select.choose("cupy"), speaks=True) == backend
    assert capsys.readouterr().err.count("mixed") == 1


def test_attention_multiplies_bfloat16_with_cupy_14_2():
    """This CuPy has no batched matmul in bfloat16, so attention must not call `xp.matmul`."""

    def matmul_each(a, b, out):
        out[...] = a.astype(np.float32) @ b.astype(np.float32)

    ops = SimpleNamespace(captures=True, matmul_each=matmul_each)
    a = np.arange(8).reshape(2, 2, 2)
    out = np.zeros(a.shape, ml_dtypes.bfloat16)
    _matmul(ops, a.astype(out.dtype), a.astype(out.dtype), out)
    np.testing.assert_array_equal(out.astype(int), a @ a)
