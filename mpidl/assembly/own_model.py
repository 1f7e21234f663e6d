"""A model of the program's own: settings, and so checkpoints, know it by its file."""

from __future__ import annotations

import hashlib
import inspect
import os
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from mpidl.errors import ConfigError
from mpidl.files import write_file
from mpidl.own.source import write_source
from mpidl.storage import current_operation


def name_model(model: Any, folder: Path) -> Any:
    """A class, function or module of PyTorch as `[model]` takes it; others as they are.

    One that the program or notebook itself defines is written to a file of its own. The weights of
    a module are not written.

    Args:
        model: The model, or a mapping of settings whose `name` it is.
        folder: Where such files go.

    Raises:
        ConfigError: No file can make it again.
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
            f"model is an object of the class {kind}, and no module of PyTorch",
            where="mpidl.fit",
            remedy=f"give the class or function that makes it: model={kind}",
        )
    return name_instance(model, folder)


def is_module(model: Any) -> bool:
    """Whether this is a module of PyTorch, and no class of them."""
    torch = sys.modules.get("torch")
    return torch is not None and isinstance(model, torch.nn.Module)


def _name_file(model: Any) -> str:
    """The name of what an imported file defines; empty: the program itself defines it."""
    name = model.__qualname__
    if model.__module__ in ("__main__", "__mp_main__") or not name.isidentifier():
        return ""
    file = inspect.getfile(model)
    return f"{os.path.relpath(file)}:{name}" if Path(file).is_file() else ""


def _keep(text: str, name: str, folder: Path) -> str:
    """Write a file that is called by its content: runs name it as long as they are there."""
    content = text.encode()
    path = folder / f"{name}-{hashlib.sha256(content).hexdigest()[:12]}.py"
    if not path.is_file() or path.read_bytes() != content:
        path.parent.mkdir(parents=True, exist_ok=True)
        write_file(path, content)
    current_operation().sign(path)
    return f"{os.path.relpath(path)}:{name}"


def name_instance(module: Any, folder: Path) -> str:
    """The name of a new file in `folder` that makes such a module of PyTorch.

    Raises:
        ConfigError: None can.
    """
    from mpidl.nn.torch.instance import MAKER, write_module

    return _keep(write_module(module), MAKER, folder)
