"""Digests tensors, and the variables of the functions that are running the training loop."""

from __future__ import annotations

import sys
import zlib
from collections import defaultdict, deque
from collections.abc import Iterator, Mapping
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import Any

import numpy as np
import torch

from mpidl.adapter.snapshot.walk import BOOKKEEPING, REGISTRIES
from mpidl.adapter.tensors import host_bytes
from mpidl.base.accelerator.checksums import SKETCH, dense_tensor, fold_bits, fold_values
from mpidl.base.patches.private import BUFFERS_KEY
from mpidl.base.usercode import generators, inspection
from mpidl.base.usercode.inspection import is_a, loaded
from mpidl.base.usercode.local import is_installed
from mpidl.check.script.records import Digests, ValueDigest, ValueKind

HOST_ELEMENTS = 1 << 16  # a larger tensor is reduced on its device
MAX_ELEMENTS = 1 << 22  # of all tensors that are neither weights nor buffers
MAX_DEPTH, MAX_OBJECTS, MAX_ITEMS = 6, 20_000, 1024
_LIBRARIES = sys.stdlib_module_names | {"torch", "mpidl"}
_SCHEDULERS = (torch.optim.lr_scheduler.LRScheduler, torch.optim.lr_scheduler.ReduceLROnPlateau)


def digest_value(value: Any, *, gather: bool = False) -> ValueDigest | None:
    """Return the digest of a number, array, tensor or generator, and None for anything else.

    Args:
        gather: Digest all of a DTensor instead of this rank's shard. Collective.
    """
    if generators.kind_of(value):
        return ValueDigest(zlib.crc32(generators.fingerprint(value)))
    if is_a(value, (int, float, np.integer, np.floating)) and abs(value) < 1e308:
        number = np.float64(value).tobytes()
        return ValueDigest(zlib.crc32(number), number)
    if is_a(value, float):  # infinite or NaN
        return ValueDigest(zlib.crc32(repr(value).encode()))
    if type(value) is np.ndarray and value.dtype.kind in "biuf" and value.dtype.isnative:
        return _digest_array(value.tobytes(), value.ravel())
    if (tensor := dense_tensor(value, gather=gather)) is None:
        return None
    flat = (torch.view_as_real(tensor.resolve_conj()) if tensor.is_complex() else tensor).flatten()
    if flat.numel() <= HOST_ELEMENTS:
        flat = flat.cpu()
        return _digest_array(host_bytes(flat).tobytes(), host_bytes(flat.double()).view(np.float64))
    sketch = host_bytes(fold_values(flat, torch.float32)).view(np.float32)
    return _digest_array(host_bytes(fold_bits(flat)).tobytes(), sketch)


def _digest_array(data: bytes, flat: Any) -> ValueDigest:
    sketch = np.bincount(np.arange(len(flat)) % SKETCH, flat.astype(np.float64))
    return ValueDigest(zlib.crc32(data), sketch.astype(np.float64).tobytes())


def digest_all(values: Mapping[str, Any], *, gather: bool = False) -> Digests:
    """Return the digests of those values that have one."""
    digests = {}
    for name, value in values.items():
        # A variable may be any exotic tensor. Parameters, which are gathered, must be readable.
        with nullcontext() if gather else suppress(Exception):
            if (digest := digest_value(value, gather=gather)) is not None:
                digests[name] = digest
    return digests


def walk_values(roots: Mapping[str, Any], seen: dict[int, Any]) -> Iterator[tuple[str, Any, str]]:
    """Yield the path, value and role of everything that the roots hold, nearest first.

    The role is "scheduler" or "buffer" for a part of these, "near" for a root or its attribute, and
    otherwise "". Objects whose id is in `seen` are omitted, and the others are added to it.
    """
    queue = deque((name, value, "near", 0) for name, value in roots.items())
    for _ in range(MAX_OBJECTS):
        if not queue:
            return
        path, value, role, depth = queue.popleft()
        if type(value) not in inspection.ATOMS:
            if id(value) in seen:
                continue
            seen[id(value)] = value
        yield path, value, role
        if depth < MAX_DEPTH:
            for key, child, part in _parts(value, is_root=not depth):
                is_submodule = is_a(child, torch.nn.Module) and is_a(value, torch.nn.Module)
                queue.append((f"{path}.{key}", child, part, depth + (not is_submodule)))


def _parts(value: Any, *, is_root: bool) -> Iterator[tuple[Any, Any, str]]:
    module = str(type(value).__module__)
    is_internal = module.startswith("mpidl.") and not module.startswith("mpidl.torch.")
    if is_internal or not inspection.is_open(value) or is_a(value, torch.optim.Optimizer):
        return
    if inspection.size_of(value) > MAX_ITEMS or generators.kind_of(value):
        return
    parts = inspection.ObjectView(value)
    is_module = is_a(value, torch.nn.Module)
    for registry in REGISTRIES if is_module else ():
        role = "buffer" if registry == BUFFERS_KEY else ""
        yield from ((key, part, role) for key, part in inspection.items_of(parts.get(registry)))
    for key, part in parts.items():
        if not (is_module and key in BOOKKEEPING):
            is_public = not str(key).startswith("_")
            role = "scheduler" if is_a(value, _SCHEDULERS) else "near" if is_root else ""
            yield key, part, role if is_public else ""


