"""Finds PyTorch's names, and raises clear errors for what the installed version lacks."""

from __future__ import annotations

import sys
from importlib import import_module
from typing import Any, NoReturn

from mpidl.base.extras import PIP_INSTALL
from mpidl.errors import PlatformError


def torch_at_least(version: str) -> bool:
    """Return whether PyTorch has at least this version, such as "2.6". Prereleases count."""
    installed = str(import_module("torch").__version__).split(".")[:2]
    return list(map(int, installed)) >= list(map(int, version.split(".")))


def require_torch(version: str, feature: str) -> None:
    """Raise PlatformError if PyTorch is older than `version`, which `feature` needs."""
    if not torch_at_least(version):
        raise PlatformError(
            f"{feature} needs PyTorch {version} or newer, "
            f"but {import_module('torch').__version__} is installed",
            remedy=f"{PIP_INSTALL} 'torch>={version}'",
        )


class MissingName:
    """Stands for a name that this PyTorch lacks. It is false, and calling it raises an error."""

    def __init__(self, path: str, purpose: str) -> None:
        self._path, self._purpose = path, purpose

    def __bool__(self) -> bool:
        return False

    def __call__(self, *_: Any, **__: Any) -> NoReturn:
        """Raise PlatformError."""
        is_paddle = self._path.startswith("paddle.")
        library = "PaddlePaddle" if is_paddle else "PyTorch"
        version = import_module("paddle" if is_paddle else "torch").__version__
        raise PlatformError(
            f"mpidl needs {self._path} to {self._purpose}, "
            f"but {library} {version} does not have it",
            remedy=f"install a {library} version that the manual lists, or update mpidl",
        )

    __instancecheck__ = __mro_entries__ = __call__


def find_name(path: str, purpose: str) -> Any:
    """Return the object with this dotted path, or a `MissingName`. Modules are imported as needed.

    Args:
        path: Such as "torch._C._storage_id".
        purpose: Completes the sentence "mpidl needs it to ...".
    """
    value, names = None, path.split(".")
    try:
        for count, name in enumerate(names, 1):
            prefix = ".".join(names[:count])
            is_module = count < len(names) and prefix in sys.modules  # a function may hide it
            is_loaded = hasattr(value, name) and not is_module
            value = getattr(value, name) if is_loaded else import_module(prefix)
    except ImportError:
        return MissingName(path, purpose)
    return value
