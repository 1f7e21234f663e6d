"""Excludes functions from `torch.compile` without importing the compiler."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import wraps
from typing import Any, TypeVar, cast

import torch

from mpidl.patches import private

Function = TypeVar("Function", bound=Callable[..., Any])


def untraced(function: Function) -> Function:
    """Decorate a function so that `torch.compile` runs it eagerly.

    `torch.compiler.disable` imports the compiler, which takes seconds. It is therefore applied only
    after the program has imported the compiler itself.
    """
    disabled: Any = None

    @wraps(function)
    def call(*args: Any, **options: Any) -> Any:
        nonlocal disabled
        if disabled is None:
            if not hasattr(sys.modules.get(private.COMPILER_PACKAGE), "disable"):
                return function(*args, **options)
            disabled = torch.compiler.disable(function)
        return disabled(*args, **options)

    return cast(Function, call)
