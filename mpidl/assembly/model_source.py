"""Creates a "file.py:Name" reference for a model that the running program defines."""

from __future__ import annotations

import hashlib
import inspect
import os
import secrets
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from mpidl.base.files import partial_path, publish
from mpidl.base.usercode.source import write_source
from mpidl.errors import ConfigError
from mpidl.storage import current_operation


def name_model(model: Any, folder: Path) -> Any:
    """Convert a class, function or PyTorch module to a value for `[model]`.

    Other values are returned unchanged. Source code that the script or notebook itself defines is
    written to a new file. The weights of a module are not written.

    Args:
        model: The model, or a mapping of settings with the model as `name`.
        folder: The directory for generated files.

    Raises:
        ConfigError: The model cannot be reproduced from a source file.
    """
    if isinstance(model, Mapping):
        return dict(model) | {"name": name_model(model.get("name"), folder)}
    if not callable(model):
        return model
    if inspect.isclass(model) or inspect.isfunction(model):
        return _name_file(model) or _keep(write_source(model), model.__name__, folder)
    if not is_module(model):
        kind = type(model).__name__
        raise ConfigError(
            f"model is an object of the class {kind}, which is not a PyTorch module",
            where="mpidl.fit",
            remedy=f"give the class or function that makes it: model={kind}",
        )
    return name_instance(model, folder)


def is_module(model: Any) -> bool:
    """Return whether `model` is an instance of `torch.nn.Module`."""
    torch = sys.modules.get("torch")
    return torch is not None and isinstance(model, torch.nn.Module)


def _name_file(model: Any) -> str:
    """Return "file.py:Name" for an imported definition; "" if the main program defines it."""
    name = model.__qualname__
    if model.__module__ in ("__main__", "__mp_main__") or not name.isidentifier():
        return ""
    file = inspect.getfile(model)
    return f"{os.path.relpath(file)}:{name}" if Path(file).is_file() else ""


def _keep(text: str, name: str, folder: Path) -> str:
    """Write source code to a file named after its checksum, and return "file.py:Name"."""
    content = text.encode()
    path = folder / f"{name}-{hashlib.sha256(content).hexdigest()[:12]}.py"
    if not path.is_file() or path.read_bytes() != content:
        path.parent.mkdir(parents=True, exist_ok=True)
        # All ranks write this file at the same time, so each needs its own temporary file.
        partial = partial_path(path.with_suffix(f".{secrets.token_hex(8)}"))
        partial.write_bytes(content)
        publish(partial, path)
    current_operation().sign(path)
    return f"{os.path.relpath(path)}:{name}"


def name_instance(module: Any, folder: Path) -> str:
    """Write a file to `folder` that reconstructs a PyTorch module, and return its reference.

    Raises:
        ConfigError: The module cannot be reconstructed from source code.
    """
    from mpidl.adapter.instance import MAKER, write_module

    return _keep(write_module(module), MAKER, folder)
