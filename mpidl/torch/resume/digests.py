"""Computes the fingerprints that show whether an object has changed within this process."""

from __future__ import annotations

import hashlib
import pickle
from collections.abc import Collection
from itertools import chain, compress, repeat
from operator import is_
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch

from mpidl.adapter.snapshot.iterators import is_iterator, position_of
from mpidl.base.accelerator.checksums import HostChecksums
from mpidl.base.patches import private
from mpidl.base.usercode import generators
from mpidl.base.usercode.inspection import attributes_of, container_base, is_a
from mpidl.launch.verify.fingerprints import PendingDigest
from mpidl.torch.resume import reach
from mpidl.torch.resume.tables import is_pandas_table

LARGE = 16 << 20  # bytes above which only commits read all of an array
SAMPLE = 256  # the rows or items of a large value that are read between commits
CHUNK = 512  # items of a long container that share a fingerprint
MANY = 20_000  # items above which the version counters of their tensors replace checksums


def is_large(value: Any) -> bool:
    """Return whether a tensor, an array or a table has more than `LARGE` bytes."""
    if is_a(value, torch.Tensor) and not torch.nn.parameter.is_lazy(value):
        return bool(value.numel() * value.element_size() > LARGE)
    return bool((is_a(value, np.ndarray) or is_pandas_table(value)) and value.size * 8 > LARGE)


def fingerprint(value: Any, sources: Collection[int] = ()) -> object:
    """Return a value that differs once a leaf has changed, or None if there is none.

    Args:
        sources: The ids of the iterables whose position is saved.
    """
    if is_a(value, torch.Tensor):
        if torch.nn.parameter.is_lazy(value):
            return ()
        return value.shape, value.dtype, value.requires_grad, PendingDigest([value]).read()
    if is_a(value, np.ndarray) and not value.dtype.hasobject:
        if is_a(value, np.memmap) or is_a(value.base, np.memmap):  # a file, which may be huge
            return ()
        return value.shape, HostChecksums().of_array(np.ascontiguousarray(value))
    if generators.kind_of(value):
        return generators.fingerprint(value)
    if is_iterator(value):
        return position_of(value, sources)
    digest = hashlib.sha256()
    try:
        pickle.dump(value, SimpleNamespace(write=digest.update), protocol=5)
    except Exception:
        return None
    return digest.digest()


def sample_fingerprint(value: Any) -> object:
    """Return the fingerprint of some rows of a large value, which a shuffle always changes."""
    if is_a(value, torch.Tensor) and (type(value) is not torch.Tensor or value.is_sparse):
        return None
    rows = slice(None, None, len(value) // SAMPLE + 1)
    if is_pandas_table(value):
        return fingerprint(getattr(value, "iloc", value)[rows])
    return fingerprint(value[(rows, *(slice(None, None, n // 4 + 1) for n in value.shape[1:]))])


def count_hooks(tensor: Any) -> int:
    """Return the number of gradient hooks that the script has added to a tensor."""
    hooks = private.list_gradient_hooks(tensor)
    return sum(not (reach.is_ignored(hook) or reach.is_library_closure(hook)) for hook in hooks)


def digest_chunks(items: list[Any], known: Collection[int], alive: list[Any]) -> list[bytes]:
    """Return a fingerprint of all that is within each `CHUNK` of many objects.

    Each level is read class by class, so that no Python code runs for each of a million samples.

    Args:
        known: The ids of the objects that are compared elsewhere.
        alive: Receives the objects whose ids the fingerprints cover, and which must stay alive.
    """
    seen = set(known)
    starts = range(0, len(items), CHUNK)
    return [_digest_levels(items[at : at + CHUNK], seen, alive, len(items) > MANY) for at in starts]


def _digest_levels(level: list[Any], seen: set[int], alive: list[Any], is_many: bool) -> bytes:
    digest = hashlib.sha256()
    while level:
        alive.append(level)
        digest.update(np.fromiter(map(id, level), np.int64, len(level)).data)
        classes = list(map(type, level))
        below: list[Any] = []
        for cls in dict.fromkeys(classes):
            if not (reach.is_constant(cls) or reach.is_ignored_class(cls)):
                members = list(compress(level, map(is_, classes, repeat(cls))))
                new = set(map(id, members)) - seen
                seen |= new
                if len(new) < len(members):
                    members = list({id(it): it for it in members if id(it) in new}.values())
                if members:
                    digest.update(repr(_read_members(members, below, is_many)).encode())
        level = below
    return digest.digest()


def _read_members(members: list[Any], below: list[Any], is_many: bool) -> object:
    """Append the contents of objects of one class to `below`, and summarize what else they hold."""
    first = members[0]
    if reach.is_code(first):
        return None
    if is_many and type(first) is torch.Tensor and not first.is_inference():
        return sum(map(private.tensor_version, members))
    if is_many and type(first) is np.ndarray:
        return hash(tuple(map(hash, map(np.ndarray.tobytes, members))))
    if reach.is_leaf(first) or is_a(first, np.ndarray):
        return list(map(fingerprint, members))
    sizes: list[int] = []
    if base := container_base(first):
        sizes += map(base.__len__, members)
        below += chain.from_iterable(map(base.__iter__, members))
        if issubclass(base, dict):
            below += chain.from_iterable(map(base.values, members))
    if type(first) is not base:
        if any(vars(cls).get("__slots__") for cls in type(first).__mro__):
            attributes = list(map(attributes_of, members))
        else:
            attributes = list(map(vars, members)) if type(first).__dictoffset__ else []
        sizes += map(len, attributes)
        below += chain.from_iterable(map(dict.values, attributes))
    return hash(tuple(sizes))
