"""Imports optional dependencies lazily, and suggests the pip command if they are missing."""

from __future__ import annotations

import gc
import importlib
import os
import re
import shlex
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from mpidl.base.garbage import without_collection
from mpidl.errors import PlatformError

# A bare `pip` may belong to another environment, as when `make train` runs mpidl from .venv.
PIP_INSTALL = f"{shlex.quote(sys.executable or 'python')} -m pip install"
# Package -> the optional dependency of pyproject.toml that installs it
EXTRAS = {
    "PIL": "images",
    "cftime": "netcdf",
    "cryptography": "security",
    "dp_accounting": "privacy",
    "fsspec": "remote",
    "google": "serve",
    "grpc": "serve",
    "h5netcdf": "netcdf",
    "hdf5plugin": "filters",
    "httptools": "serve",
    "jwt": "security",
    "matplotlib": "plot",
    "mlflow": "mlflow",
    "python_calamine": "excel",
    "safetensors": "weights",
    "scipy": "matlab",
    "huggingface_hub": "weights",
    "onnx": "onnx",
    "tokenizers": "text",
    "tensorboardX": "tensorboard",
    "tifffile": "tiff",
    "torch": "torch",
    "transformers": "huggingface",
    "peft": "huggingface",
    "tqdm": "progress",
    "rich": "progress",
    "shtab": "completion",
    "uvicorn": "serve",
    "uvloop": "serve",
    "wandb": "wandb",
    "xarray": "netcdf",
    "zarr": "zarr",
}

# GPUs: CuPy with its libraries, for each generation of CUDA and the oldest driver that runs it
GPU_EXTRAS = {"cuda12": 525, "cuda13": 580}
CUDA13_CAPABILITY = 7.5  # CUDA 13 cannot compile for older GPUs, such as the V100
NVIDIA_DRIVER = Path("/proc/driver/nvidia/version")


def load_extra(module: str, activity: str) -> Any:
    """Import an optional dependency.

    Args:
        module: Full module name, such as "matplotlib.pyplot".
        activity: The operation that needs the module, for the error message.

    Raises:
        PlatformError: It is not installed; the remedy is the pip command.
    """
    try:
        return importlib.import_module(module)
    except ImportError as error:
        package = module.partition(".")[0]
        remedy = pip_install(EXTRAS[package])
        # Outside a virtual environment, pip falls back to the user's own folder.
        if sys.prefix != sys.base_prefix and not os.access(sys.prefix, os.W_OK):
            remedy = (
                f"this installation is read-only: ask its owner to run {remedy}, or add your own "
                "environment (docs/reference/hpc-centers.md#users-who-need-further-packages)"
            )
        raise PlatformError(
            f"{activity} needs {package}, which cannot be imported: {error}", remedy=remedy
        ) from error


def pip_install(*extras: str) -> str:
    """Return the pip command that installs the given extras of pyproject.toml.

    The command lists the packages instead of `mpidl[...]`, because mpidl is not on a package index.
    """
    return f"{PIP_INSTALL} {_quote_requirements(*extras)}"


def _quote_requirements(*extras: str) -> str:
    wanted = dict.fromkeys(package for extra in extras for package in _requirements(extra))
    return " ".join(f"'{package}'" for package in wanted)


def find_torch_cuda() -> int | None:
    """Return the major CUDA version of the installed PyTorch, if any, without importing it."""
    return _find_torch_platform("cuda")


def find_torch_vendor() -> str:
    """Return the vendor of the GPUs that the installed PyTorch is built for, or "" for none."""
    vendors = {"hip": "AMD", "cuda": "NVIDIA", "xpu": "Intel"}
    return next((vendor for key, vendor in vendors.items() if _find_torch_platform(key)), "")


def _find_torch_platform(key: str) -> int | None:
    """Return the major version in `torch.version.KEY`, without importing PyTorch."""
    with suppress(ImportError, OSError, ValueError):
        if (spec := find_spec("torch")) and spec.origin:
            source = Path(spec.origin).with_name("version.py").read_text("utf-8")
            if match := re.search(rf"""^{key}\b.*= ['"](\d+)""", source, re.MULTILINE):
                return int(match[1])
    return None


def advise_gpu_install(major: int | None = None) -> str:
    """Return how to install CuPy and its libraries alongside the installed PyTorch.

    Args:
        major: The major CUDA version. The default fits this node and PyTorch.
    """
    major = major or _choose_cuda()
    if find_torch_cuda() in (None, major):
        return pip_install(_gpu_extra(major))
    return advise_new_environment(major)


