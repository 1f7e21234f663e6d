"""Support for classes that reject pickling, because they hold kernels or a communicator."""

from __future__ import annotations

from typing import TypeVar

from mpidl.errors import ConfigError

T = TypeVar("T")


class NotCopyableError(ConfigError, TypeError, AttributeError):
    """An object cannot be pickled or copied. Probes for that expect Python's two error types."""


def copy_shallowly(original: T) -> T:
    """Implement `copy.copy`, which would otherwise need the methods of pickling."""
    twin = type(original).__new__(type(original))
    vars(twin).update(vars(original))
    if isinstance(state := object.__getstate__(original), tuple):  # a subclass has slots
        for name, value in state[1].items():
            setattr(twin, name, value)
    return twin
