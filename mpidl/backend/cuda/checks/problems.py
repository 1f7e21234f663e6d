"""Errors of CUDA and CuPy explained: what keeps a GPU from being used, and what to do about it."""

from __future__ import annotations

from typing import Any

from mpidl.errors import BackendError
from mpidl.extras import GPU_EXTRAS, pip_install

# Status of the CUDA runtime -> what it means here, and what to do
_RUNTIME = {
    2: (
        "its memory is full",
        "end other programs on that GPU (nvidia-smi lists them), or start fewer ranks on it",
    ),
    3: ("the driver cannot be initialized", "look at nvidia-smi and dmesg of the node"),
    46: (
        "another process has it, and it is in exclusive mode or closed to programs",
        "start as many ranks on a node as it has GPUs, "
        "or ask for the default mode (nvidia-smi -c 0)",
    ),
    100: (
        "CUDA finds no GPU",
        "ask the batch system for one (--gpus); CUDA_VISIBLE_DEVICES may hide those of the node",
    ),
    101: ("CUDA_VISIBLE_DEVICES names a GPU that is not there", "correct or unset it"),
    209: (
        "CuPy was not built for a GPU of its generation",
        "install CuPy for a newer CUDA: {newer}",
    ),
    214: ("its memory has an error", "reset it, or use another node; tell the administrators"),
    802: ("the GPUs of this node are not ready", "nvidia-fabricmanager must run on this node"),
    803: (
        "library and kernel module of the driver have different versions",
        "the node must be restarted after the update of its driver",
    ),
    804: ("the driver is too old for this CUDA", "unload the module cuda-compat, or update it"),
}
_OLD_DRIVER = 35


class CupyMissingError(BackendError):
    """CuPy is not installed, which is normal on a machine without GPUs."""


def explain(error: Exception) -> tuple[str, str]:
    """What an error of CuPy means, and what to do about it.

    Args:
        error: CUDARuntimeError, CUDADriverError, OutOfMemoryError or any other.
    """
    status = getattr(error, "status", None)
    if isinstance(error, MemoryError):
        status = 2
    if status == _OLD_DRIVER:
        return _old_driver()
    known = _RUNTIME.get(status) if isinstance(status, int) else None
    lines = str(error).strip().splitlines() or [type(error).__name__]
    if known is None:
        return lines[0], "run 'mpidl doctor --gpu'; look at nvidia-smi and dmesg of the node"
    return f"{known[0]} ({lines[0].partition(':')[0]})", known[1]


def _old_driver() -> tuple[str, str]:
    """CUDA says the same where there is none."""
    from cupy.cuda import runtime

    has, needs = runtime.driverGetVersion(), runtime.runtimeGetVersion()
    if not has:
        return "this node has no NVIDIA driver", "nothing to do on CPU nodes; use a GPU node"
    older = f"{pip_install('cuda12')}, or " if needs >= 13000 and has >= 12000 else ""
    least = GPU_EXTRAS["cuda13" if needs >= 13000 else "cuda12"]
    return (
        f"its driver runs CUDA {_version(has)}, and CuPy was built for {_version(needs)}",
        f"{older}ask for a driver of at least version {least}",
    )


def _version(number: int) -> str:
    return f"{number // 1000}.{number % 1000 // 10}"


def find_problem() -> BackendError | None:
    """Why no GPU can be used here; None if CuPy, its libraries and a GPU are there.

    It takes no memory of a GPU.
    """
    try:
        import cupy
    except Exception as error:
        return _explain_import(error)
    try:
        count = int(cupy.cuda.runtime.getDeviceCount())
    except Exception as error:
        what, remedy = explain(error)
        return BackendError(f"CuPy finds no usable driver: {what}", remedy=remedy)
    if not count:
        return BackendError("CuPy finds no GPU", remedy=_RUNTIME[100][1])
    return _missing_library(cupy)


def _explain_import(error: Exception) -> BackendError:
    """Return the error for a failed import of CuPy."""
    install = pip_install(_fitting_extra())
    if isinstance(error, ModuleNotFoundError) and error.name == "cupy":
        return CupyMissingError("CuPy is not installed", remedy=install)
    # CuPy wraps the loader's error in a page of general advice.
    cause = error.__cause__ if isinstance(error.__cause__, Exception) else error
    lines = [line.strip() for line in str(cause).splitlines() if line.strip("= ")]
    return BackendError(
        f"CuPy is installed but cannot be imported ({type(cause).__name__}: {' '.join(lines)})",
        remedy=f"load the CUDA libraries in the job (module load cuda), or reinstall: {install}",
    )


def _missing_library(cupy: Any) -> BackendError | None:
    try:
        from cupy.cuda import cublas, nvrtc

        nvrtc.getVersion()  # CuPy 13 loads the library with the first call
        assert cublas
    except Exception as error:
        extra = "cuda13" if cupy.cuda.runtime.runtimeGetVersion() >= 13000 else "cuda12"
        return BackendError(
            f"CuPy has no {'cuBLAS' if 'blas' in str(error).lower() else 'CUDA libraries'} "
            f"({_first(error)})",
            remedy=f"{pip_install(extra)}, or module load cuda",
        )
    return None


def _fitting_extra() -> str:
    """The extra for the driver of this node."""
    from pathlib import Path

    try:
        words = Path("/proc/driver/nvidia/version").read_text().split()
    except OSError:
        return "cuda12"
    numbers = [int(word.partition(".")[0]) for word in words if word.replace(".", "").isdigit()]
    return (
        "cuda13" if any(GPU_EXTRAS["cuda13"] <= number < 1000 for number in numbers) else "cuda12"
    )


def _first(error: Exception) -> str:
    return next(iter(str(error).strip().splitlines()), type(error).__name__)
