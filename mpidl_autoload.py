"""Registers the "mpidl" backend of `torch.distributed`, through the entry point `torch.backends`.

PyTorch calls `register` at the end of `import torch` in every program. This module is therefore
outside the package, whose import installs import hooks, and imports mpidl only when a program
selects the backend.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from importlib import import_module
from inspect import signature
from typing import Any

BACKEND = "mpidl"
_IMPLEMENTATION = "mpidl.torch.processes"
# PyTorch's functions that reject the backend before they call it, and their group parameters.
_GROUP_FUNCTIONS = {
    "monitored_barrier": "group",
    "split_group": "parent_pg",
    "shrink_group": "group",
}
originals: dict[str, Callable[..., Any]] = {}  # the functions of PyTorch that `register` extends


def register() -> None:
    """Register the backend, and extend the functions of PyTorch that cannot reach it.

    `init_process_group` needs torchrun's variables before it calls a backend. The functions in
    `_GROUP_FUNCTIONS` call the group's method of the same name. Calls for other backends are passed
    on unchanged.
    """
    c10d: Any = import_module("torch.distributed")
    if not c10d.is_available() or hasattr(c10d.Backend, BACKEND.upper()):
        return
    defaults = dict(c10d.Backend.default_device_backend_map)
    c10d.Backend.register_backend(
        BACKEND, _create_group, extended_api=True, devices=["cpu", "cuda", "xpu"]
    )
    for device in set(c10d.Backend.default_device_backend_map) - set(defaults):
        del c10d.Backend.default_device_backend_map[device]  # never become a default backend
    for name in ("init_process_group", *_GROUP_FUNCTIONS):
        if not hasattr(c10d, name):  # an older PyTorch
            continue
        originals[name] = getattr(c10d, name)
        extend = _with_group_method if name in _GROUP_FUNCTIONS else _with_mpi_rendezvous
        extended = extend(originals[name])
        for module in (c10d, c10d.distributed_c10d):
            setattr(module, name, extended)


def _create_group(options: Any, backend_options: Any = None) -> Any:
    return import_module(_IMPLEMENTATION).create_group(options)


def _with_mpi_rendezvous(original: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(original)
    def init_process_group(backend: Any = None, *args: Any, **options: Any) -> Any:
        if not isinstance(backend, str) or backend.lower() != BACKEND:
            return original(backend, *args, **options)
        return import_module(_IMPLEMENTATION).initialize_by_name(*args, **options)

    return init_process_group


def _with_group_method(original: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(original)
    def call(*args: Any, **options: Any) -> Any:
        arguments = signature(original).bind(*args, **options).arguments
        group = arguments.pop(_GROUP_FUNCTIONS[original.__name__], None)
        if group is None:
            group = import_module("torch.distributed").group.WORLD
        if type(group).__module__.startswith("mpidl."):
            return getattr(group, original.__name__)(**arguments)
        return original(*args, **options)

    return call
