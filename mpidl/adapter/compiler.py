"""Compiles a user's module with torch.compile."""

from __future__ import annotations

import os
import shutil
from typing import Any

import torch

from mpidl.errors import ConfigError


def compile_module(module: Any, title: str) -> Any:
    """Return the module wrapped by torch.compile, which compiles during the first passes.

    Raises:
        ConfigError: There is no compiler.
    """
    names = filter(None, (os.environ.get("CXX"), "g++", "clang++", "c++"))
    if not any(map(shutil.which, names)):
        raise ConfigError(
            "model.compile needs a C++ compiler, but none was found",
            setting="model.compile",
            where=title,
            remedy="load one (such as 'module load gcc'), set CXX, or remove model.compile",
        )
    return torch.compile(module)
