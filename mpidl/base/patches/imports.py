"""Defers a patch until the program imports the module that it applies to."""

from __future__ import annotations

import sys
from collections.abc import Callable
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import ModuleType
from typing import Any


class _ImportListener:
    """Import hook that calls a function after a module has been executed."""

    def __init__(self, name: str, callback: Callable[[ModuleType], None]) -> None:
        self._name, self._callback, self._is_searching = name, callback, False

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        if name != self._name or self._is_searching or name in sys.modules:
            return None
        self._is_searching = True
        try:
            spec: Any = find_spec(name)
        finally:
            self._is_searching = False
        if spec is None or spec.loader is None:
            return None
        execute = spec.loader.exec_module

        def exec_module(module: ModuleType) -> None:
            execute(module)
            if module.__name__ == name:  # a loader may serve several modules
                self._callback(module)

        spec.loader.exec_module = exec_module
        return spec  # type: ignore[no-any-return]


def after_import(name: str, callback: Callable[[ModuleType], None]) -> None:
    """Call `callback(module)` once the script has imported a module; at once if it already has."""
    if name in sys.modules:
        callback(sys.modules[name])
    else:
        sys.meta_path.insert(0, _ImportListener(name, callback))
