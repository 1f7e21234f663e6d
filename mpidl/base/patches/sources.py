"""Makes Python run other content for some source files, which keep their paths."""

from __future__ import annotations

import io
import linecache
import os
from collections.abc import Mapping
from importlib.machinery import SourceFileLoader
from importlib.util import decode_source
from types import ModuleType
from typing import Any

from mpidl.base.patches.imports import after_import
from mpidl.base.patches.replace import MODULE_CODE, OPEN_CODE, SPAWN_DATA


class SourceOverride:
    """The content of source files, by path. Unpickling it in a spawned process applies it there."""

    def __init__(self, sources: Mapping[str, bytes]) -> None:
        self._sources = {os.path.realpath(path): content for path, content in sources.items()}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        self.apply()

    def apply(self) -> None:
        """Use the content for imports and for the main script, until the process ends."""
        get_code = MODULE_CODE.current()
        open_code = OPEN_CODE.current()

        def compile_module(loader: SourceFileLoader, name: str) -> Any:
            content = self._find(loader.path)
            if content is None:
                return get_code(loader, name)
            return loader.source_to_code(content, loader.path)  # without cached bytecode

        def open_script(path: str) -> Any:
            content = self._find(path)
            return open_code(path) if content is None else io.BytesIO(content)

        MODULE_CODE.replace_permanently(compile_module)
        OPEN_CODE.replace_permanently(open_script)
        # Importing multiprocessing now would make it take the launcher for the main module.
        after_import("multiprocessing.spawn", self._pass_to_children)

    def _pass_to_children(self, spawn: ModuleType) -> None:
        prepare = SPAWN_DATA.current()
        SPAWN_DATA.replace_permanently(lambda name: prepare(name) | {"mpidl_sources": self})

    def _find(self, path: str) -> bytes | None:
        content = self._sources.get(os.path.realpath(path))
        if content is not None:
            # Tracebacks, TorchScript and Triton read these lines. Without a time, they are kept.
            lines = io.StringIO(decode_source(content)).readlines()
            linecache.cache[path] = len(content), None, lines, path
        return content
