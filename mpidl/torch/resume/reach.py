"""Decides where the walk over a script's objects ends, and reads and writes the objects on its way.

An object is one of four things. It is *ignored*, as a file is. It is *constant*, so that only its
replacement counts. It can be taken apart into fields and items. Or it is a leaf with a fingerprint.
"""

from __future__ import annotations

import argparse
import enum
import io
import sys
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable
from functools import cached_property, lru_cache, partial
from pathlib import PurePath
from types import (
    BuiltinFunctionType,
    FrameType,
    FunctionType,
    MappingProxyType,
    MethodType,
    ModuleType,
    SimpleNamespace,
)
from typing import Any

import numpy as np
import torch
from torch.nn import Module
from torch.optim import Optimizer
from torch.utils.data import DataLoader, IterableDataset

from mpidl.adapter.snapshot.hidden import WRAPPERS
from mpidl.adapter.snapshot.iterators import is_iterator, position_of
from mpidl.adapter.snapshot.walk import BOOKKEEPING, HOOKS_INSTALLED, REGISTRIES
from mpidl.base.patches import private
from mpidl.base.usercode import generators
from mpidl.base.usercode.inspection import (
    attributes_of,
    captured_by,
    container_base,
    is_a,
    loaded,
    set_attribute,
    uses_itself_as_dict,
)
from mpidl.torch.resume.frames import FrameReference
from mpidl.torch.resume.loaders import start_workers
from mpidl.torch.resume.sources import has_state

CLASS, GLOBALS = "__class__", "__globals__"
# Files, loggers, trackers, plots, progress bars, caches, threads, and test or notebook hosts
_IGNORED_PACKAGES = """
    _csv csv tempfile zipfile tarfile shelve h5py netCDF4 zarr sqlite3 lmdb fsspec os posix logging
    loguru structlog tensorboard tensorboardX wandb mlflow comet_ml neptune clearml aim visdom
    matplotlib seaborn plotly tqdm rich progressbar alive_progress functools cachetools joblib
    weakref _weakrefset threading queue _queue concurrent multiprocessing asyncio subprocess
    socket contextlib mpi4py mpidl IPython ipykernel _pytest torch.utils.tensorboard torch.profiler
    torch.autograd torch.cuda.streams torch.cuda.graphs torch.distributed torch.fx torch.jit
    torch._C._distributed_c10d torch._dynamo torch._ops
"""
_IGNORED = tuple(f"{name}." for name in _IGNORED_PACKAGES.split())
# Their objects fill caches when they are read, or cannot change.
_CONSTANT_PACKAGES = {
    "_thread",
    "PIL",
    "pyarrow",
    "tokenizers",
    "typing",
    "re",
    "datetime",
    "dataclasses",
}
_CONSTANTS = (
    *(int, float, complex, str, bytes, range, slice, np.generic, np.dtype, enum.Enum, PurePath),
    *(torch.dtype, torch.device, torch.Size, argparse.ArgumentParser, BuiltinFunctionType),
    *(type(None), cached_property, MappingProxyType),
)
_CODE = (type, ModuleType, FunctionType, MethodType, partial, staticmethod, classmethod, property)
_NATIVE = {object, SimpleNamespace, OrderedDict, defaultdict, dict, list, tuple, deque, set}
_script_packages: set[str] = set()
_ClassTest = Callable[[type], bool]
_by_class: Callable[[_ClassTest], _ClassTest] = lru_cache(maxsize=4096)
_HEAP_TYPE, _IMMUTABLE_TYPE = 1 << 9, 1 << 8  # in `type.__flags__`


def note_script(frame: FrameType) -> None:
    """Treat the package of a frame as the script's own code, even if it is installed."""
    _script_packages.add(str(frame.f_globals.get("__name__")).partition(".")[0])


def is_library(module: str) -> bool:
    """Return whether a module belongs to Python, to mpidl or to an installed package."""
    top = module.partition(".")[0]
    if top in _script_packages:
        return False
    file = str(vars(sys.modules.get(top, sys)).get("__file__"))
    return top in sys.stdlib_module_names or top == "mpidl" or "-packages" in file


