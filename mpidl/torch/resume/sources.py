"""Find, save and restore the random number generators that a loop draws from."""

from __future__ import annotations

import hashlib
import inspect
import random
import sys
import types
import weakref
from collections import Counter, deque
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader

from mpidl.nn.torch.snapshot import codec, generators

Generators = dict[str, Any]
CUDA = "torch.cuda"
MAX_DEPTH = 8
MAX_ITEMS = 256  # longer containers hold samples, which are not searched
_loaders: list[weakref.ref[Any]] = []


def register(loader: Any) -> None:
    """Register a data loader, so that every `State` checkpoints its random generators."""
    _loaders[:] = [reference for reference in _loaders if reference() is not None]
    _loaders.append(weakref.ref(loader))


def registered_loaders() -> dict[str, Any]:
    """Return the registered loaders, under names that stay the same when the program restarts."""
    loaders, counts = {}, Counter[str]()
    for reference in reversed(_loaders):
        if (loader := reference()) is not None:
            size = len(loader.dataset) if hasattr(loader.dataset, "__len__") else "streamed"
            name = f"loader of {size} samples"
            counts[name] += 1
            loaders[f"{name} #{counts[name]}"] = loader
    return loaders


def find(roots: dict[str, Any]) -> Generators:
    """Return {path: generator} for the global RNGs and all RNGs reachable from `roots`."""
    by_path: Generators = {
        "torch": torch.default_generator,
        "numpy.random": np.random.mtrand._rand,
        "random": vars(random)["_inst"],
    }
    if torch.cuda.is_initialized():
        by_path[CUDA] = torch.cuda.default_generators[torch.cuda.current_device()]
    seen = {id(generator) for generator in by_path.values()}
    queue = deque((f"<{name}>", root, 0) for name, root in (roots | registered_loaders()).items())
    while queue:
        path, value, depth = queue.popleft()
        if id(value) in seen:
            continue
        seen.add(id(value))
        if generators.kind_of(value):
            by_path[path] = value
            continue
        if isinstance(value, torch.nn.Module):
            queue += [(f"{path}.{name}", child, depth) for name, child in value.named_children()]
        if depth < MAX_DEPTH:
            queue += [(f"{path}.{key}", child, depth + 1) for key, child in _children(value)]
    return by_path


def _children(value: Any) -> list[tuple[Any, Any]]:
    if isinstance(value, dict | list | tuple):
        if len(value) > MAX_ITEMS:
            return []
        items = value.items() if isinstance(value, dict) else enumerate(value)
        return [(key, item) for key, item in items if type(key) in (str, int)]
    module = str(type(value).__module__)
    if module.partition(".")[0] in sys.stdlib_module_names:
        if type(value).__name__ not in ("SimpleNamespace", "Namespace"):
            return []
    elif module.startswith("mpidl.") and not module.startswith("mpidl.torch."):
        return []
    if isinstance(value, torch.Tensor | type | types.ModuleType):
        return []
    attributes = getattr(value, "__dict__", {})
    return [(name, item) for name, item in attributes.items() if name != "_modules"]


def capture(by_path: Generators) -> dict[str, Any]:
    """Return a copy of each random generator's state, keyed by its path."""
    return {path: generators.state_of(generator) for path, generator in by_path.items()}


def digest(state: Any) -> bytes:
    """Return a checksum of the state of a generator."""
    return hashlib.sha256(codec.encode(state, "generator").data).digest()


def load(by_path: Generators, states: dict[str, Any]) -> list[str]:
    """Restore random generator states; return the paths that only one of the arguments has."""
    if CUDA in states and CUDA not in by_path and torch.cuda.is_available():
        torch.cuda.init()
        by_path = by_path | {CUDA: find({})[CUDA]}
    for path in by_path.keys() & states.keys():
        generators.load_state(by_path[path], states[path])
    return sorted((by_path.keys() ^ states.keys()) - {CUDA})


def states_for_new_rank(first: dict[str, Any], shared: set[str], rank: int) -> dict[str, Any]:
    """Derive random generator states for a rank that was added after the checkpoint was written.

    Args:
        first: The saved generator states of rank 0, by path.
        shared: Paths of the generators that the program keeps equal on all ranks. The other
            generators get a seed that depends on the saved state and on the rank.
    """
    states = dict(first)
    for path in first.keys() - shared:
        if path != CUDA or torch.cuda.is_available():
            material = hashlib.sha256(digest(first[path]) + rank.to_bytes(8)).digest()
            states[path] = generators.reseeded(first[path], int.from_bytes(material[:7]))
    return states


class Unsaved:
    """Detects random generators in the caller's variables that are used but not checkpointed."""

    def __init__(self) -> None:
        self._before: dict[int, tuple[Any, bytes]] = {}

    def advanced(self, saved: Generators) -> list[str]:
        """Return the caller's variables that hold an unsaved RNG used since the previous call."""
        covered = {id(generator) for generator in saved.values()}
        now, names = {}, []
        for name, value in _caller_variables().items():
            if not (generators.kind_of(value) or isinstance(value, DataLoader)):
                continue
            for generator in find({name: value}).values():
                if id(generator) not in covered:
                    covered.add(id(generator))
                    state = digest(generators.state_of(generator))
                    now[id(generator)] = generator, state
                    if self._before.get(id(generator), (None, state))[1] != state:
                        names.append(name)
        self._before = now
        return names


def _caller_variables() -> dict[str, Any]:
    """Return the variables of the innermost frame outside mpidl."""
    frame = inspect.currentframe()
    while frame is not None and str(frame.f_globals.get("__name__")).startswith("mpidl."):
        frame = frame.f_back
    return {} if frame is None else {**frame.f_globals, **frame.f_locals}
