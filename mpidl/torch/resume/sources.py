"""Find, save and restore the random number generators that a loop draws from."""

from __future__ import annotations

import hashlib
import weakref
from collections import Counter
from collections.abc import Callable
from typing import Any

import torch
from torch.utils.data import DataLoader

from mpidl.adapter.snapshot import codec
from mpidl.base.accelerator.gpus import accelerator_kind, device_module
from mpidl.base.usercode import generators
from mpidl.base.usercode.generators import GPU, Generators
from mpidl.torch.resume.frames import FrameReference, script_frame

_loaders: list[weakref.ref[Any]] = []
_unclaimed: list[weakref.ref[UnclaimedStates]] = []


class UnclaimedStates(dict[str, Any]):
    """The restored states of loaders that the script has yet to create, newest loader first."""

    def __init__(self) -> None:
        super().__init__()
        _unclaimed.append(weakref.ref(self, _unclaimed.remove))

    def offer(self, loader: Any) -> None:
        """Make a new loader continue the oldest of these states that has its name."""
        if names := [name for name in self if name.startswith(f"{_describe(loader)} #")]:
            loader.pending_rewind = self.pop(names[-1])


def has_state(part: Any) -> bool:
    """Return whether an object has a working `state_dict` and `load_state_dict`."""
    if isinstance(part, DataLoader) and not getattr(part, "use_stateful_dataloader", True):
        return False  # Accelerate defines both methods, but they need a loader of torchdata
    return hasattr(part, "load_state_dict") and not isinstance(part, type)


def pack_state(state_dict: Callable[[], Any]) -> torch.Tensor | None:
    """Call a loader's `state_dict`, and return the encoded result, or None if that fails."""
    try:
        return torch.from_numpy(codec.encode(state_dict(), "loader").copy())
    except Exception:  # some loaders have no state before their first iteration
        return None


def unpack_state(packed: torch.Tensor) -> Any:
    """Decode the result of `pack_state`."""
    return codec.decode(packed.cpu().numpy(), "loader")


def register(loader: Any) -> None:
    """Register a data loader, so that every `State` saves its state and its generators."""
    _loaders[:] = [reference for reference in _loaders if reference() is not None]
    _loaders.append(weakref.ref(loader))
    for reference in tuple(_unclaimed):
        if states := reference():
            states.offer(loader)


def _describe(loader: Any) -> str:
    size = len(loader.dataset) if hasattr(loader.dataset, "__len__") else "streamed"
    return f"loader of {size} samples"


def registered_loaders() -> dict[str, Any]:
    """Return the registered loaders, under names that stay the same when the program restarts."""
    loaders, counts = {}, Counter[str]()
    for reference in reversed(_loaders):
        if (loader := reference()) is not None:
            name = _describe(loader)
            counts[name] += 1
            loaders[f"{name} #{counts[name]}"] = loader
    return loaders


def find(roots: dict[str, Any]) -> Generators:
    """Return {path: generator} for the global RNGs and all RNGs reachable from `roots`."""
    named = {f"<{name}>": root for name, root in (roots | registered_loaders()).items()}
    return generators.global_generators() | generators.find(named)


def load(by_path: Generators, states: dict[str, Any]) -> list[str]:
    """Restore random generator states; return the paths that only one of the arguments has."""
    if GPU in states and GPU not in by_path and (kind := accelerator_kind()):
        device_module(kind).init()
        by_path = by_path | generators.global_generators()
    if GPU in states.keys() & by_path.keys() and states[GPU]["device"] != by_path[GPU].device.type:
        # The GPUs are of another vendor.
        states = {path: state for path, state in states.items() if not path.startswith(GPU)}
    return [path for path in generators.restore(by_path, states) if not path.startswith(GPU)]


def states_for_new_rank(first: dict[str, Any], shared: set[str], rank: int) -> dict[str, Any]:
    """Derive random generator states for a rank that was added after the checkpoint was written.

    Args:
        first: The saved generator states of rank 0, by path.
        shared: Paths of the generators that the program keeps equal on all ranks. The other
            generators get a seed that depends on the saved state and on the rank.
    """
    states = dict(first)
    for path in first.keys() - shared:
        if not path.startswith(GPU) or first[path]["device"] in ("cpu", accelerator_kind()):
            digest = hashlib.sha256(codec.encode(first[path], "generator").data).digest()
            material = hashlib.sha256(digest + rank.to_bytes(8)).digest()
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
        for name, value in FrameReference(script_frame()).view().items():
            if not (generators.kind_of(value) or isinstance(value, DataLoader)):
                continue
            for generator in find({name: value}).values():
                if id(generator) not in covered:
                    covered.add(id(generator))
                    state = generators.fingerprint(generator)
                    now[id(generator)] = generator, state
                    if self._before.get(id(generator), (None, state))[1] != state:
                        names.append(name)
        self._before = now
        return names
