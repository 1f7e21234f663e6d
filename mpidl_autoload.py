"""Registers the "mpidl" backend of `torch.distributed`, through the entry point `torch.backends`.

PyTorch calls `register` at the end of `import torch` in every program. This module is therefore
outside the package, whose import installs import hooks, and imports mpidl only when a program
selects the backend.

Two functions get a wrapper that passes the calls for other backends on unchanged. Neither wrapper
can wait until the backend is selected:

* `init_process_group` needs torchrun's variables before it calls any code of a backend.
* `monitored_barrier` rejects every backend but gloo, and a program may import it by name first.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import wraps
from importlib import import_module
from inspect import signature
from typing import Any

BACKEND = "mpidl"
# `mpidl launch` sets this variable to the rank's process id if messages must be encrypted.
ENCRYPTED_RANK = "_MPIDL_ENCRYPTED_RANK"
_IMPLEMENTATION = "mpidl.torch.processes"
originals: dict[str, Callable[..., Any]] = {}  # the functions of PyTorch that `register` wraps


def register() -> None:
    """Register the backend, and wrap the two functions of PyTorch that cannot reach it."""
    c10d: Any = import_module("torch.distributed")
    if not c10d.is_available() or hasattr(c10d.Backend, BACKEND.upper()):
        return
    defaults = dict(c10d.Backend.default_device_backend_map)
    c10d.Backend.register_backend(
        BACKEND, _create_group, extended_api=True, devices=["cpu", "cuda", "xpu"]
    )
    for device in set(c10d.Backend.default_device_backend_map) - set(defaults):
        del c10d.Backend.default_device_backend_map[device]  # never become a default backend
    for name, wrapper in (
        ("init_process_group", _with_mpi_rendezvous(c10d.init_process_group)),
        ("monitored_barrier", with_group_method(c10d.monitored_barrier, "group")),
    ):
        originals[name] = getattr(c10d, name)
        for module in (c10d, c10d.distributed_c10d):
            setattr(module, name, wrapper)


def _create_group(options: Any, backend_options: Any = None) -> Any:
    return import_module(_IMPLEMENTATION).create_group(options)


def _with_mpi_rendezvous(original: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(original)
    def init_process_group(backend: Any = None, *args: Any, **options: Any) -> Any:
        if not isinstance(backend, str) or backend.lower() != BACKEND:
            if ENCRYPTED_RANK in os.environ:
                encryption = import_module("mpidl.launch.encryption")
                return encryption.initialize_encrypted(original, backend, *args, **options)
            return original(backend, *args, **options)
        return import_module(_IMPLEMENTATION).initialize_by_name(*args, **options)

    return init_process_group


def with_group_method(original: Callable[..., Any], parameter: str) -> Callable[..., Any]:
    """Wrap a function so that it calls the method of the same name if the group is mpidl's.

    Args:
        original: A function of `torch.distributed` that rejects the backend before it calls it.
        parameter: The name of its parameter for the group.
    """

    @wraps(original)
    def call(*args: Any, **options: Any) -> Any:
        arguments = signature(original).bind(*args, **options).arguments
        group = arguments.pop(parameter, None)
        if group is None:
            group = import_module("torch.distributed").group.WORLD
        if type(group).__module__.startswith("mpidl."):
            return getattr(group, original.__name__)(**arguments)
        return original(*args, **options)

    return call