def _running_variables() -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the variables of the running functions of the user, and those of installed packages.

    A name that an inner function uses as well gets the name of its function as a prefix.
    """
    of_user: dict[str, Any] = {}
    of_packages: dict[str, Any] = {}
    frame: Any = sys._getframe(1)
    while frame is not None:
        package = frame.f_globals.get("__package__") or frame.f_globals.get("__name__")
        if str(package).partition(".")[0] not in _LIBRARIES:
            is_user = not is_installed(Path(frame.f_code.co_filename))
            names = of_user if is_user else of_packages
            for name, value in {**(frame.f_globals if is_user else {}), **frame.f_locals}.items():
                if not str(name).startswith("__"):
                    is_taken = names.get(name, value) is not value
                    names[f"{frame.f_code.co_name}:{name}" if is_taken else name] = value
        frame = frame.f_back
    return of_user, of_packages


def reachable_generators() -> generators.Generators:
    """Return the generators that the running functions hold, under the paths of their digests."""
    seen = {id(generator): generator for generator in generators.global_generators().values()}
    return {
        prefix + path: value
        for prefix, roots in zip(("", "library:"), _running_variables(), strict=True)
        for path, value, _ in walk_values(roots, seen)
        if generators.kind_of(value)
    }


class ReachableState:
    """The state that the running functions can reach.

    Args:
        trained: Parameters to omit from `values`, since each step records them anyway.

    Attributes:
        values: The digests by kind and path.
        objects: The modules and parameters by path.
        generators: All random generators by path.
        torch_generators: The paths of PyTorch's generators.
    """

    def __init__(self, trained: list[Any]) -> None:
        of_user, of_packages = _running_variables()
        shared = generators.global_generators()
        seen = {id(generator): generator for generator in shared.values()}
        entries = [(name, generator, "") for name, generator in shared.items()]
        entries += walk_values(of_user, seen)
        for path, value, role in walk_values(of_packages, seen):
            entries.append((f"library:{path}", value, "" if role == "near" else role))
        self.objects = {
            path: value
            for path, value, _ in entries
            if is_a(value, (torch.nn.Module, torch.nn.Parameter))
        }
        self.torch_generators = [path for path, value, _ in entries if is_a(value, torch.Generator)]
        shapes = {value.shape for value in trained if value.numel() > 1}
        shapes.add(torch.Size([sum(value.numel() for value in trained)]))  # a flat copy
        omitted = set(map(id, trained)) | _find_aliases(entries, trained)
        budget = MAX_ELEMENTS
        chosen: dict[ValueKind, dict[str, Any]] = defaultdict(dict)
        for path, value, role in entries:
            if is_a(value, (loaded("torch.amp", "GradScaler"), torch.cuda.amp.GradScaler)):
                chosen["scaler"] |= {f"{path}.{k}": v for k, v in value.state_dict().items()}
            elif id(value) not in omitted and not is_a(value, torch.nn.UninitializedParameter):
                kind = _classify(value, role, shapes)
                size = value.nbytes // 4 if is_a(value, np.ndarray) else _elements(value)
                if kind != "variable" or size <= budget:
                    budget -= size * (kind == "variable")
                    chosen[kind][path] = value
        self.generators = chosen["generator"]
        self.values = {kind: digest_all(values) for kind, values in chosen.items()}

    def name_parameters(self) -> dict[int, str]:
        """Return a name for the id of each parameter, preferably that in its outermost module."""
        names = {id(value): path for path, value in self.objects.items()}
        for path, owner in reversed(self.objects.items()):
            if is_a(owner, torch.nn.Module):
                names |= {id(value): name for name, value in owner.named_parameters(path)}
        return names


def _find_aliases(entries: list[tuple[str, Any, str]], trained: list[Any]) -> set[int]:
    """Return the ids of tensors that only refer to recorded state, as a `state_dict` does."""
    owners = list(trained)
    others = []
    for _, value, role in entries:
        if is_a(value, torch.optim.Optimizer):
            states = [s for s in vars(value).get("state", {}).values() if is_a(s, dict)]
            owners += [part for state in states for part in state.values()]
        elif role == "buffer" or is_a(value, torch.nn.Parameter):
            owners.append(value)
        else:
            others.append(value)
    places = set(map(_memory_of, owners)) - {None}
    return {id(value) for value in others if _memory_of(value) in places}


def _memory_of(value: Any) -> tuple[int, int] | None:
    """Return the address and size of a plain tensor's elements."""
    with suppress(RuntimeError):  # a sparse tensor has no address
        if type(value) in (torch.Tensor, torch.nn.Parameter) and value.data_ptr():
            return value.data_ptr(), value.numel()
    return None


def _elements(value: Any) -> int:
    return int(value.numel()) if is_a(value, torch.Tensor) else 0


def is_float_scalar(value: Any) -> bool:
    """Return whether a value is one floating-point number, possibly in a tensor."""
    is_tensor = _elements(value) == 1 and value.is_floating_point()
    return is_tensor or is_a(value, (float, np.floating))


def _classify(value: Any, role: Any, shapes: set[Any]) -> ValueKind:
    if generators.kind_of(value):
        return "generator"
    if role in ("buffer", "scheduler"):
        return "buffer" if role == "buffer" else "scheduler"
    is_dense = _elements(value) > 1 and not value.is_nested and value.is_floating_point()
    if is_a(value, torch.nn.Parameter) or (is_dense and value.shape in shapes):
        return "weights"
    if role == "near" and (type(value) is int or is_float_scalar(value)):
        return "counter" if type(value) is int else "sum"
    return "variable"
