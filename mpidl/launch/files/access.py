"""Intercepts the files that libraries open in native code, for `mpidl launch` and `mpidl check`.

Python's own file operations raise audit events instead.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import wraps
from types import ModuleType
from typing import Any

from mpidl.base.patches.imports import after_import
from mpidl.base.patches.replace import (
    JIT_SAVE,
    OPEN_HDF5,
    WRITE_TENSORS,
    ZIP_WRITER,
    AttributePatch,
)

CHECKPOINT_SUFFIXES = {
    *(".pt", ".pth", ".ckpt", ".tar", ".safetensors", ".distcp"),
    *(".h5", ".hdf5", ".npz", ".pkl", ".pickle", ".bin"),
}
WRITE_FLAGS = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC
# Receives a path, a mode as in `h5py.File`, and whether PyTorch writes the file
OpenListener = Callable[[str, str, bool], None]


def observe_native_files(listener: OpenListener) -> None:
    """Call `listener` before PyTorch or safetensors writes a file, or h5py opens one."""

    def on_torch(torch: ModuleType) -> None:
        observe_opener(ZIP_WRITER, 0, "f", listener)
        observe_opener(JIT_SAVE, 1, "f", listener)

    after_import("torch", on_torch)
    after_import("h5py", lambda _: observe_opener(OPEN_HDF5, 1, "name", listener, ""))
    after_import("safetensors", lambda _: observe_opener(WRITE_TENSORS, 1, "filename", listener))


def observe_opener(
    patch: AttributePatch, position: int, keyword: str, listener: OpenListener, mode: str = "w"
) -> None:
    """Wrap a function that opens a file.

    Args:
        position: The position of the file among the arguments, unless it is given as `keyword`.
        mode: If it is empty, the next argument is the mode.
    """
    opener = patch.current()
    is_torch = patch.path.startswith("torch.")

    @wraps(opener)
    def observed(*args: Any, **options: Any) -> Any:
        given = dict(zip((keyword, "mode"), args[position:], strict=False)) | options
        file = given.get(keyword)
        if is_torch and not isinstance(file, str | bytes | os.PathLike):
            file = getattr(file, "name", None)
        if isinstance(file, str | bytes | os.PathLike):
            listener(os.fsdecode(file), mode or given.get("mode") or "r", is_torch)
        return opener(*args, **options)

    patch.replace_permanently(observed)