def _modules_of(cls: type) -> list[str]:
    return [f"{base.__module__}." for base in cls.__mro__]


def is_internal(cls: type) -> bool:
    """Return whether a class is mpidl's, or derives from one that is."""
    return any(module.startswith("mpidl.") for module in _modules_of(cls))


@_by_class
def is_ignored_class(cls: type) -> bool:
    """Return whether all instances of a class are ignored."""
    kept = Module, Optimizer, DataLoader, torch.Tensor, cached_property, FrameReference, *_CODE
    if issubclass(cls, kept):
        return False
    return issubclass(cls, io.IOBase) or any(it.startswith(_IGNORED) for it in _modules_of(cls))


def is_ignored(value: Any) -> bool:
    """Return whether a restart neither restores a value nor needs to."""
    cls = type(value)
    if cls is partial or cls is MethodType:
        return is_ignored(value.func if cls is partial else value.__func__)
    if cls is FunctionType:  # `functools.wraps` changes `__module__`, but not the globals
        module = str(value.__globals__.get("__name__"))
        return module.startswith("mpidl.")
    if is_ignored_class(cls) or (is_a(value, type) and is_internal(value)):
        return True
    return is_iterator(value) and position_of(value) is None  # it reads a resumable loader


def is_library_closure(value: Any) -> bool:
    """Return whether a value is a function that a library has made, such as a hook or a wrapper."""
    is_closure = type(value) is FunctionType and "<locals>" in value.__code__.co_qualname
    return is_closure and is_library(str(value.__globals__.get("__name__")))


@_by_class
def is_constant(cls: type) -> bool:
    """Return whether the instances of a class never change."""
    packages = {module.partition(".")[0] for module in _modules_of(cls)[:1]}
    is_descriptor = cls.__module__ == "builtins" and hasattr(cls, "__get__")
    is_plain = issubclass(cls, _CONSTANTS) or is_descriptor or cls is object
    return not issubclass(cls, _CODE) and (is_plain or packages <= _CONSTANT_PACKAGES)


@_by_class
def is_transparent(cls: type) -> bool:
    """Return whether attributes and items are all the state that the instances of a class have."""
    if str(cls.__module__).startswith("pandas") or is_constant(cls):
        return False
    return all(
        base.__flags__ & (_HEAP_TYPE | _IMMUTABLE_TYPE) == _HEAP_TYPE
        and not is_a(vars(base).get("__new__"), BuiltinFunctionType)
        for base in set(cls.__mro__) - _NATIVE - {frozenset, loaded("typing", "Generic")}
    )


def is_code(value: Any) -> bool:
    """Return whether a value is a class, a Python module, or a function in any wrapping."""
    return is_a(value, _CODE)


def holds_objects(value: Any) -> bool:
    """Return whether a value is an array of Python objects, which counts as a container."""
    return type(value) is np.ndarray and value.dtype == object


def is_leaf(value: Any) -> bool:
    """Return whether a value may change, but cannot be taken apart."""
    cls = type(value)
    if is_constant(cls) or is_code(value) or holds_objects(value):
        return False
    is_foreign_iterator = is_iterator(value) and is_library(str(cls.__module__))
    return is_foreign_iterator or bool(generators.kind_of(value)) or not is_transparent(cls)


def saves_position(value: Any) -> bool:
    """Return whether a value is a loader or a stream that only its `state_dict` may move."""
    if is_a(value, (Module, Optimizer)) or container_base(value) or not is_a(value, Iterable):
        return False
    is_foreign = is_library(str(type(value).__module__)) or is_a(value, IterableDataset)
    return is_foreign and hasattr(type(value), "load_state_dict") and has_state(value)


def items_in(value: Any) -> Any:
    """Return a copy of a container's items as a dict or a list, or None for other values."""
    base = container_base(value)
    if base is None:
        return list(value.flat) if holds_objects(value) else None
    return dict(base.items(value)) if issubclass(base, dict) else list(base.__iter__(value))


