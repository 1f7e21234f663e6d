"""Distinguishes the methods that a user's LightningModule defines from inherited stubs."""

from __future__ import annotations

from functools import cache
from typing import Any

_PACKAGES = ("lightning", "pytorch_lightning", "lightning_fabric")


@cache
def lightning_bases(cls: type) -> tuple[type, ...]:
    """Return LightningModule and its Lightning base classes if `cls` derives from it, else ()."""
    for base in cls.__mro__:
        if base.__name__ == "LightningModule" and _is_of_lightning(base):
            return tuple(filter(_is_of_lightning, base.__mro__))
    return ()


def _is_of_lightning(cls: type) -> bool:
    return cls.__module__.partition(".")[0] in _PACKAGES


def defines(module: Any, method: str) -> bool:
    """Return whether a module or class has `method`, ignoring LightningModule's default stubs."""
    bound = getattr(module, method, None)
    function = getattr(bound, "__func__", bound)
    cls: type = module if isinstance(module, type) else type(module)
    return callable(bound) and all(
        function is not vars(b).get(method) for b in lightning_bases(cls)
    )


def is_lightning(module: Any) -> bool:
    """Return whether a module is a LightningModule with a training step."""
    cls: type = type(module)
    return bool(lightning_bases(cls)) and defines(module, "training_step")
