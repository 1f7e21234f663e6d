"""Imports optional dependencies lazily, and suggests the pip command if they are missing."""

from __future__ import annotations

import importlib
import re
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import Any

from mpidl.errors import PlatformError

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
        raise PlatformError(
            f"{activity} needs {package}, which cannot be imported: {error}",
            remedy=pip_install(EXTRAS[package]),
        ) from error


def pip_install(*extras: str) -> str:
    """Return the pip command that installs the given extras of pyproject.toml.

    The command lists the packages instead of `mpidl[...]`, because mpidl is not on a package index.
    """
    wanted = dict.fromkeys(package for extra in extras for package in _requirements(extra))
    return " ".join(["pip install", *(f"'{package}'" for package in wanted)])


def _requirements(extra: str) -> list[str]:
    """Return an extra's requirements, from the clone or else the installed metadata."""
    clone = _read_extras(Path(__file__).parents[1] / "pyproject.toml")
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