def fields_of(value: Any) -> dict[Any, Any]:
    """Return the attributes of an object, or the variables of a frame, a closure or a module."""
    cls = type(value)
    if cls in (dict, list, tuple, set, deque):
        return {}
    if cls is FrameReference:
        return value.view(has_globals=False)  # type: ignore[no-any-return]
    if is_code(value):
        return _fields_of_code(value)
    fields = {} if uses_itself_as_dict(value) else attributes_of(value)
    if is_a(value, Module):
        fields = _fields_of_module(value, fields)
    elif is_a(value, DataLoader) and is_internal(cls):
        return {name: fields[name] for name in ("dataset", "sampler", "collate_fn")}
    elif saves_position(value):
        return {"dataset": fields.get("dataset")}
    elif is_a(value, DataLoader):
        key = private.LOADER_ITERATOR_KEY
        fields[key] = fields.get(key) is not None  # whether its persistent workers have started
    elif is_internal(cls):
        fields = {name: item for name, item in fields.items() if not name.startswith("_")}
    elif is_a(value, defaultdict):
        fields["default_factory"] = value.default_factory
    return fields | {CLASS: cls}


def _fields_of_module(module: Any, fields: dict[str, Any]) -> dict[str, Any]:
    if is_a(module, torch.jit.ScriptModule):
        return dict([*module.named_parameters(), *module.named_buffers()])
    if is_a(module, loaded("torch.distributed.fsdp", "FSDPModule")):
        module.reshard()  # an evaluation leaves the root's parameters gathered
    is_wrapper = type(module).__module__.startswith(WRAPPERS)
    internal = "_mpidl", private.COMPOSABLE_PREFIX, private.COMPILED_CALL_KEY, HOOKS_INSTALLED
    return {
        name: item
        for name, item in fields.items()
        if (name in (*REGISTRIES, "training") if is_wrapper else not name.startswith(internal))
        and (name not in BOOKKEEPING or name == "training" or item)  # most hook tables are empty
    }


def _fields_of_code(code: Any) -> dict[str, Any]:
    if is_a(code, (type, ModuleType)):
        is_class = is_a(code, type)
        if is_library(str(code.__module__ if is_class else vars(code).get("__name__"))):
            return {}
        fields = {
            name: item
            for name, item in vars(code).items()
            if type(item) is FunctionType or not name.startswith(("__", "_abc_"))
        }
        return fields | ({"__bases__": code.__bases__} if is_class else {})
    if is_a(code, (staticmethod, classmethod, property)):
        return {"__func__": code.fget if is_a(code, property) else code.__func__}
    if type(code) is not FunctionType:
        return captured_by(code) | {"__func__": getattr(code, "__func__", None)}
    name = str(code.__globals__.get("__name__"))
    if is_library(name):
        return {"__wrapped__": vars(code).get("__wrapped__")}
    return captured_by(code) | vars(code) | {GLOBALS: sys.modules.get(name)}


def set_field(owner: Any, name: str, value: Any) -> None:
    """Assign one of the `fields_of` an object."""
    if type(owner) is FrameReference:
        owner.view().assign(name, value)
    elif type(owner) is FunctionType and name in owner.__code__.co_freevars:
        cells: Any = owner.__closure__
        cells[owner.__code__.co_freevars.index(name)].cell_contents = value
    elif is_a(owner, type):
        type.__setattr__(owner, name, value)
    elif is_code(owner) or name == CLASS or (is_a(owner, defaultdict) and "factory" in name):
        object.__setattr__(owner, name, value)
    elif is_a(owner, DataLoader) and name == private.LOADER_ITERATOR_KEY:
        vars(owner).setdefault(name, None)
        if value:
            start_workers(owner)
    else:
        set_attribute(owner, name, value)


def remove_field(owner: Any, name: str) -> None:
    """Delete one of the `fields_of` an object, if it exists. A frame keeps its variables."""
    if name not in fields_of(owner) or type(owner) is FrameReference:
        return
    if is_a(owner, type):
        type.__delattr__(owner, name)
    elif is_a(owner, Module) and name in BOOKKEEPING:  # `fields_of` omits an empty table
        vars(owner)[name].clear()
    else:
        object.__delattr__(owner, name)
