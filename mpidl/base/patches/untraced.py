"""Excludes functions from `torch.compile` without importing PyTorch or the compiler."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import wraps
from typing import Any, TypeVar, cast

COMPILER_PACKAGE = "torch._dynamo"
Function = TypeVar("Function", bound=Callable[..., Any])


def untraced(function: Function) -> Function:
    """Decorate a function so that `torch.compile` runs it eagerly.

    `torch.compiler.disable` imports the compiler, which takes seconds. It is therefore applied only
    after the program has imported the compiler itself. `torch.compiler.is_compiling` cannot decide
    this: it is false in a frame that the compiler skips, whose callees are still compiled.
    """
    disabled: Any = None

    @wraps(function)
    def call(*args: Any, **options: Any) -> Any:
        nonlocal disabled
        if disabled is None:
            if not hasattr(sys.modules.get(COMPILER_PACKAGE), "disable"):
                return function(*args, **options)
            disabled = sys.modules["torch"].compiler.disable(function)
        return disabled(*args, **options)

    return cast(Function, call)
