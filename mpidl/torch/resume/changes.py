"""Classifies the values of a script's variables, and detects that they have changed."""

from __future__ import annotations

import hashlib
import io
import logging
import sys
from argparse import Namespace
from collections.abc import Iterable, Mapping
from dataclasses import is_dataclass
from enum import Enum, auto
from types import ModuleType, SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader, Dataset, Sampler

from mpidl.adapter.snapshot.iterators import is_iterator, position_of
from mpidl.base.accelerator.checksums import HostChecksums, dense_tensor
from mpidl.base.usercode import generators
from mpidl.base.usercode.generators import MAX_ITEMS
from mpidl.base.usercode.inspection import (
    ATOMS,
    attributes_of,
    container_base,
    is_a,
    is_open,
    items_of,
    plain_scalar,
    size_of,
)
from mpidl.launch.verify.fingerprints import PendingDigest

ITEM_BYTES = 64  # the assumed size of a Python object
# The objects of these packages write files, logs, plots or progress bars, or tell the time.
_OUTPUT_PACKAGES = {
    *("_csv", "csv", "tempfile", "h5py", "netCDF4", "zarr", "sqlite3", "datetime", "time"),
    *("tqdm", "rich", "progressbar", "alive_progress", "matplotlib", "loguru", "structlog"),
    *("tensorboardX", "wandb", "mlflow", "comet_ml", "neptune", "clearml", "aim"),
}
_OUTPUT_MODULES = ("torch.utils.tensorboard", "torch.profiler", "torch.cuda.streams")
_DATA = (DataLoader, Dataset, Sampler)


class ValueKind(Enum):
    """How the value of a variable is saved."""

    PLAIN = auto()  # as a whole
    PART = auto()  # through `state_dict`
    STRUCTURE = auto()  # item by item, so that the script may edit the constant ones
    ITERATOR = auto()  # not at all, so it must not advance
    DATA = auto()  # only its random generators
    OPAQUE = auto()  # not at all, and only its replacement is noticed
    IGNORED = auto()


def is_scalar(value: Any) -> bool:
    """Return whether a value is None, a string, or a number of Python, NumPy or PyTorch."""
    if type(value) is torch.Tensor:
        return bool(value.dim() == 0)
    return type(plain_scalar(value)) in ATOMS or is_a(value, np.generic)


def classify_value(value: Any, package: str, depth: int = 0) -> ValueKind:
    """Classify a value.

    Args:
        package: The top-level package of the script, whose classes belong to no library.
    """
    cls = type(value)
    if is_scalar(value) or is_a(value, (torch.Tensor, np.ndarray)) or generators.kind_of(value):
        return ValueKind.PLAIN
    if is_a(value, (torch.nn.Module, Optimizer, LRScheduler)):
        return ValueKind.PART
    if is_a(value, _DATA):
        return ValueKind.DATA
    if _is_ignored(cls):
        return ValueKind.IGNORED
    if is_iterator(value):
        return ValueKind.IGNORED if position_of(value) is None else ValueKind.ITERATOR
    if container_base(value):
        return _kind_of_container(value, package, depth)
    is_custom = not _is_from_library(cls, package)
    if not is_custom and hasattr(cls, "load_state_dict"):
        return ValueKind.DATA if is_a(value, Iterable) else ValueKind.PART
    if not is_open(value):
        return ValueKind.OPAQUE
    is_record = is_dataclass(cls) or is_a(value, (Namespace, SimpleNamespace))
    if is_custom or is_record or all(map(is_scalar, attributes_of(value).values())):
        return ValueKind.STRUCTURE
    return ValueKind.OPAQUE


def _kind_of_container(value: Any, package: str, depth: int) -> ValueKind:
    if not 0 < size_of(value) <= MAX_ITEMS or is_a(value, (set, frozenset)) or depth > 2:
        return ValueKind.PLAIN
    if is_a(value, dict) and all(type(key) is str for key, _ in items_of(value)):
        return ValueKind.STRUCTURE
    for _, item in items_of(value):
        kind = classify_value(item, package, depth + 1)
        is_record = kind == ValueKind.STRUCTURE and (is_a(item, dict) or is_dataclass(type(item)))
        if kind not in (ValueKind.PLAIN, ValueKind.OPAQUE) and not is_record:
            return ValueKind.STRUCTURE
    return ValueKind.PLAIN


def _is_ignored(cls: type) -> bool:
    if issubclass(cls, (io.IOBase, logging.Filterer, logging.LoggerAdapter, ModuleType)):
        return True
    modules = [str(base.__module__) for base in cls.__mro__]
    return any(
        module.partition(".")[0] in _OUTPUT_PACKAGES
        or module.startswith(("mpidl.", *_OUTPUT_MODULES))
        for module in modules
    )


def _is_from_library(cls: type, package: str) -> bool:
    top = str(cls.__module__).partition(".")[0]
    file = str(vars(sys.modules.get(top, sys)).get("__file__"))
    return top != package and (top in sys.stdlib_module_names or "-packages" in file)


def memory_key(tensor: Any) -> object:
    """Return a key that is equal for the tensors which show the same memory in the same way."""
    dense = dense_tensor(tensor) if tensor.layout == torch.strided else None
    if dense is None:
        return id(tensor)
    return dense.data_ptr(), dense.shape, dense.stride(), dense.dtype


def digest_of(value: Any, weights: Mapping[Any, Any]) -> tuple[bytes, int]:
    """Return a checksum that is valid within this process, and the approximate size in bytes.

    Args:
        weights: The `memory_key` of the tensors that are saved with their modules.
    """
    digest = hashlib.sha256()
    size = 0
    pending = [value]
    seen: dict[int, Any] = {}  # keeps the objects alive, so that their ids stay unique
    while pending:
        item = pending.pop()
        size += ITEM_BYTES
        part: object = item if type(item) in ATOMS else None
        if type(item) in ATOMS or id(item) in seen:
            pass
        elif is_a(item, torch.Tensor):
            if not torch.nn.parameter.is_lazy(item) and memory_key(item) not in weights:
                part = item.shape, PendingDigest([item]).read()
                size += item.numel() * item.element_size()
        elif is_a(item, (np.ndarray, np.generic)):
            part = _digest_array(item)
            size += item.nbytes
        elif generators.kind_of(item):
            part = generators.fingerprint(item)
        else:
            seen[id(item)] = item
            part = size_of(item) if container_base(item) else id(item)
            pending += [each for pair in items_of(item) for each in pair]
            if is_dataclass(type(item)) or is_a(item, (Namespace, SimpleNamespace)):
                pending += attributes_of(item).values()
        digest.update(f"{part!r} ".encode())
    return digest.digest(), size


def _digest_array(array: Any) -> object:
    if is_a(array, np.generic):
        return array.tobytes()
    if is_a(array, np.memmap) or is_a(array.base, np.memmap):  # a file, which may be huge
        return None
    return array.shape, HostChecksums().of_array(np.ascontiguousarray(array))
