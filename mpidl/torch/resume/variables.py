"""Reads and assigns the variables of a script that a function such as `lambda: (x, y)` names."""

from __future__ import annotations

import dis
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import reduce
from typing import Any

from mpidl.adapter.snapshot.inplace import restore_into, restore_item
from mpidl.errors import ConfigError

_NAMES = ("LOAD_DEREF", "LOAD_GLOBAL")
_SYNTAX = ("RESUME", "COPY_FREE_VARS", "EXTENDED_ARG", "BUILD_TUPLE", "BUILD_LIST", "RETURN_VALUE")
_UNBOUND = (KeyError, ValueError, AttributeError)  # of a global, a closure cell, an attribute


class LoopVariables:
    """Local variables, global variables and attributes, which a closure makes assignable.

    Args:
        naming: A function that only lists them; it is never called. None for no variables.

    Raises:
        ConfigError: The function does anything else.
    """

    def __init__(self, naming: Callable[[], Any] | None) -> None:
        self._naming: Any = naming
        self.names: list[str] = []
        if naming is not None and not hasattr(naming, "__code__"):
            raise _not_names(f"a {type(naming).__name__}")
        for instruction in dis.get_instructions(naming) if naming else ():
            if instruction.opname in _NAMES:
                self.names.append(instruction.argval)
            elif instruction.opname == "LOAD_ATTR":
                self.names[-1] += f".{instruction.argval}"
            elif instruction.opname not in _SYNTAX:
                raise _not_names("a function with another expression")

    def _cell(self, name: str) -> Any:
        cells = zip(self._naming.__code__.co_freevars, self._naming.__closure__ or (), strict=True)
        return dict(cells).get(name)

    def _read(self, path: str) -> Any:
        name, *attributes = path.split(".")
        cell = self._cell(name)
        value = self._naming.__globals__[name] if cell is None else cell.cell_contents
        return reduce(getattr, attributes, value)

    def capture(self) -> dict[str, Any]:
        """Return the value of each variable that has been assigned."""
        values = {}
        for path in self.names:
            with suppress(*_UNBOUND):
                values[path] = self._read(path)
        return values

    def assign(self, saved: dict[str, Any]) -> None:
        """Restore the result of `capture`. Containers and generators keep their identity."""
        values = self.capture()
        for path in (path for path in self.names if path in saved):
            present = values.get(path)
            is_container = isinstance(present, dict | list | set | deque)
            value = (restore_into if is_container else restore_item)(present, saved[path])
            owner, _, name = path.rpartition(".")
            if owner:
                setattr(self._read(owner), name, value)
            elif (cell := self._cell(name)) is not None:
                cell.cell_contents = value
            else:
                self._naming.__globals__[name] = value


def _not_names(actual: str) -> ConfigError:
    return ConfigError(
        f"variables must be a lambda that lists variables and attributes, but is {actual}",
        where="mpidl.torch.State",
        remedy="write variables=lambda: (total, self.best); for an item, name its container",
    )