def list_gpu_requirements() -> list[str]:
    """Return the requirements of the GPU extra that fits this node and the installed PyTorch.

    Raises:
        PlatformError: PyTorch needs another major CUDA version than this node supports.
    """
    major, torch_major = _choose_cuda(), find_torch_cuda()
    if torch_major not in (None, major):
        raise PlatformError(
            f"the installed PyTorch needs CUDA {torch_major}, but this node supports CUDA {major}",
            remedy=advise_new_environment(major),
        )
    return _requirements(("torch-" if torch_major else "") + _gpu_extra(major))


def advise_new_environment(major: int | None = None) -> str:
    """Return instructions for creating a new environment with one major CUDA version.

    An existing environment cannot be converted: CuPy prefers the newest libraries that remain, and
    the NCCL wheels of both versions overwrite each other.
    """
    extra = ("torch-" if find_torch_cuda() else "") + _gpu_extra(major or _choose_cuda())
    return f"create a new environment with pip install {_quote_requirements(extra)}"


def _gpu_extra(major: int) -> str:
    return "cuda13" if major >= 13 else "cuda12"


def _choose_cuda() -> int:
    """Return the major CUDA version to install: PyTorch's, or lower if this node requires it."""
    return min(filter(None, (find_torch_cuda(), _find_newest_cuda())), default=12)


def _find_newest_cuda() -> int | None:
    """Return the newest major CUDA version that this node supports, or None if unknown."""
    try:
        match = re.search(r"\s(\d{3,})\.\d+", NVIDIA_DRIVER.read_text())
    except OSError:
        return None
    if not match or int(match[1]) < GPU_EXTRAS["cuda13"]:
        return 12
    import subprocess

    command = ["nvidia-smi", "--query-gpu=compute_cap", "--format=csv,noheader"]
    try:
        listing = subprocess.run(command, capture_output=True, check=True, text=True, timeout=10)
        return 13 if min(map(float, listing.stdout.split())) >= CUDA13_CAPABILITY else 12
    except (OSError, ValueError, subprocess.SubprocessError):
        return None


def _requirements(extra: str) -> list[str]:
    """Return an extra's requirements, from the clone or else the installed metadata."""
    clone = _read_extras(Path(__file__).parents[2] / "pyproject.toml")
    if extra in clone:
        return clone[extra]
    import importlib.metadata  # slow, and only needed where something is missing

    listed: list[str] = []
    with suppress(importlib.metadata.PackageNotFoundError):
        listed = importlib.metadata.requires("mpidl") or []
    pattern = re.compile(rf"""extra\s*==\s*["']{extra}["']""")
    marked = [line.partition(";") for line in listed]
    packages = [package.strip() for package, _, marker in marked if pattern.search(marker)]
    return packages or [package for package, of in EXTRAS.items() if of == extra]


@cache
def _read_extras(path: Path) -> dict[str, list[str]]:
    """Return the extras of a pyproject.toml, or {} if it belongs to another project."""
    import tomllib

    with suppress(OSError, ValueError):
        project = tomllib.loads(path.read_text("utf-8")).get("project", {})
        if project.get("name") == "mpidl":
            return dict(project["optional-dependencies"])
    return {}


class _ImportBlocker(threading.local):
    """A `sys.meta_path` finder that blocks the modules that this thread has passed to `hidden`."""

    modules: frozenset[str] = frozenset()

    def find_spec(self, name: str, path: object = None, target: object = None) -> None:
        """Raise for a hidden module; leave all others to the next finder."""
        if name in self.modules:
            raise ModuleNotFoundError(f"{name} is hidden from this thread", name=name)


_blocker = _ImportBlocker()


@contextmanager
def hidden(module: str) -> Iterator[None]:
    """Make imports of `module` fail in this thread, unless it is already imported.

    Use this when importing a package that would import `module` only for features that mpidl does
    not use. Importing PyTorch, for example, takes seconds.
    """
    if _blocker not in sys.meta_path:
        sys.meta_path.insert(0, _blocker)  # never removed: another thread may be iterating the list
    before = _blocker.modules
    _blocker.modules = before | {module}
    try:
        yield
    finally:
        _blocker.modules = before


@contextmanager
def freezing_imports(*, enabled: bool = True) -> Iterator[None]:
    """Collect no garbage during a block, and never examine the objects that exist at its end.

    Only commands may do this, before any code of the user has run: frozen cycles are not finalized.
    """
    if not enabled:
        yield
        return
    with without_collection():
        yield
        gc.freeze()
